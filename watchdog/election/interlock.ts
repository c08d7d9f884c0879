/**
 * The lock for follow_primary_command. While the leader runs that command, a standby pgpool must not decide
 * which server is the primary, and vice versa. The lock is held by this node or by the leader, never by
 * both. If this node has it, the leader gets it afterwards.
 */

export type FollowLock = {
  readonly holder: "nobody" | "local" | "leader";
  /** The leader waits for the lock. */
  readonly pending: boolean;
};

export type FollowLockRequest = { readonly by: "local" | "leader"; readonly acquire: boolean };

/** Returns the new lock, and whether the request was granted at once. */
export function stepFollowLock(
  lock: FollowLock,
  { by, acquire }: FollowLockRequest,
): readonly [FollowLock, boolean] {
  if (by === "leader") return applyLeaderRequest(lock, acquire);
  if (acquire) {
    if (lock.holder === "nobody") return [{ holder: "local", pending: false }, true];
    return [lock, lock.holder === "local"];
  }
  if (lock.holder !== "local") return [lock, true];
  return [{ holder: lock.pending ? "leader" : "nobody", pending: false }, true];
}

function applyLeaderRequest(lock: FollowLock, acquire: boolean): readonly [FollowLock, boolean] {
  if (acquire) {
    if (lock.holder === "nobody") return [{ holder: "leader", pending: false }, true];
    if (lock.holder === "local") return [{ holder: "local", pending: true }, false];
    return [lock, true];
  }
  // A release without a lock is ignored.
  if (lock.holder === "leader") return [{ holder: "nobody", pending: false }, true];
  return [{ ...lock, pending: false }, true];
}
