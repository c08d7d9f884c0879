/**
 * Finds out whether a client can be let in at once: its start-up packet has been seen before, connections
 * are open for clients with this packet, and nobody must be asked for a proof. That is the usual log-in
 * without a password. All other log-ins take several steps (`ClientLogin`), with the same result.
 */
import { mainNode, settledPrimaryOrMain } from "../../core/base/state.ts";
import { poolModeOf } from "../../core/config/schema.ts";
import { hbaClientOf, settledRule } from "../auth/settled_rule.ts";
import type { LoginWorld, StartupRequest } from "../auth/startup.ts";
import type { BackendSet } from "../pool/pool.ts";
import type { Slot } from "../pool/slots.ts";
import type { SharedAccess } from "../transaction_pool/client_leases.ts";
import { sharedStartup } from "../transaction_pool/startup_settings.ts";
import type { Conn } from "../transport/conn.ts";
import { isForConsole } from "./console.ts";
import type { LoginServices } from "./engine_services.ts";
import { originOf } from "./login_delays.ts";

/** What the client needs for its session. */
export type Ready = {
  readonly request: StartupRequest;
  readonly slot: Slot;
  readonly set: BackendSet;
  /** Whether the connections are as new ones would be. When it is false, `KeptAccess` must ask the server. */
  readonly isCurrent: boolean;
};

/** If the result is undefined, nothing has changed. Else the slot and the connections are the client's. */
export function readyFor(
  client: { readonly conn: Conn },
  request: StartupRequest,
  engine: LoginServices,
): Ready | undefined {
  const { config, pool, slots, keptAccess } = engine;
  if (config.reserved_connections > 0 || poolModeOf(config, request) !== "session")
    return undefined;
  if (!mayComeIn(request, client.conn, engine)) return undefined;
  const next = pool.next(request.key);
  if (next === undefined || next.demand !== "trust") return undefined;
  if (next.needsCheck || !engine.isUsable(next)) return undefined;
  const slot = slots.takeFree(client);
  const set = slot && pool.take(request.key, slot.index, engine.clock());
  if (slot === undefined || set === undefined) return undefined;
  return { request, slot, set, isCurrent: keptAccess.isKnownToBeCurrent(set) };
}

/** The same for a client that shares connections. The caller must count it for max_client_conn and in its pools. */
export function sharedAccessFor(
  conn: Conn,
  request: StartupRequest,
  engine: LoginServices,
): SharedAccess | undefined {
  const mode = poolModeOf(engine.config, request);
  if (mode === "session" || request.replication || engine.slots.isShut) return undefined;
  const node = settledPrimaryOrMain(engine.state);
  if (node === undefined || !mayComeIn(request, conn, engine)) return undefined;
  const startup = sharedStartup(request);
  const pools = engine.sharedPools.find(startup);
  const login = pools?.enterAtOnce(startup.settings, node);
  return pools && login && { mode, pools, login };
}

/** Whether a client with this request must neither wait, nor show who it is, nor be refused. */
function mayComeIn(request: StartupRequest, conn: Conn, engine: LoginServices): boolean {
  const { gate, login, loginDelays, state } = engine;
  if (!isTrusted(request, conn, login)) return false;
  if (loginDelays.delays(originOf(request.user, conn.peer))) return false;
  if (gate.isShut || gate.isDisabled(request.database) || isForConsole(request, engine))
    return false;
  return settledPrimaryOrMain(state) !== undefined && mainNode(state) !== undefined;
}

/** Whether pool_hba.conf lets the client in without a proof, and nobody has to be asked for that. */
function isTrusted(request: StartupRequest, conn: Conn, login: LoginWorld): boolean {
  if (login.hba === undefined) return true;
  const rule = settledRule(login, hbaClientOf(login, request, conn));
  return rule?.method === "trust" && rule.options.size === 0; // an option may demand a certificate
}
