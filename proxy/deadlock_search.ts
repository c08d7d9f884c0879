/**
 * Ends deadlocks that span several nodes in native replication (core/routing/deadlocks.ts). When sessions have long
 * been waiting for different nodes, it asks those for their lock waits, and cancels a statement of each cycle.
 */
import { type ClusterState, type NodeId, replicates } from "../core/cluster/state.ts";
import type { Log } from "../core/ports.ts";
import {
  type Deadlock,
  deadlocksOf,
  describeWait,
  type LockWait,
  lastingWaits,
  type WaitingSession,
} from "../core/routing/deadlocks.ts";
import { errorResponse } from "../core/wire/backend.ts";
import type { Backend, BackendAddress, BackendLogin, BackendWorld } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";
import type { Client } from "./client.ts";
import { furtherLogin } from "./open_node.ts";
import { within } from "./server_questions.ts";
import { asError } from "./transport/delivery.ts";

/** By the coarse clock, so a client has waited for one to two seconds. PostgreSQL's deadlock_timeout is one. */
const WAITED_MS = 1500;
/** A statement may begin to wait for a lock at any time, so the search is repeated for the same clients. */
const REPEATED_AFTER_MS = 5000;
const ANSWER_WITHIN_MS = 5000;

/** Every user may ask this. */
const lockWaitsSql = `SELECT pid, pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid))
  FROM pg_catalog.pg_locks WHERE NOT granted`;

interface SearchingEngine {
  readonly state: ClusterState;
  readonly coarseNow: number;
  readonly backendWorld: BackendWorld;
  readonly log: Log;
  readonly clients: { readonly inSession: Iterable<Client> };
  addressOf(node: NodeId): BackendAddress;
}

interface WaitingClient extends WaitingSession {
  readonly client: Client;
  readonly since: number;
  /** The nodes whose answers are due. */
  readonly nodes: readonly NodeId[];
}

export class DeadlockSearch {
  readonly #engine: SearchingEngine;
  #isRunning = false;
  #begunAt = 0;
  #failures = 0;

  constructor(engine: SearchingEngine) {
    this.#engine = engine;
  }

  /** Is called once a second. */
  tick(): void {
    const { state, coarseNow: now, log } = this.#engine;
    if (this.#isRunning || !replicates(state)) return;
    const waiting = this.#waitingClients();
    const nodes = [...new Set(waiting.flatMap(({ nodes }) => nodes))].sort((a, b) => a - b);
    if (waiting.length < 2 || nodes.length < 2) return;
    const areKnown = waiting.every(({ since }) => since + WAITED_MS <= this.#begunAt);
    if (areKnown && Math.abs(now - this.#begunAt) < REPEATED_AFTER_MS) return;
    this.#isRunning = true;
    this.#begunAt = now;
    this.#search(waiting, nodes)
      .catch((error: unknown) => {
        this.#failures++;
        const detail = asError(error).message;
        log.write("LOG", "could not ask the nodes for a deadlock among them", { detail });
      })
      .finally(() => {
        this.#isRunning = false;
      });
  }

  /** The latest comes first, since it has probably closed the cycle. */
  #waitingClients(): WaitingClient[] {
    const { clients, coarseNow } = this.#engine;
    const waiting: WaitingClient[] = [];
    for (const client of clients.inSession) {
      const { activeSession: session, lastHeardAt: since, set } = client;
      if (session === undefined || coarseNow - since < WAITED_MS || !session.busy) continue;
      const links = session.links.filter((link) => link !== undefined).filter(({ busy }) => busy);
      waiting.push({
        client,
        since,
        nodes: links.map(({ id }) => id),
        pids: set.backends.map((backend) => backend?.processId),
        cancellable: links.filter(({ isCancellable }) => isCancellable).map(({ id }) => id),
      });
    }
    return waiting.sort((a, b) => b.since - a.since);
  }

  async #search(waiting: readonly WaitingClient[], nodes: readonly NodeId[]): Promise<void> {
    // After a failure another client's user logs in, as the first one may have reached its limit of connections.
    const { client } = waiting[this.#failures % waiting.length] as WaitingClient;
    const views = new LockViews(this.#engine, furtherLogin(client));
    try {
      // Waits on the first node alone are common, and span no nodes.
      const onOthers = await views.waitsOn(nodes.slice(1));
      if (onOthers.length === 0) return;
      const seen = [...onOthers, ...(await views.waitsOn(nodes.slice(0, 1)))];
      if (deadlocksOf(seen, waiting).length === 0) return;
      // The nodes have answered at different moments. Waits that are still there have existed at the same time.
      const lasting = lastingWaits(seen, await views.waitsOn(nodes));
      const stillWaiting = waiting.filter(({ client, since }) => client.lastHeardAt === since);
      for (const deadlock of deadlocksOf(lasting, stillWaiting)) end(deadlock);
    } finally {
      views.close();
    }
  }
}

function end({ victim: { client }, node, cycle }: Deadlock<WaitingClient>): void {
  const message = "deadlock detected";
  const detail = cycle.map(describeWait).join("\n");
  const hint = "The deadlock spans several nodes, so pgpool has canceled the statement.";
  const error = errorResponse({ severity: "ERROR", code: "40P01", message, detail, hint });
  const session = client.activeSession;
  if (session?.run(() => session.requests.cancelWith?.(node, error)) === true)
    client.log.write("WARNING", message, { detail, hint });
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
