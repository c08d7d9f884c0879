/** Finds and describes the sessions at the head of a server's lock chains. */
import { printableLine } from "../../base/printable.ts";
import type { NodeId } from "../../base/state.ts";
import { literal } from "../../sql/syntax/quoting.ts";
import type { Advice } from "./diagnosis.ts";

/** A lock that has not been granted. `mode` and `type` are those of pg_locks. */
export type Lock = {
  readonly mode: string;
  readonly type: string;
  /** The relation's, or else the waiter's. */
  readonly database: string;
  readonly relationOid: string | undefined;
  /** Undefined if the name could not be read. */
  readonly relation?: string | undefined;
};

export type LockWaiter = {
  readonly pid: number;
  /** The virtual transaction ID. */
  readonly transaction: string;
  readonly lock: Lock;
  readonly blockers: readonly number[];
};

/** A row of pg_stat_activity. The last three are hidden for other roles, except from pg_read_all_stats. */
export type Activity = {
  readonly user: string;
  readonly database: string;
  readonly application: string;
  /** The virtual transaction ID; empty outside a transaction. */
  readonly transaction: string;
  /** The startup process of a standby, which holds the primary's exclusive locks. */
  readonly isRecovery: boolean;
  /** The server has synchronous standbys, so a commit may wait for them. */
  readonly isSynchronous: boolean;
  readonly awaitsStandby: boolean;
  readonly state: string | undefined;
  readonly transactionSeconds: number | undefined;
};

export type LockChain = {
  /** The head: it blocks others and waits for no lock itself. */
  readonly pid: number;
  readonly session: Activity | undefined;
  /** The processes behind it, directly or not. */
  readonly waiting: number;
  /** What the first of them waits for. */
  readonly lock: Lock;
  /** Set if the head runs on this primary, and the waiters on a standby that replayed its lock. */
  readonly primary?: NodeId;
};

/** The result of one check of a server. */
export type LockReport = {
  /** The longest first. */
  readonly chains: readonly LockChain[];
  /** Why the server could not be checked. */
  readonly error?: string | undefined;
};

export const AWAITS_STANDBY = "waiting for a synchronous standby";

const CHAINS_MAX = 10;
/** What pg_blocking_pids() returns for a prepared transaction. */
const PREPARED_TRANSACTION = 0;

const edgesOf = (waiters: readonly LockWaiter[]) =>
  waiters.flatMap((waiter) => waiter.blockers.map((blocker) => ({ blocker, waiter })));

const edgeKey = ({ blocker, waiter }: { blocker: number; waiter: LockWaiter }): string =>
  `${blocker} ${waiter.transaction}`;

/** Omits heads that blocked none of their waiters in the earlier sample: short waits are normal. */
export function lockChainsOf(
  earlier: readonly LockWaiter[],
  waiters: readonly LockWaiter[],
  activity: ReadonlyMap<number, Activity>,
): readonly LockChain[] {
  const earlierEdges = new Set(edgesOf(earlier).map(edgeKey));
  const waiting = new Set(waiters.map(({ pid }) => pid));
  const blocked = Map.groupBy(edgesOf(waiters), ({ blocker }) => blocker);
  // WAL replay holds the locks of many sessions on the primary, so each relation is its own chain.
  const byHead = Map.groupBy(edgesOf(waiters), ({ blocker, waiter: { lock } }) =>
    activity.get(blocker)?.isRecovery ? `${lock.database} ${lock.relationOid}` : blocker,
  );
  const chains = [...byHead.values()].flatMap((direct): LockChain[] => {
    const first = direct.find((edge) => earlierEdges.has(edgeKey(edge)));
    if (first === undefined || waiting.has(first.blocker)) return [];
    const head = first.blocker;
    const behind = new Set(direct.map(({ waiter }) => waiter.pid));
    // The loop includes processes that are added meanwhile.
    for (const pid of behind)
      for (const { waiter } of blocked.get(pid) ?? []) behind.add(waiter.pid);
    const { lock } = first.waiter;
    return [{ pid: head, session: activity.get(head), waiting: behind.size, lock }];
  });
  return chains.sort((a, b) => b.waiting - a.waiting).slice(0, CHAINS_MAX);
}

/** Such as `AccessShareLock on public.orders`. */
export function describeLock({ mode, type, relation, relationOid }: Lock): string {
  const isRowLock = type === "tuple" || type === "transactionid";
  const lock = isRowLock ? "a row lock" : type === "relation" ? mode : `${mode} of type ${type}`;
  if (relationOid === undefined) return lock;
  return `${lock} on ${relation ?? `the relation with OID ${relationOid}`}`;
}

export function describeHead({ pid, session }: LockChain): string {
  if (pid === PREPARED_TRANSACTION) return "a prepared transaction";
  if (session === undefined) return `process ${pid}`;
  if (session.isRecovery) return `WAL replay (process ${pid})`;
  const { user, database, application, state, transactionSeconds: seconds } = session;
  const details = [
    application && `application "${application}"`,
    user && `user "${user}"`,
    database && `database "${database}"`,
    session.awaitsStandby ? AWAITS_STANDBY : state,
    seconds !== undefined && `transaction started ${seconds} s ago`,
  ].filter(Boolean);
  return details.length === 0 ? `process ${pid}` : `process ${pid} (${details.join(", ")})`;
}

export function describeChain(server: string, chain: LockChain): string {
  const waits = chain.waiting === 1 ? "1 statement waits" : `${chain.waiting} statements wait`;
  const place = chain.primary === undefined ? "" : ` on the primary, node ${chain.primary}`;
  return printableLine(
    `on ${server}, ${waits} behind ${describeHead(chain)}${place}, which blocks ${describeLock(chain.lock)}`,
  );
}

/**
 * The statement that ends the chain. Terminating WAL replay would stop the standby, and terminating
 * a commit that waits for a standby rolls nothing back.
 */
export function terminateStatement(chain: LockChain): string | undefined {
  const { pid, session } = chain;
  if (pid === PREPARED_TRANSACTION || session?.isRecovery || session?.awaitsStandby)
    return undefined;
  const conditions = [`pid = ${pid}`, stillBlocksSql(chain)];
  // The commit may begin before the operator acts. `state` is null if the wait event is hidden.
  if (session?.isSynchronous !== false)
    conditions.push("state IS NOT NULL AND wait_event IS DISTINCT FROM 'SyncRep'");
  return `SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE ${conditions.join(" AND ")};`;
}

/** By the time the operator acts, a pooled process may serve another client. */
function stillBlocksSql({ session, lock }: LockChain): string {
  // An advisory lock may outlast the transaction.
  return session?.transaction && lock.type !== "advisory"
    ? `pid IN (SELECT pid FROM pg_locks WHERE virtualxid = ${literal(session.transaction)} AND granted)`
    : "pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_locks WHERE NOT granted)";
}

/** What to do if there is no `terminateStatement`, and what is not visible. */
export function notesOf({ pid, session, lock }: LockChain): readonly string[] {
  const notes: string[] = [];
  if (pid === PREPARED_TRANSACTION)
    notes.push("Find it in pg_prepared_xacts, and run COMMIT PREPARED or ROLLBACK PREPARED.");
  else if (session?.isRecovery)
    notes.push(
      "A transaction on the primary holds AccessExclusiveLock, or its end has not been replayed yet.",
    );
  else if (session?.awaitsStandby)
    notes.push(
      "Its commit waits for a standby in synchronous_standby_names. Restore that standby; see pg_stat_replication.",
      "Do not cancel or terminate the process: the commit would become visible, and a failover could lose it.",
    );
  else if (session?.state === undefined)
    notes.push("Its state and age are visible only to its own role and to pg_read_all_stats.");
  if (session?.isSynchronous && session.state === undefined)
    notes.push(
      "If its wait_event is SyncRep, restore the synchronous standby instead of ending it.",
    );
  if (lock.relationOid !== undefined && lock.relation === undefined)
    notes.push(`sr_check_user could not read the relation's name in database "${lock.database}".`);
  return notes.map((note) => printableLine(note));
}

export function fixOf(chain: LockChain): readonly string[] {
  const statement = terminateStatement(chain);
  const server = chain.primary === undefined ? "that server" : "the primary";
  const fix = `More connections do not help. Wait for it, or roll it back on ${server}: ${statement}`;
  return [...(statement === undefined ? [] : [fix]), ...notesOf(chain)];
}

const ADVICE_MAX = 3;

export function lockAdvice(server: string, { chains, error }: LockReport): readonly Advice[] {
  if (error !== undefined) {
    const message = printableLine(`could not check for lock waits on ${server}: ${error}`);
    const fix = "sr_check_user needs access to pg_locks, pg_stat_activity and pg_blocking_pids().";
    return [{ impact: "note", message, fix }];
  }
  return chains.slice(0, ADVICE_MAX).map((chain) => ({
    impact: "load",
    message: describeChain(server, chain),
    fix: fixOf(chain).join("\n"),
  }));
}
