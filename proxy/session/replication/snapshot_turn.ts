/**
 * In snapshot isolation, lets transactions take their snapshots and commit one after the other. So a
 * transaction sees the same commits on all nodes (proxy/snapshots.ts).
 */
import type { GateUse, Turn } from "../../snapshots.ts";
import { valuesOf } from "../messages.ts";
import type { ReplicaGroupHost, Script } from "./scripts.ts";

export class SnapshotTurn {
  readonly #host: ReplicaGroupHost;
  #turn: Turn | undefined;
  #toldIsolation = false;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  *take(use: GateUse): Script {
    const turn = this.#host.replication.enter(use);
    this.#turn = turn;
    turn.onTurn = () => this.#host.wake();
    while (turn.state === "waiting") yield "turn";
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
   * Reads the server's answer with the snapshot: whether the transaction is read-only, and its isolation
   * level.
   */
  noteSnapshot(row: Uint8Array | undefined): void {
    const [readOnly, isolation] = valuesOf(row) ?? [];
    this.#host.router.session.readOnlyTransaction = readOnly === "on";
    if (this.#toldIsolation || isolation !== "read committed") return;
    this.#toldIsolation = true;
    const detail =
      "the servers of a cluster in snapshot isolation mode need default_transaction_isolation = 'repeatable read'";
    this.#host.replication.warn("transaction isolation level is read committed", detail);
  }
}
