/**
 * In snapshot isolation, lets transactions take their snapshots and commit one after the other. So a
 * transaction sees the same commits on all nodes (proxy/session/handler/snapshots.ts).
 */
import type { GateUse, Turn } from "../handler/snapshots.ts";
import { valuesOf } from "../protocol/messages.ts";
import type { TurnPhase } from "./node_wait.ts";
import type { Replica } from "./replica.ts";
import type { Asked, ReplicaGroupHost, Script } from "./scripts.ts";

/** The node has its snapshot when it has answered `after` messages of the exchange, or else all of them. */
export type Taking = Asked & { readonly after?: number };

const isDue = ({ exchange, after = Number.POSITIVE_INFINITY }: Taking): boolean =>
  exchange.isDue && exchange.completed < after;

export class SnapshotTurn {
  readonly #host: ReplicaGroupHost;
  readonly #links: readonly (Replica | undefined)[];
  #turn: Turn | undefined;
  #toldIsolation = false;
  #isReadOnly = false;
  /** The nodes that were asked for their snapshots in this turn, and the rows of their answers. */
  #taking: { readonly asked: readonly Taking[]; readonly rows: readonly Uint8Array[] } | undefined;

  /** `links` are the session's connections by node id. */
  constructor(host: ReplicaGroupHost, links: readonly (Replica | undefined)[]) {
    this.#host = host;
    this.#links = links;
  }

  /**
   * Waits for the turn. pgpool stops reading from the nodes while the client does not read, and a turn could not
   * end then. So the session first waits for its client, and reads from the nodes as long as the turn `needs` them.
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

  /** Like `take`, for a snapshot. Returns false when `giveUpSnapshot` has ended the wait. */
  *takeForSnapshot(): Script<boolean> {
    this.#mayGiveUp = true;
    yield* this.take("snapshot");
    this.#mayGiveUp = false;
    return this.#turn !== undefined;
  }
  #mayGiveUp = false;

  /** The client has sent a cancel request. Returns whether that has ended a wait. */
  giveUpSnapshot(): boolean {
    if (!this.#mayGiveUp || !this.isAwaited) return false;
    this.leave();
    return true;
  }

  get isAwaited(): boolean {
    return this.#turn?.state === "waiting";
  }

  /** Ends the turn, so that others may continue. */
  leave(): void {
    if (this.#turn !== undefined) this.#host.replication.leave(this.#turn);
    this.#turn = undefined;
  }

  /**
   * The turn ends as soon as these nodes have answered the query for the snapshot, even if they are running the
   * client's statement by then.
   */
  endsWith(asked: readonly Taking[], rows: readonly Uint8Array[]): void {
    this.#taking = { asked, rows };
    this.heard();
  }

  /** Whether a node has not answered the query for the snapshot yet. */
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

  /** Whether other sessions may be waiting for this node's answer. */
  needs(link: Replica): boolean {
    if (this.#turn?.use === "commit") return this.#turn.state === "inside";
    return this.#taking?.asked.some((each) => each.replica === link && isDue(each)) === true;
  }

  /** A node has answered, or is lost. Ends the turn if all nodes have their snapshots. */
  heard(): void {
    const taking = this.#taking;
    if (taking === undefined || taking.asked.some(isDue)) return;
    this.#taking = undefined;
    this.leave();
    this.#noteSnapshot(taking.rows.at(-1));
  }

  /**
   * Reads the server's answer with the snapshot: whether the transaction is read-only, and its isolation
   * level.
   */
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

  /** Tells the router whether the transaction with the last snapshot is read-only. */
  tellRouter(): void {
    this.#host.router.session.noteReadOnly(this.#isReadOnly);
  }
}
