/** The errors of a statement that gets no server connection. */
import { PgpoolError } from "../../../../core/base/errors.ts";
import type { PoolLimits } from "../pool_limits.ts";

/** Fails the statement but not the session. */
export class AcquireTimeout extends PgpoolError {
  override readonly sqlstate = "53300";
}

/** Also ends the session if disconnect_on_wait_timeout is on. */
export class QueryWaitTimeout extends AcquireTimeout {
  constructor(report: { readonly detail: string; readonly hint?: string }) {
    super("no server connection became free within query_wait_timeout", {
      ...report,
      condition: "query_wait_timeout",
    });
  }
}

export const acquireTimeout = ({ totalSize, waitMs }: PoolLimits, cap: string | undefined) =>
  new QueryWaitTimeout({
    detail: cap
      ? `All connections that ${cap} allows were in use for ${waitMs / 1000} s.`
      : `All ${totalSize} connections of this user, database and server were in use for ${waitMs / 1000} s.`,
    hint: `Raise ${cap ?? "default_pool_size or the pool_size in pools_file"}, or check SHOW pool_clients for pinned sessions.`,
  });

export const stallTimeout = ({ waitMs }: PoolLimits) =>
  new QueryWaitTimeout({
    detail: `No connection became free for ${waitMs / 1000} s, while stalled statements held the pool.`,
    hint: "They may be waiting for a lock. Run pgpool doctor.",
  });

export const queueFull = new AcquireTimeout(
  "too many clients are waiting for a server connection",
  {
    detail: "The queue of this user, database and server has reached max_waiting_clients.",
    hint: "Try again later.",
  },
);
