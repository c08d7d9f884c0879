/**
 * Snapshot isolation: serializes snapshots against commits, so that a transaction sees the same
 * commits on all nodes (proxy/session/handler/snapshots.ts).
 */

import { valuesOf } from "../../protocol/messages.ts";
import type { GateMode, GateTicket } from "../handler/snapshots.ts";
import type { TurnPhase } from "./node_wait.ts";
import type { Replica } from "./replica.ts";
import type { NodeExchange, ReplicaGroupHost, Script } from "./scripts.ts";

/** The node has its snapshot after completing `after` messages of the exchange (default: all). */
export type SnapshotRequest = NodeExchange & { readonly after?: number };

const isPending = ({ exchange, after = Number.POSITIVE_INFINITY }: SnapshotRequest): boolean =>
  exchange.isPending && exchange.completed < after;

export class SnapshotTurn {
  readonly #host: ReplicaGroupHost;
  readonly #links: readonly (Replica | undefined)[];
  #turn: GateTicket | undefined;
  #hasWarnedIsolation = false;
  #isReadOnly = false;
  /** This turn's snapshot requests and their result rows. */
  #taking:
    | { readonly exchanges: readonly SnapshotRequest[]; readonly rows: readonly Uint8Array[] }
    | undefined;

  /** `links` are the session's connections by node id. */
  constructor(host: ReplicaGroupHost, links: readonly (Replica | undefined)[]) {
    this.#host = host;
    this.#links = links;
  }

  /**
   * Waits for the turn. Client backpressure pauses node reads, which would block its release. So
   * wait for the client to drain first, and keep reading from the nodes that the turn `needs`.
   */
  *acquire(use: GateMode): Script {
    yield* this.waitForSnapshots();
    while (this.#host.isClientFull) yield "reader";
    const turn = this.#host.replication.enter(use);
    this.#turn = turn;
    turn.onGranted = () => this.#host.wake();
    while (turn.state === "waiting") yield "turn";
    // A notification may have filled the client's socket meanwhile.
    if (this.#host.isClientFull) for (const link of this.#links) link?.sink.resume();
  }

  /** Like `acquire`. Returns false if `cancelSnapshotWait` interrupted the wait. */
  *acquireForSnapshot(): Script<boolean> {
    this.#isCancellable = true;
    yield* this.acquire("snapshot");
    this.#isCancellable = false;
    return this.#turn !== undefined;
  }
  #isCancellable = false;

  /** Handles a client cancel request. Returns whether it interrupted a wait. */
  cancelSnapshotWait(): boolean {
    if (!this.#isCancellable || !this.isAwaited) return false;
    this.release();
    return true;
  }

  get isAwaited(): boolean {
    return this.#turn?.state === "waiting";
  }

  release(): void {
    if (this.#turn !== undefined) this.#host.replication.leave(this.#turn);
    this.#turn = undefined;
  }

  /**
   * Releases the turn once these nodes respond to the snapshot query, even if the client's
   * statement is still running.
   */
  releaseAfter(exchanges: readonly SnapshotRequest[], rows: readonly Uint8Array[]): void {
    this.#taking = { exchanges, rows };
    this.onResponse();
  }

  /** Whether the snapshot query is pending on any node. */
  get isTakingSnapshot(): boolean {
    return this.#taking !== undefined;
  }

  /** What the session does with its turn. Undefined when it has none, or waits to commit. */
  get phase(): TurnPhase | undefined {
    const turn = this.#turn;
    if (turn?.state === "waiting") return turn.mode === "snapshot" ? "awaits_snapshot" : undefined;
    if (turn?.mode === "commit") return "commits";
    return turn !== undefined && this.isTakingSnapshot ? "takes_snapshot" : undefined;
  }

  /** Waits until the nodes have their snapshots. */
  *waitForSnapshots(): Script {
    if (this.isTakingSnapshot) yield "responses";
  }

  /** Whether other sessions may be waiting for this node's response. */
  needs(link: Replica): boolean {
    if (this.#turn?.mode === "commit") return this.#turn.state === "inside";
    return (
      this.#taking?.exchanges.some((each) => each.replica === link && isPending(each)) === true
    );
  }

  /**
   * Called when a node responds or is lost. Releases the turn once all nodes have their snapshots.
   */
  onResponse(): void {
    const taking = this.#taking;
    if (taking === undefined || taking.exchanges.some(isPending)) return;
    this.#taking = undefined;
    this.release();
    this.#recordSnapshot(taking.rows.at(-1));
  }

  /** Reads the read-only flag and isolation level from the snapshot query's row. */
  #recordSnapshot(row: Uint8Array | undefined): void {
    const [readOnly, isolation] = valuesOf(row) ?? [];
    this.#isReadOnly = readOnly === "on";
    this.updateRouter();
    if (isolation === "serializable") this.#host.router.transaction.serializable.onReported(true);
    if (this.#hasWarnedIsolation || isolation !== "read committed") return;
    this.#hasWarnedIsolation = true;
    const detail =
      "the servers of a cluster in snapshot isolation mode need default_transaction_isolation = 'repeatable read'";
    this.#host.replication.warn("transaction isolation level is read committed", detail);
  }

  /** Passes the last snapshot's read-only flag to the router. */
  updateRouter(): void {
    this.#host.router.session.setReadOnly(this.#isReadOnly);
  }
}
