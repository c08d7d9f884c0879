/**
 * Login fast path: the startup packet is cached, a matching connection is pooled, and
 * authentication is trust. Other logins take the general path in `ClientLogin`, with the same
 * result.
 */
import { requiresServerTrust } from "../../core/auth/hba_options.ts";
import { mainNode, settledPrimaryOrMain } from "../../core/base/state.ts";
import { usesSharedPool } from "../../core/config/pool_limits.ts";
import { hasForcedLogin, usesPasswordSource } from "../auth/forced_user.ts";
import { cachedRule, hbaClientOf } from "../auth/rule_cache.ts";
import type { LoginDeps, StartupRequest } from "../auth/startup.ts";
import type { SharedAccess } from "../shared_pool/lease/client_leases.ts";
import { sharedStartup } from "../shared_pool/login/startup_settings.ts";
import type { BackendSet } from "../slot_pool/pool.ts";
import type { Slot } from "../slot_pool/slots.ts";
import type { Conn } from "../transport/conn.ts";
import { isForConsole } from "./console.ts";
import type { LoginServices } from "./engine_services.ts";
import { originOf } from "./login_delays.ts";

/** The resources acquired for the session. */
export type FastLogin = {
  readonly request: StartupRequest;
  readonly slot: Slot;
  readonly set: BackendSet;
  /** If false, `AccessValidator` must check with the server first. */
  readonly isCurrent: boolean;
};

/** Acquires a slot and connections, or returns undefined without side effects. */
export function tryFastLogin(
  client: { readonly conn: Conn },
  request: StartupRequest,
  engine: LoginServices,
): FastLogin | undefined {
  const { config, pool, slots, accessValidator } = engine;
  if (config.reserved_connections > 0 || usesSharedPool(config, request)) return undefined;
  if (config.application_name_add_host || !mayAdmit(request, client.conn, engine)) return undefined;
  const next = pool.peek(request.key);
  if (next === undefined || next.authMethod !== "trust") return undefined;
  if (next.needsCheck || !engine.isUsable(next)) return undefined;
  const slot = slots.tryAcquire(client);
  const set = slot && pool.acquire(request.key, slot.index, engine.clock());
  if (slot === undefined || set === undefined) return undefined;
  return { request, slot, set, isCurrent: accessValidator.isCachedAsCurrent(set) };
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
  const { mode } = request.pool;
  if (!usesSharedPool(engine.config, request) || engine.isBlocked) return undefined;
  const node = settledPrimaryOrMain(engine.state);
  if (node === undefined || !mayAdmit(request, conn, engine)) return undefined;
  const startup = sharedStartup(request);
  const pools = engine.sharedPools.find(startup);
  const login = pools?.tryFastLogin(startup.settings, node);
  return pools && login && { mode, pools, login };
}

/** Whether the client can be admitted without waiting or authentication. */
function mayAdmit(request: StartupRequest, conn: Conn, engine: LoginServices): boolean {
  const { gate, login, loginDelays, state } = engine;
  const { client } = request;
  if (request.pool.target === "standby" || !isTrusted(request, conn, login)) return false;
  if (loginDelays.isDelayed(originOf(client.user, conn.peer))) return false;
  if (gate.isAnyPaused || gate.isDisabled(client.database) || isForConsole(client, engine))
    return false;
  return settledPrimaryOrMain(state) !== undefined && mainNode(state) !== undefined;
}

/** Whether pool_hba.conf resolves to trust without a lookup. */
function isTrusted(request: StartupRequest, conn: Conn, login: LoginDeps): boolean {
  if (usesPasswordSource(request.pool, login)) return false;
  if (login.hba === undefined) return !hasForcedLogin(request.pool);
  const rule = cachedRule(login, hbaClientOf(login, request.client, conn));
  if (rule?.method !== "trust") return false;
  // Another option may demand a certificate.
  if (requiresServerTrust(rule.options))
    return rule.options.size === 1 && !hasForcedLogin(request.pool);
  return rule.options.size === 0;
}
