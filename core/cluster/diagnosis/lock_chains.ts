/** Names the sessions at the head of a server's lock chains, for `pgpool doctor`. */
import { printableLine } from "../../base/printable.ts";
import type { Advice } from "./diagnosis.ts";

export type LockWaiter = {
  readonly pid: number;
  /** What it waits for, such as `AccessShareLock on orders`. */
  readonly lock: string;
  readonly blockers: readonly number[];
};

/** A row of pg_stat_activity. The last two are hidden for other roles, except from pg_read_all_stats. */
export type Activity = {
  readonly user: string;
  readonly database: string;
  readonly application: string;
  readonly state: string | undefined;
  readonly transactionSeconds: number | undefined;
};

export type LockWaits = {
  readonly waiters: readonly LockWaiter[];
  readonly activity: ReadonlyMap<number, Activity>;
};

const HEADS_MAX = 3;
/** What pg_blocking_pids() returns for a prepared transaction. */
const PREPARED_TRANSACTION = 0;

export function lockAdvice(server: string, { waiters, activity }: LockWaits): readonly Advice[] {
  const waiting = new Set(waiters.map(({ pid }) => pid));
  const blocked = Map.groupBy(
    waiters.flatMap((waiter) => waiter.blockers.map((blocker) => ({ blocker, waiter }))),
    ({ blocker }) => blocker,
  );
  const chains = [...blocked]
    .filter(([pid]) => !waiting.has(pid))
    .map(([head, direct]) => {
      const behind = new Set(direct.map(({ waiter }) => waiter.pid));
      // The loop includes processes that are added meanwhile.
      for (const pid of behind)
        for (const { waiter } of blocked.get(pid) ?? []) behind.add(waiter.pid);
      return { head, count: behind.size, lock: direct[0]?.waiter.lock };
    });
  return chains
    .sort((a, b) => b.count - a.count)
    .slice(0, HEADS_MAX)
    .map(({ head, count, lock }) => {
      const session = activity.get(head);
      const waits = count === 1 ? "1 statement waits" : `${count} statements wait`;
      return {
        impact: "load",
        message: printableLine(
          `on ${server}, ${waits} behind ${describe(head, session)}, which blocks ${lock}`,
        ),
        fix: fixFor(head, session),
      };
    });
}

function describe(pid: number, session: Activity | undefined): string {
  if (pid === PREPARED_TRANSACTION) return "a prepared transaction";
  if (session === undefined) return `process ${pid}`;
  const { user, database, application, state, transactionSeconds: seconds } = session;
  const details = [
    application && `application "${application}"`,
    user && `user "${user}"`,
    database && `database "${database}"`,
    state,
    seconds !== undefined && `transaction started ${seconds} s ago`,
  ].filter(Boolean);
  return details.length === 0 ? `process ${pid}` : `process ${pid} (${details.join(", ")})`;
}

function fixFor(pid: number, session: Activity | undefined): string {
  if (pid === PREPARED_TRANSACTION)
    return "Find it in pg_prepared_xacts, and run COMMIT PREPARED or ROLLBACK PREPARED.";
  const fix = `More connections do not help. Wait for it, or roll it back on that server: SELECT pg_terminate_backend(${pid});`;
  return session?.state === undefined
    ? `${fix}\nIts state and age are visible only to its own role and to pg_read_all_stats.`
    : fix;
}
