/**
 * Snapshot isolation: serializes snapshots against commits, so that a transaction sees the same
 * commits on all nodes (proxy/session/handler/snapshots.ts).
 */
import type { GateUse, Turn } from "../handler/snapshots.ts";
import { valuesOf } from "../protocol/messages.ts";
import type { TurnPhase } from "./node_wait.ts";
import type { Replica } from "./replica.ts";
import type { Asked, ReplicaGroupHost, Script } from "./scripts.ts";

/** The node has its snapshot after completing `after` messages of the exchange (default: all). */
export type Taking = Asked & { readonly after?: number };

const isDue = ({ exchange, after = Number.POSITIVE_INFINITY }: Taking): boolean =>
  exchange.isDue && exchange.completed < after;

export class SnapshotTurn {
  readonly #host: ReplicaGroupHost;
  readonly #links: readonly (Replica | undefined)[];
  #turn: Turn | undefined;
  #toldIsolation = false;
  #isReadOnly = false;
  /** This turn's snapshot requests and their result rows. */
  #taking: { readonly asked: readonly Taking[]; readonly rows: readonly Uint8Array[] } | undefined;

  /** `links` are the session's connections by node id. */
  constructor(host: ReplicaGroupHost, links: readonly (Replica | undefined)[]) {
    this.#host = host;
    this.#links = links;
  }

  /**
   * Waits for the turn. Client backpressure pauses node reads, which would block its release. So
   * wait for the client to drain first, and keep reading from the nodes that the turn `needs`.
   */
  *take(use: GateUse): Script {
    yield* this.taken();
    while (this.#host.isClientFull) yield "reader";
    const turn = this.#host.replication.enter(use);
    this.#turn = turn;
    turn.onTurn = () => this.#host.wake();
    while (turn.state === "waiting") yield "turn";
    // A notification may have filled the client's socket meanwhile.
    if (this.#host.isClientFull) for (const link of this.#links) link?.sink.resume();
  }

  /** Like `acquire`. Returns false if `cancelSnapshotWait` interrupted the wait. */
  *takeForSnapshot(): Script<boolean> {
    this.#mayGiveUp = true;
    yield* this.take("snapshot");
    this.#mayGiveUp = false;
    return this.#turn !== undefined;
  }
  #mayGiveUp = false;

  /** Handles a client cancel request. Returns whether it interrupted a wait. */
  giveUpSnapshot(): boolean {
    if (!this.#mayGiveUp || !this.isAwaited) return false;
    this.leave();
    return true;
  }

  get isAwaited(): boolean {
    return this.#turn?.state === "waiting";
  }

  leave(): void {
    if (this.#turn !== undefined) this.#host.replication.leave(this.#turn);
    this.#turn = undefined;
  }

  /**
   * Releases the turn once these nodes respond to the snapshot query, even if the client's
   * statement is still running.
   */
  endsWith(asked: readonly Taking[], rows: readonly Uint8Array[]): void {
    this.#taking = { asked, rows };
    this.heard();
  }

  /** Whether the snapshot query is pending on any node. */
  get isTaking(): boolean {
    return this.#taking !== undefined;
  }

  /** What the session does with its turn. Undefined when it has none, or waits to commit. */
  get phase(): TurnPhase | undefined {
    const turn = this.#turn;
    if (turn?.state === "waiting") return turn.use === "snapshot" ? "awaits_snapshot" : undefined;
    if (turn?.use === "commit") return "commits";
    return turn !== undefined && this.isTaking ? "takes_snapshot" : undefined;
  }

  /** Waits until the nodes have their snapshots. */
  *taken(): Script {
    if (this.isTaking) yield "answers";
  }

  /** Whether other sessions may be waiting for this node's response. */
  needs(link: Replica): boolean {
    if (this.#turn?.use === "commit") return this.#turn.state === "inside";
    return this.#taking?.asked.some((each) => each.replica === link && isDue(each)) === true;
  }

  /**
   * Called when a node responds or is lost. Releases the turn once all nodes have their snapshots.
   */
  heard(): void {
    const taking = this.#taking;
    if (taking === undefined || taking.asked.some(isDue)) return;
    this.#taking = undefined;
    this.leave();
    this.#noteSnapshot(taking.rows.at(-1));
  }

  /** Reads the read-only flag and isolation level from the snapshot query's row. */
  #noteSnapshot(row: Uint8Array | undefined): void {
    const [readOnly, isolation] = valuesOf(row) ?? [];
    this.#isReadOnly = readOnly === "on";
    this.tellRouter();
    if (isolation === "serializable") this.#host.router.transaction.serializable.noteShown(true);
    if (this.#toldIsolation || isolation !== "read committed") return;
    this.#toldIsolation = true;
    const detail =
      "the servers of a cluster in snapshot isolation mode need default_transaction_isolation = 'repeatable read'";
    this.#host.replication.warn("transaction isolation level is read committed", detail);
  }

  /** Passes the last snapshot's read-only flag to the router. */
  tellRouter(): void {
    this.#host.router.session.noteReadOnly(this.#isReadOnly);
  }
}
