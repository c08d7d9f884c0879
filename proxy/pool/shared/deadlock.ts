/** Detects clients that hold connections of one pool while they wait for another, in a cycle. */
import type { AwaitedPool } from "./borrower.ts";

/**
 * Whether every borrower waits for another deadlocked pool, or for a drain that may be waiting for
 * this pool.
 */
export function isDeadlocked(pool: AwaitedPool, seen?: Set<AwaitedPool>): boolean {
  if (seen?.has(pool)) return true;
  const { leasedCount, size } = pool.connections;
  if (leasedCount === 0 || leasedCount < size) return false; // one is idle, or being opened
  if (hasActiveBorrower(pool)) return false;
  const all = (seen ?? new Set<AwaitedPool>()).add(pool);
  return pool.connections.borrowers.every(
    ({ awaitedPool, awaitsDrain }) =>
      awaitsDrain === true || (awaitedPool !== undefined && isDeadlocked(awaitedPool, all)),
  );
}

/** Whether any borrower is not blocked. Usually true of the first. */
function hasActiveBorrower({ connections, reservations }: AwaitedPool): boolean {
  if (reservations.size > 0) return true; // reservations expire
  for (const borrower of connections.holders.values())
    if (
      borrower !== undefined &&
      borrower.awaitedPool === undefined &&
      borrower.awaitsDrain !== true
    )
      return true;
  return false;
}
