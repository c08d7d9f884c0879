/** Opens a login's connections to all nodes concurrently. */

import { BackendUnavailable } from "../../core/base/errors.ts";
import { isLive, type NodeId } from "../../core/base/state.ts";
import type { Backend } from "../server/backend.ts";
import type { ClusterWatch } from "./primary_search.ts";

export class ParallelConnect {
  /** By node id. Undefined for attempts cancelled by `abortPending`. */
  readonly opened: (Backend | undefined)[] = [];
  /** Nodes without a result yet. */
  readonly pending = new Set<NodeId>();
  /** The errors of nodes that have failed. */
  readonly failures = new Map<NodeId, unknown>();
  readonly #attempts: Promise<unknown>[] = [];
  readonly #abort = new AbortController();
  readonly #open: (node: NodeId, signal: AbortSignal) => Promise<Backend>;
  readonly #signal: AbortSignal;

  constructor(signal: AbortSignal, open: (node: NodeId, signal: AbortSignal) => Promise<Backend>) {
    this.#signal = AbortSignal.any([signal, this.#abort.signal]);
    this.#open = open;
  }

  /** The returned promise may be ignored, since an error is also in `failures`. */
  begin(node: NodeId): Promise<Backend> {
    this.pending.add(node);
    this.opened[node]?.close();
    this.opened[node] = undefined;
    const attempt = this.#attempt(node);
    this.#attempts.push(attempt.catch(() => undefined));
    return attempt;
  }

  async #attempt(node: NodeId): Promise<Backend> {
    try {
      const backend = await this.#open(node, this.#signal);
      if (this.#abort.signal.aborted) backend.close();
      else this.opened[node] = backend;
      return backend;
    } catch (error) {
      this.failures.set(node, error);
      throw error;
    } finally {
      this.pending.delete(node);
    }
  }

  /** Resolves when there is a result for each node. Never rejects. */
  async settled(): Promise<void> {
    await Promise.all(this.#attempts);
  }

  /** Established connections stay open. */
  abortPending(): void {
    this.#abort.abort(new Error("given up"));
  }

  abort(): void {
    this.abortPending();
    for (const backend of this.opened) backend?.close();
  }
}

/** How long to wait for an unreachable node to be detached. */
const DETACH_TIMEOUT_MS = 5000;
const POLL_INTERVAL_MS = 250;

/**
 * Native replication must write to all live nodes. Resolves when each is connected or detached,
 * including nodes attached meanwhile. Rejects if a node refuses the login.
 */
export async function connectAllNodes(
  attempts: ParallelConnect,
  cluster: ClusterWatch,
  signal: AbortSignal,
): Promise<void> {
  let deadline: number | undefined;
  for (;;) {
    signal.throwIfAborted();
    const missing = cluster.state.nodes.filter(
      (node) => isLive(node) && attempts.opened[node.id]?.closed !== false,
    );
    if (missing.length === 0) break;
    // Back off if a server closes each connection immediately.
    const isRetry = missing.some(({ id }) => attempts.opened[id] !== undefined);
    for (const { id } of missing) {
      const isNew = !attempts.pending.has(id) && !attempts.failures.has(id);
      if (isNew) void attempts.begin(id).catch(() => undefined);
    }
    const failed = missing.find(({ id }) => attempts.failures.has(id));
    if (failed === undefined) {
      const paused = cluster.stateChanged(POLL_INTERVAL_MS);
      await (isRetry ? paused : Promise.race([attempts.settled(), paused]));
      continue;
    }
    const failure = attempts.failures.get(failed.id);
    deadline ??= cluster.steadyClock() + DETACH_TIMEOUT_MS;
    if (!(failure instanceof BackendUnavailable) || cluster.steadyClock() >= deadline)
      throw failure;
    await cluster.stateChanged(POLL_INTERVAL_MS);
  }
  attempts.abortPending();
}
