/** Client idle timeouts and their errors. */

import { PgpoolError } from "../../core/base/errors.ts";
import type { Config } from "../../core/config/schema.ts";

type Limits = Pick<
  Config,
  "client_idle_limit" | "client_idle_limit_in_recovery" | "kept_connection_timeout"
>;

export type IdleClient = {
  readonly config: Limits;
  readonly session: { readonly busy: boolean };
  /** Milliseconds, as `now`. */
  readonly lastHeardAt: number;
  /** When it last had a pending response. */
  readonly busySeenAt: number;
  /** Whether it has messages blocked by PAUSE. */
  readonly isHeld: boolean;
  /** Set in transaction pooling. */
  readonly leases: { readonly bond: string | undefined } | undefined;
};

/**
 * Returns an error if the client must be terminated. `isQuiescing` is true during online recovery.
 */
export function idleTooLong(
  { config, session, lastHeardAt, busySeenAt, isHeld, leases }: IdleClient,
  now: number,
  mustAllLeave: boolean,
): ClientIdle | undefined {
  const idleMs = session.busy ? 0 : now - Math.max(lastHeardAt, busySeenAt);
  const {
    client_idle_limit: limit,
    client_idle_limit_in_recovery: inRecovery,
    kept_connection_timeout: kept,
  } = config;
  if (mustAllLeave) {
    if (inRecovery < 0) return new ClientIdle("connection terminated due to online recovery");
    if (exceeds(idleMs, inRecovery))
      return overLimit(`client_idle_limit_in_recovery:${inRecovery}`);
  }
  if (isHeld) return undefined;
  if (exceeds(idleMs, limit)) return overLimit(`client_idle_limit:${limit}`);
  if (leases?.bond === undefined || !exceeds(idleMs, kept)) return undefined;
  return new ClientIdle("terminating connection that kept a shared server connection", {
    detail: `It was idle for kept_connection_timeout (${kept} s), and keeps the connection for this: ${leases.bond}.`,
  });
}

/** A limit of 0 seconds is no limit. */
const exceeds = (idleMs: number, limit: number) => limit > 0 && idleMs > limit * 1000;

class ClientIdle extends PgpoolError {
  override readonly sqlstate = "57000";
}

const overLimit = (what: string) =>
  new ClientIdle("unable to read data", {
    detail: `child connection forced to terminate due to ${what} is reached`,
  });
