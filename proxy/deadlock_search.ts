/**
 * Ends deadlocks that span several nodes in native replication (core/routing/deadlocks.ts). When sessions have long
 * been waiting for different nodes, it asks those for their lock waits, and cancels a statement of each cycle.
 * In snapshot isolation it also ends the turn of a session whose snapshot waits for the commits behind that turn.
 */
import { type ClusterState, type NodeId, replicates } from "../core/cluster/state.ts";
import type { Log } from "../core/ports.ts";
import {
  confirmedBy,
  type Deadlock,
  deadlocksOf,
  describeWait,
  type LockWait,
  type WaitingSession,
} from "../core/routing/deadlocks.ts";
import { errorResponse } from "../core/wire/backend.ts";
import type { Backend, BackendAddress, BackendLogin, BackendWorld } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";
import type { Client } from "./client.ts";
import { furtherLogin } from "./open_node.ts";
import { within } from "./server_questions.ts";
import type { NodeWait } from "./session/replication/node_wait.ts";
import { asError } from "./transport/delivery.ts";

/** So a client has waited for one to two seconds. PostgreSQL's default of deadlock_timeout is one. */
const WAITED_TICKS = 2;
/** The pause after a search in vain. Any slow statements cause searches, and each of these logs in to servers. */
const PAUSE_TICKS = 5;
const ANSWER_WITHIN_MS = 5000;

/**
 * Every user may ask this. All blockers of a queue of 1,000 processes would be half a million rows, so only the first
 * ones are read. When those are in no deadlock, they finish, and a later search reads the next ones.
 */
const lockWaitsSql = `SELECT pid, pg_catalog.unnest((pg_catalog.pg_blocking_pids(pid))[1:16])
  FROM pg_catalog.pg_locks WHERE NOT granted`;

/** A user sees the waits of its own processes. pg_safe_snapshot_blocking_pids() may overlook them behind an earlier transaction. */
const safeSnapshotWaitsSql = `SELECT pid FROM pg_catalog.pg_stat_activity
  WHERE wait_event OPERATOR(pg_catalog.=) 'SafeSnapshot'`;

interface SearchingEngine {
  readonly state: ClusterState;
  readonly backendWorld: BackendWorld;
  readonly log: Log;
  readonly clients: { readonly inSession: Iterable<Client> };
  readonly snapshots: { readonly isAwaited: boolean };
  addressOf(node: NodeId): BackendAddress;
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
  #pause = 0;
  #failures = 0;

  constructor(engine: SearchingEngine) {
    this.#engine = engine;
  }

  /** Is called once a second, after the ticks of the sessions. */
  tick(): void {
    if (!replicates(this.#engine.state) || --this.#pause > 0) return;
    const waiting = this.#waitingClients();
    const isAwaited = this.#engine.snapshots.isAwaited;
    const inTurn = waiting.filter(({ wait }) => isAwaited && wait.turn.delaysCommits);
    if (inTurn.length > 0 || mayBeDeadlocked(waiting)) void this.#endWaits(waiting, inTurn);
  }

  /** The latest comes first, since it has probably closed the cycle. */
  #waitingClients(): WaitingClient[] {
    const waiting: WaitingClient[] = [];
    for (const client of this.#engine.clients.inSession) {
      const wait = client.activeSession?.requests.wait;
      if (wait === undefined || wait.ticks < WAITED_TICKS) continue;
      const pids = client.set.backends.map((backend) => backend?.processId);
      waiting.push({ client, wait, ticks: wait.ticks, pids, cancellable: wait.cancellable });
    }
    return waiting.sort((a, b) => a.ticks - b.ticks);
  }

  async #endWaits(
    waiting: readonly WaitingClient[],
    inTurn: readonly WaitingClient[],
  ): Promise<void> {
    this.#pause = Number.POSITIVE_INFINITY;
    const users = inTurn.length > 0 ? inTurn : waiting;
    // After a failure another client's user logs in, as the first one may have reached its limit of connections.
    const { client } = users[this.#failures % users.length] as WaitingClient;
    const views = new LockViews(this.#engine, furtherLogin(client));
    let hasEnded = false;
    try {
      hasEnded = await endDeferredTurns(views, inTurn);
      const deadlocks = mayBeDeadlocked(waiting) ? await search(views, waiting) : [];
      for (const deadlock of deadlocks) hasEnded = cancelVictim(deadlock) || hasEnded;
    } catch (error) {
      this.#failures++;
      const detail = asError(error).message;
      this.#engine.log.write("LOG", "could not ask the nodes for a deadlock among them", {
        detail,
      });
    } finally {
      this.#pause = hasEnded ? 0 : PAUSE_TICKS;
      views.close();
    }
  }
}

/** The nodes whose answers are due, ascending. */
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
      // A session that has heard from a node meanwhile may be in its next transaction.
      if (wait.ticks < ticks || !wait.turn.delaysCommits) continue;
      if (!deferred.some((pid) => pid === pids[node])) continue;
      client.session.run(() => wait.turn.leave());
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
  // A cycle needs waits on two nodes. The lowest one is asked last, as it is usually the main node with most waits.
  const onOthers = await views.waitsOn(nodes.slice(1));
  if (onOthers.length === 0) return [];
  const waits = [...onOthers, ...(await views.waitsOn(nodes.slice(0, 1)))];
  let found = deadlocksOf(waits, waiting);
  if (found.length === 0) {
    // The log must also tell of a deadlock in which nothing may be cancelled.
    const anybody = waiting.map((each) => ({ ...each, cancellable: nodes }));
    found = deadlocksOf(waits, anybody);
  }
  // The nodes have answered at different moments. Waits that are still there have existed at the same time.
  return found.length === 0 ? [] : confirmedBy(await views.waitsOn(nodes), found);
}

/** Returns false when the statement has gone on meanwhile, or must not be cancelled. */
function cancelVictim({ victim, node, cycle }: Deadlock<WaitingClient>): boolean {
  const { client, wait, ticks } = victim;
  if (client.activeSession === undefined || wait.ticks < ticks) return false;
  const mayCancel = wait.cancellable.includes(node);
  const message = "deadlock detected";
  const detail = cycle.map(describeWait).join("\n");
  const hint = mayCancel
    ? "The deadlock spans several nodes, so pgpool cancels the statement."
    : "The deadlock spans several nodes. pgpool cancels nothing, as the nodes could then differ.";
  client.log.write("WARNING", message, { detail, hint });
  const error = errorResponse({ severity: "ERROR", code: "40P01", message, detail, hint });
  if (mayCancel) client.session.run(() => wait.cancel(node, error));
  return mayCancel;
}

/** Reads pg_locks on connections of its own, since those of the sessions are busy. */
class LockViews {
  readonly #engine: SearchingEngine;
  readonly #login: BackendLogin;
  readonly #backends = new Map<NodeId, Backend>();

  constructor(engine: SearchingEngine, login: BackendLogin) {
    this.#engine = engine;
    this.#login = login;
  }

  async waitsOn(nodes: readonly NodeId[]): Promise<LockWait[]> {
    const waits: LockWait[] = [];
    for (const node of nodes) {
      const rows = await queryRows(await this.#backendOf(node), lockWaitsSql, ANSWER_WITHIN_MS);
      for (const [pid, blocker] of rows)
        waits.push({ node, pid: Number(pid), blocker: Number(blocker) });
    }
    return waits;
  }

  /** The process ids. */
  async safeSnapshotWaitsOn(node: NodeId): Promise<readonly number[]> {
    const backend = await this.#backendOf(node);
    const rows = await queryRows(backend, safeSnapshotWaitsSql, ANSWER_WITHIN_MS);
    return rows.map(([pid]) => Number(pid));
  }

  async #backendOf(node: NodeId): Promise<Backend> {
    const engine = this.#engine;
    const open = (signal: AbortSignal) =>
      openBackend(engine.backendWorld, engine.addressOf(node), this.#login, signal);
    const backend = this.#backends.get(node) ?? (await within(ANSWER_WITHIN_MS, open));
    this.#backends.set(node, backend);
    return backend;
  }

  close(): void {
    for (const backend of this.#backends.values()) backend.close();
  }
}
