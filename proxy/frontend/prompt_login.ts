/**
 * Login fast path: the startup packet is cached, a matching connection is pooled, and
 * authentication is trust. Other logins take the general path in `ClientLogin`, with the same
 * result.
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

/** The resources acquired for the session. */
export type Ready = {
  readonly request: StartupRequest;
  readonly slot: Slot;
  readonly set: BackendSet;
  /** If false, `AccessValidator` must check with the server first. */
  readonly isCurrent: boolean;
};

/** Acquires a slot and connections, or returns undefined without side effects. */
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

/**
 * The fast path for transaction pooling. The caller must count the client in max_client_conn and
 * its pools.
 */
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

/** Whether the client can be admitted without waiting or authentication. */
function mayComeIn(request: StartupRequest, conn: Conn, engine: LoginServices): boolean {
  const { gate, login, loginDelays, state } = engine;
  if (!isTrusted(request, conn, login)) return false;
  if (loginDelays.delays(originOf(request.user, conn.peer))) return false;
  if (gate.isShut || gate.isDisabled(request.database) || isForConsole(request, engine))
    return false;
  return settledPrimaryOrMain(state) !== undefined && mainNode(state) !== undefined;
}

/** Whether pool_hba.conf resolves to trust without a lookup. */
function isTrusted(request: StartupRequest, conn: Conn, login: LoginWorld): boolean {
  if (login.hba === undefined) return true;
  const rule = settledRule(login, hbaClientOf(login, request, conn));
  return rule?.method === "trust" && rule.options.size === 0; // an option may demand a certificate
}
