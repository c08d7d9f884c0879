/** The connections of a log-in, one for each node, which are opened at the same time. */

import { BackendUnavailable } from "../../core/base/errors.ts";
import { isLive, type NodeId } from "../../core/base/state.ts";
import type { Backend } from "../backend/backend.ts";
import type { ClusterWatch } from "./primary_search.ts";

export class Opening {
  /** By node id. Connections that are not open when `abandonRest` is called stay undefined. */
  readonly opened: (Backend | undefined)[] = [];
  /** Nodes without a result yet. */
  readonly pending = new Set<NodeId>();
  /** The errors of nodes that have failed. */
  readonly failures = new Map<NodeId, unknown>();
  readonly #attempts: Promise<unknown>[] = [];
  readonly #giveUp = new AbortController();
  readonly #open: (node: NodeId, signal: AbortSignal) => Promise<Backend>;
  readonly #signal: AbortSignal;

  constructor(signal: AbortSignal, open: (node: NodeId, signal: AbortSignal) => Promise<Backend>) {
    this.#signal = AbortSignal.any([signal, this.#giveUp.signal]);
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
      if (this.#giveUp.signal.aborted) backend.close();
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

  /** Gives up connections that are still being opened. Open ones stay. */
  abandonRest(): void {
    this.#giveUp.abort(new Error("given up"));
  }

  abandon(): void {
    this.abandonRest();
    for (const backend of this.opened) backend?.close();
  }
}

/** The time limit for the detachment of a node that does not answer. */
const DETACHED_WITHIN_MS = 5000;
const LOOK_AGAIN_MS = 250;

/**
 * For native replication, where a session must write to all live nodes. Resolves when each has accepted the
 * log-in or was detached. This includes nodes that are attached meanwhile. Rejects with the error of a node
 * that refuses the log-in.
 */
export async function openEverywhere(
  opening: Opening,
  cluster: ClusterWatch,
  signal: AbortSignal,
): Promise<void> {
  let until: number | undefined;
  for (;;) {
    signal.throwIfAborted();
    const missing = cluster.state.nodes.filter(
      (node) => isLive(node) && opening.opened[node.id]?.closed !== false,
    );
    if (missing.length === 0) break;
    // A server that ends each connection at once must not get new ones without a pause.
    const isAgain = missing.some(({ id }) => opening.opened[id] !== undefined);
    for (const { id } of missing) {
      const isNew = !opening.pending.has(id) && !opening.failures.has(id);
      if (isNew) void opening.begin(id).catch(() => undefined);
    }
    const failed = missing.find(({ id }) => opening.failures.has(id));
    if (failed === undefined) {
      const paused = cluster.stateChanged(LOOK_AGAIN_MS);
      await (isAgain ? paused : Promise.race([opening.settled(), paused]));
      continue;
    }
    const failure = opening.failures.get(failed.id);
    until ??= cluster.steadyClock() + DETACHED_WITHIN_MS;
    if (!(failure instanceof BackendUnavailable) || cluster.steadyClock() >= until) throw failure;
    await cluster.stateChanged(LOOK_AGAIN_MS);
  }
  opening.abandonRest();
}
