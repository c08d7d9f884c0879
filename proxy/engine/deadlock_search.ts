/**
 * Resolves cross-node deadlocks in native replication (proxy/server/deadlocks.ts). When sessions
 * wait long on different nodes, it queries lock waits and cancels one statement per cycle. In
 * snapshot isolation it also finds deadlocks that involve the snapshot gate.
 */

import type { Log } from "../../core/base/ports.ts";
import { type ClusterState, type NodeId, replicates } from "../../core/base/state.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import type { Client } from "../client/connection/client.ts";
import { additionalLogin } from "../pool/open_node.ts";
import {
  confirmedBy,
  type Deadlock,
  describeWait,
  findCommitDeadlocks,
  findDeadlocks,
  type WaitingSession,
} from "../server/deadlocks.ts";
import { LockViews, type NodeAccess } from "../server/lock_views.ts";
import type { NodeWait, TurnPhase } from "../session/native/node_wait.ts";
import { asError } from "../transport/delivery.ts";

/** One to two seconds; PostgreSQL's default deadlock_timeout is one. */
const WAITED_TICKS = 2;
/**
 * Backoff after a search finds nothing. Any slow statement can trigger a search, and each one opens
 * connections.
 */
const BACKOFF_TICKS = 5;

interface SearchingEngine extends NodeAccess {
  readonly state: ClusterState;
  readonly log: Log;
  readonly process: { readonly clients: { readonly inSession: Iterable<Client> } };
  readonly snapshots: { readonly isAwaited: boolean };
}

interface WaitingClient extends WaitingSession {
  readonly client: Client;
  readonly wait: NodeWait;
  /** The value of `wait.ticks` at the beginning of the search. */
  readonly ticks: number;
}

export class DeadlockSearch {
  readonly #engine: SearchingEngine;
  /** The ticks until the next search may begin; infinite during a search. */
  #backoff = 0;
  #failures = 0;

  constructor(engine: SearchingEngine) {
    this.#engine = engine;
  }

  /** Called once a second, after the sessions' ticks. */
  tick(): void {
    if (!replicates(this.#engine.state) || --this.#backoff > 0) return;
    const waiting = this.#waitingClients();
    const isAwaited = this.#engine.snapshots.isAwaited;
    const inTurn = waiting.filter(({ wait }) => isAwaited && wait.turn.phase !== undefined);
    if (inTurn.length > 0 || mayBeDeadlocked(waiting)) void this.#resolveDeadlocks(waiting, inTurn);
  }

  /** The latest comes first, since it has probably closed the cycle. */
  #waitingClients(): WaitingClient[] {
    const waiting: WaitingClient[] = [];
    for (const client of this.#engine.process.clients.inSession) {
      const wait = client.activeSession?.nodeWait;
      if (wait === undefined || wait.ticks < WAITED_TICKS) continue;
      const pids = pidsOf(client);
      waiting.push({ client, wait, ticks: wait.ticks, pids, cancellable: wait.cancellable });
    }
    return waiting.sort((a, b) => a.ticks - b.ticks);
  }

  async #resolveDeadlocks(
    waiting: readonly WaitingClient[],
    inTurn: readonly WaitingClient[],
  ): Promise<void> {
    this.#backoff = Number.POSITIVE_INFINITY;
    const users = inTurn.length > 0 ? inTurn : waiting;
    // Rotate users after a failure, since one may have reached its connection limit.
    const { client } = users[this.#failures % users.length] as WaitingClient;
    const views = new LockViews(this.#engine, additionalLogin(client));
    let hasEnded = false;
    try {
      hasEnded = await endDeferredTurns(views, inTurn.filter(isIn("takes_snapshot")));
      for (const deadlock of await this.#searchCommits(views, waiting))
        hasEnded = cancelVictim(deadlock, BLOCKED_BY_COMMIT) || hasEnded;
      for (const deadlock of mayBeDeadlocked(waiting) ? await search(views, waiting) : [])
        hasEnded = cancelVictim(deadlock, CROSS_NODE) || hasEnded;
    } catch (error) {
      this.#failures++;
      const detail = asError(error).message;
      this.#engine.log.write("LOG", "could not check for a cross-node deadlock", {
        detail,
      });
    } finally {
      this.#backoff = hasEnded ? 0 : BACKOFF_TICKS;
      views.close();
    }
  }

  /**
   * A session waiting for a snapshot is blocked as long as the commit is, unless its client
   * cancels.
   */
  async #searchCommits(
    views: LockViews,
    waiting: readonly WaitingClient[],
  ): Promise<readonly Deadlock<WaitingClient>[]> {
    const committing = waiting.filter(isIn("commits"));
    if (committing.length === 0) return [];
    const nodes = nodesOf(waiting);
    const withoutSnapshot = [...this.#engine.process.clients.inSession]
      .filter((client) => client.activeSession?.nodeWait?.turn.phase === "awaits_snapshot")
      .map((client) => ({ pids: pidsOf(client), cancellable: [] }));
    if (withoutSnapshot.length === 0) return [];
    const sessions = { committing, withoutSnapshot, others: waiting };
    const found = findCommitDeadlocks(await views.waitsOn(nodes), sessions);
    return found.length === 0 ? [] : confirmedBy(await views.waitsOn(nodes), found);
  }
}

const pidsOf = ({ set }: Client) => set.backends.map((backend) => backend?.processId);

const isIn =
  (phase: TurnPhase) =>
  ({ wait }: WaitingClient): boolean =>
    wait.turn.phase === phase;

/** Nodes with pending responses, ascending. */
const nodesOf = (waiting: readonly WaitingClient[]): readonly NodeId[] =>
  [...new Set(waiting.flatMap(({ wait }) => wait.nodes))].sort((a, b) => a - b);

const mayBeDeadlocked = (waiting: readonly WaitingClient[]): boolean =>
  waiting.length >= 2 && nodesOf(waiting).length >= 2;

/**
 * A SERIALIZABLE READ ONLY DEFERRABLE transaction gets its snapshot only when other transactions have ended, which cannot
 * commit during its turn. It needs no turn, as it writes nothing that could differ between the nodes.
 */
async function endDeferredTurns(
  views: LockViews,
  inTurn: readonly WaitingClient[],
): Promise<boolean> {
  let hasEnded = false;
  for (const node of nodesOf(inTurn)) {
    const deferred = await views.safeSnapshotWaitsOn(node);
    for (const { client, wait, ticks, pids } of inTurn) {
      // A session that received a response meanwhile may be in its next transaction.
      if (wait.ticks < ticks || wait.turn.phase !== "takes_snapshot") continue;
      if (!deferred.some((pid) => pid === pids[node])) continue;
      client.session.run(() => wait.turn.release());
      hasEnded = true;
    }
  }
  return hasEnded;
}

async function search(
  views: LockViews,
  waiting: readonly WaitingClient[],
): Promise<readonly Deadlock<WaitingClient>[]> {
  const nodes = nodesOf(waiting);
  // A cycle needs waits on two nodes. Query the lowest last: it is usually the main node and has
  // the most waits.
  const onOthers = await views.waitsOn(nodes.slice(1));
  if (onOthers.length === 0) return [];
  const waits = [...onOthers, ...(await views.waitsOn(nodes.slice(0, 1)))];
  let found = findDeadlocks(waits, waiting);
  if (found.length === 0) {
    // Also log deadlocks in which nothing may be cancelled.
    const allCancellable = waiting.map((each) => ({ ...each, cancellable: nodes }));
    found = findDeadlocks(waits, allCancellable);
  }
  // The nodes were sampled at different times. Waits that persist must have overlapped.
  return found.length === 0 ? [] : confirmedBy(await views.waitsOn(nodes), found);
}

const CROSS_NODE = "The deadlock spans several nodes";
const BLOCKED_BY_COMMIT = "The last process may take its snapshot only after this commit";

/** Returns false if the statement has progressed or must not be cancelled. */
function cancelVictim({ victim, node, cycle }: Deadlock<WaitingClient>, cause: string): boolean {
  const { client, wait, ticks } = victim;
  if (client.activeSession === undefined || wait.ticks < ticks) return false;
  const mayCancel = wait.cancellable.includes(node);
  const message = "deadlock detected";
  const detail = cycle.map(describeWait).join("\n");
  const hint = mayCancel
    ? `${cause}, so pgpool cancels the statement.`
    : `${cause}. No statement is canceled, because the nodes could diverge.`;
  client.log.write("WARNING", message, { detail, hint });
  const error = errorResponse({ severity: "ERROR", code: "40P01", message, detail, hint });
  if (mayCancel) client.session.run(() => wait.cancel(node, error));
  return mayCancel;
}
