/**
 * Finds deadlocks that span several nodes in native replication. A server sees only its own part of such a cycle,
 * as it does not know which of its processes belong to the same session as those of another server.
 */
import type { NodeId } from "../../core/base/state.ts";

/** On this node the process `pid` waits for a lock, and pg_blocking_pids() names `blocker`. */
export type LockWait = { readonly node: NodeId; readonly pid: number; readonly blocker: number };

export interface WaitingSession {
  /** The session's server processes, by node. */
  readonly pids: readonly (number | undefined)[];
  /** The nodes on which its statement may be cancelled. */
  readonly cancellable: readonly NodeId[];
}

export type Deadlock<Session> = {
  /** The deadlock ends when the statement of this session is cancelled on this node. */
  readonly victim: Session;
  readonly node: NodeId;
  /** The waits, beginning with that of the victim. */
  readonly cycle: readonly LockWait[];
};

/** A session, or a key for a process that belongs to no known session. */
type Owner = WaitingSession | string;
type Edge = { readonly wait: LockWait; readonly from: Owner; readonly to: Owner };

/**
 * A victim waits on one node and blocks someone on another; cancelling a session that is merely
 * queued for a lock would not break the cycle. Waits on the main node (lowest id) are cancelled
 * first, since no other node has run those statements. Ties follow the order of `sessions`.
 */
export function findDeadlocks<Session extends WaitingSession>(
  waits: readonly LockWait[],
  sessions: readonly Session[],
): Deadlock<Session>[] {
  const edges = edgesOf(waits, sessions);
  const outgoing = Map.groupBy(edges, ({ from }) => from);
  const incoming = Map.groupBy(edges, ({ to }) => to);
  const nodes = [...new Set(waits.map(({ node }) => node))].sort((a, b) => a - b);
  const found: Deadlock<Session>[] = [];
  for (const node of nodes) {
    const isOnOtherNode = ({ wait }: Edge) => wait.node !== node;
    for (const victim of sessions) {
      if (!victim.cancellable.includes(node) || !incoming.get(victim)?.some(isOnOtherNode))
        continue;
      const closesCycle = (edge: Edge) => edge.to === victim && isOnOtherNode(edge);
      const cycle = pathFrom(victim, node, outgoing, closesCycle);
      if (cycle === undefined) continue;
      found.push({ victim, node, cycle });
      // The victim's wait ends, so its cycle gets no second victim.
      outgoing.set(victim, outgoing.get(victim)?.filter(isOnOtherNode) ?? []);
    }
  }
  return found;
}

/**
 * In snapshot isolation a session takes its snapshot only when all running commits have ended. So a commit that waits
 * for a lock of such a session is in a deadlock. The waits may pass through `others`.
 */
export function findCommitDeadlocks<Session extends WaitingSession>(
  waits: readonly LockWait[],
  {
    committing,
    withoutSnapshot,
    others,
  }: {
    readonly committing: readonly Session[];
    readonly withoutSnapshot: readonly WaitingSession[];
    readonly others: readonly WaitingSession[];
  },
): Deadlock<Session>[] {
  const edges = edgesOf(waits, [...others, ...committing, ...withoutSnapshot]);
  const outgoing = Map.groupBy(edges, ({ from }) => from);
  const ends = new Set<Owner>(withoutSnapshot);
  return committing.flatMap((victim) => {
    const node = outgoing.get(victim)?.[0]?.wait.node;
    if (node === undefined) return [];
    const cycle = pathFrom(victim, node, outgoing, ({ to }) => ends.has(to));
    return cycle === undefined ? [] : [{ victim, node, cycle }];
  });
}

function edgesOf(waits: readonly LockWait[], sessions: readonly WaitingSession[]): Edge[] {
  const owners = new Map<string, WaitingSession>();
  for (const session of sessions) {
    for (const [node, pid] of session.pids.entries()) owners.set(`${node} ${pid}`, session);
  }
  const ownerOf = (key: string): Owner => owners.get(key) ?? key;
  return waits.map((wait) => ({
    wait,
    from: ownerOf(`${wait.node} ${wait.pid}`),
    to: ownerOf(`${wait.node} ${wait.blocker}`),
  }));
}

/** The shortest chain of waits from the session on this node to a wait for which `ends` is true. */
function pathFrom(
  session: Owner,
  node: NodeId,
  outgoing: ReadonlyMap<Owner, readonly Edge[]>,
  ends: (edge: Edge) => boolean,
): LockWait[] | undefined {
  // The loop also visits the entries that it adds, which makes the search breadth-first.
  const paths = new Map<Owner, LockWait[]>([[session, []]]);
  for (const [owner, path] of paths) {
    for (const edge of outgoing.get(owner) ?? []) {
      const { wait, to } = edge;
      if (owner === session && wait.node !== node) continue;
      if (ends(edge)) return [...path, wait];
      if (!paths.has(to)) paths.set(to, [...path, wait]);
    }
  }
  return undefined;
}

/** Returns the deadlocks whose waits are all still present in a later poll. */
export function confirmedBy<Found extends Pick<Deadlock<unknown>, "cycle">>(
  waits: readonly LockWait[],
  deadlocks: readonly Found[],
): Found[] {
  const observed = new Set(waits.map(describeWait));
  return deadlocks.filter(({ cycle }) => cycle.every((wait) => observed.has(describeWait(wait))));
}

export const describeWait = ({ node, pid, blocker }: LockWait): string =>
  `Process ${pid} on node ${node} is blocked by process ${blocker}.`;
