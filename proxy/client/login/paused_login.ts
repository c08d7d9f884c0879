/** Decides how far a login can proceed during PAUSE, when the server may be down. */
import { matchHba } from "../../../core/auth/hba_match.ts";
import { primaryOrMain } from "../../../core/base/state.ts";
import { usesSharedPool } from "../../../core/config/pool_limits.ts";
import { hasForcedLogin } from "../../auth/forced_user.ts";
import { hbaClientOf } from "../../auth/rule_cache.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { sharedStartup } from "../../pool/shared/login/startup_settings.ts";
import type { Conn } from "../../transport/conn.ts";
import type { LoginServices } from "../engine_services.ts";

/** False if auth_user might have to look up a password or roles. */
export function authenticatesDuringPause(
  conn: Conn,
  request: StartupRequest,
  { gate, config, auth: { login } }: LoginServices,
): boolean {
  const { name, authUser, clientUser } = request.pool;
  if (!gate.isPaused(name) || gate.isDisabled(name) || !usesSharedPool(config, request))
    return false;
  if (authUser === "") return true;
  if (login.credentialOf(clientUser) === undefined || login.hba === "broken") return false;
  if (login.hba === undefined) return true;
  const { value } = matchHba(login.hba, hbaClientOf(login, request.client, conn)).next();
  return value.kind === "rule" && !value.rule.options.has("map");
}

/** Undefined if the login needs a server. */
export function cachedLoginFor(
  request: StartupRequest,
  { gate, state, auth: { login }, sharedPools }: LoginServices,
) {
  const { pool } = request;
  const node = state.mode === "raw" ? primaryOrMain(state) : state.primary;
  if (!gate.isPaused(pool.name) || node === undefined || pool.target === "standby")
    return undefined;
  const startup = sharedStartup(request);
  const pools = sharedPools.find(startup);
  const cached = pools?.cachedLogin(startup.settings);
  if (pools === undefined || cached === undefined) return undefined;
  // A password that only the server can verify may have changed.
  const isVerifiable =
    cached.access.authMethod === "trust" ||
    hasForcedLogin(pool) ||
    login.credentialOf(pool.clientUser) !== undefined;
  return isVerifiable ? { pools, node, ...cached } : undefined;
}
