/** Client idle and wait timeouts and their errors. */

import { type ErrorCondition, PgpoolError } from "../../core/base/errors.ts";
import { resolvePool } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import type { StartupRequest } from "../auth/startup.ts";
import type { ClientWait } from "../client/connection/client.ts";
import type { ClientTimeouts } from "../client/connection/client_timeouts.ts";
import { QueryWaitTimeout } from "../pool/shared/queue/acquire_errors.ts";

type Limits = Pick<
  Config,
  "client_idle_limit" | "client_idle_limit_in_recovery" | "kept_connection_timeout"
>;

export type IdleClient = {
  readonly config: Limits;
  /** Whether it has messages blocked by PAUSE. */
  readonly isPaused: boolean;
  /** client_idle_timeout replaces client_idle_limit. */
  readonly timeouts?: Pick<ClientTimeouts, "settings"> | undefined;
  /** Set in a shared pool. */
  readonly leases:
    | {
        readonly mode?: string;
        readonly state: { readonly pinReason: string | undefined };
        readonly listener?: { readonly isExemptFromTimeout: boolean } | undefined;
      }
    | undefined;
};

/**
 * Returns an error if the client must be terminated. `isQuiescing` is true during online recovery.
 */
export function idleTimeoutError(
  { config, isPaused, leases, timeouts }: IdleClient,
  idleMs: number,
  isQuiescing: boolean,
): ClientIdle | undefined {
  const {
    client_idle_limit: limit,
    client_idle_limit_in_recovery: inRecovery,
    kept_connection_timeout: pinnedTimeout,
  } = config;
  if (isQuiescing) {
    if (inRecovery < 0) return new ClientIdle("connection terminated due to online recovery");
    if (exceeds(idleMs, inRecovery))
      return overLimit(`client_idle_limit_in_recovery:${inRecovery}`);
  }
  if (isPaused) return undefined;
  const isReplaced = timeouts?.settings.clientIdleTimeoutMs !== undefined;
  if (!isReplaced && exceeds(idleMs, limit))
    return overLimit(`client_idle_limit:${limit}`, "client_idle_timeout");
  if (leases?.mode === "session") return undefined;
  if (leases?.state.pinReason === undefined || !exceeds(idleMs, pinnedTimeout)) return undefined;
  if (leases.listener?.isExemptFromTimeout === true) return undefined;
  return new ClientIdle("terminating idle connection that pinned a server connection", {
    detail: `It was idle for kept_connection_timeout (${pinnedTimeout} s). Pin reason: ${leases.state.pinReason}.`,
  });
}

/** The time until `idleTimeoutError` may return an error, if the client stays idle. */
export const untilIdleLimit = (config: Limits, idleMs: number): number =>
  Math.min(
    remainingMs(idleMs, config.client_idle_limit),
    remainingMs(idleMs, config.client_idle_limit_in_recovery),
    remainingMs(idleMs, config.kept_connection_timeout),
  );

/** A limit that has passed does not apply to this client. */
const remainingMs = (idleMs: number, limit: number) =>
  limit > 0 && !exceeds(idleMs, limit) ? limit * 1000 - idleMs : Infinity;

type WaitingClient = {
  readonly wait: ClientWait | undefined;
  readonly request: StartupRequest | undefined;
};

/** Applies query_wait_timeout to a wait for RESUME or a server. Pools time their own queues. */
export function waitTimeoutError(
  client: WaitingClient,
  config: Config,
  now: number,
): QueryWaitTimeout | undefined {
  if (!config.disconnect_on_wait_timeout) return undefined;
  const { wait, request } = client;
  if (wait?.awaitsServer !== true || request === undefined) return undefined;
  const limitMs = (resolvePool(config, request.client) ?? request.pool).queryWaitTimeoutMs;
  if (limitMs === 0 || now - wait.since < limitMs) return undefined;
  return new QueryWaitTimeout({
    detail: `The database was paused or unavailable for ${limitMs / 1000} s.`,
  });
}

/** 0 is no limit. */
const exceeds = (idleMs: number, limit: number) => limit > 0 && idleMs > limit * 1000;

class ClientIdle extends PgpoolError {
  override readonly sqlstate = "57000";
}

const overLimit = (what: string, condition?: ErrorCondition) =>
  new ClientIdle("unable to read data", {
    detail: `child connection forced to terminate due to ${what} is reached`,
    condition,
  });
