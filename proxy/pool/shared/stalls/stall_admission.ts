/** Carries out the decisions of a `StallGate`, by moving borrowers between it and the pool's queue. */
import type { Borrower } from "../borrower.ts";
import type { PoolConnections } from "../connections/pool_connections.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { PoolCapacity } from "../pool_capacity.ts";
import type { PoolLimits } from "../pool_limits.ts";
import type { Waiters } from "../queue/waiters.ts";
import type { StallGate } from "./stall_gate.ts";

type AdmissionDeps = {
  readonly waiters: Pick<Waiters, "queue" | "isUrgent">;
  readonly connections: Pick<PoolConnections, "holders" | "openingCount">;
  readonly capacity: Pick<PoolCapacity, "expectExcess">;
  clock(): number;
  limits(): PoolLimits;
  /** Assigns idle connections to waiters. */
  serve(): void;
  /** Called after a held borrower's first attempt at admission. */
  onHeld(borrower: Borrower): void;
};

export class StallAdmission {
  readonly #gate: StallGate<Borrower>;
  readonly #deps: AdmissionDeps;

  constructor(gate: StallGate<Borrower>, deps: AdmissionDeps) {
    this.#gate = gate;
    this.#deps = deps;
  }

  mustHold(borrower: Borrower): boolean {
    return this.#gate.isClosed && mayBeHeld(borrower);
  }

  hold(borrower: Borrower): void {
    this.#gate.held.add(borrower, this.#deps.clock());
    // The session knows its statement only after it has asked for the connection.
    queueMicrotask(() => {
      this.#admit([borrower]);
      this.#deps.onHeld(borrower);
    });
  }

  /** The borrower has released this connection, or without one has lost it or left the queue. */
  onEnd(borrower: Borrower, released?: ServerConnection): void {
    const gate = this.#gate;
    if (gate.isClosed && gate.onEnd(borrower, this.#deps.clock(), released) && gate.held.size > 0)
      this.#admitHeldLater();
  }

  /** Separate, since a closure would make its caller allocate on every release. */
  #admitHeldLater(): void {
    queueMicrotask(() => this.#admit(this.#gate.held.all()));
  }

  /** Lets the gate open or close. Called several times a second. */
  sample({ size, stallReserve }: PoolLimits, now: number): void {
    const gate = this.#gate;
    const { waiters, connections, capacity } = this.#deps;
    const { queue } = waiters;
    const wasClosed = gate.isClosed;
    if (!wasClosed && (stallReserve === 0 || queue.size <= connections.openingCount)) {
      gate.clearSamples();
      return;
    }
    gate.sample(stallReserve === 0 ? [] : connections.holders, queue, size, now);
    if (wasClosed) capacity.expectExcess();
    else if (gate.isClosed)
      for (const borrower of queue.all())
        if (mayBeHeld(borrower) && !waiters.isUrgent(borrower)) queue.moveTo(gate.held, borrower);
    if (gate.held.size > 0) this.#admit(gate.held.all());
  }

  #admit(borrowers: readonly Borrower[]): void {
    const gate = this.#gate;
    const { queue } = this.#deps.waiters;
    const { size } = this.#deps.limits();
    const now = this.#deps.clock();
    for (const borrower of borrowers) {
      const since = gate.held.sinceOf(borrower);
      if (since === undefined) continue;
      // The first statement of a transaction shows whether it would stall.
      if (borrower.awaitsBegin) borrower.retryBegin?.();
      if (!gate.held.has(borrower) || !gate.tryAdmit(borrower, size, now)) continue;
      gate.held.remove(borrower);
      queue.add(borrower, since);
    }
    this.#deps.serve();
  }
}

/** A client that holds a connection, or that others wait for, could be part of the stall's cause. */
const mayBeHeld = ({ isInternal, hasPriority, holdsOther }: Borrower): boolean =>
  !isInternal && !hasPriority && !holdsOther;
