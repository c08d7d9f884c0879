/**
 * Snapshot isolation over several servers: while one transaction takes its snapshot on each server, no
 * other may commit. Several may take snapshots at the same time, or commit at the same time, but not both.
 * Waiting sessions enter in the order of arrival.
 */

export type GateMode = "snapshot" | "commit";

/** A session that takes a snapshot or commits, or waits for that. */
export class GateTicket {
  readonly mode: GateMode;
  /** Called once when the wait ends; not called if there was no wait. */
  onGranted: (() => void) | undefined;
  state: "waiting" | "inside" | "over" = "waiting";

  constructor(mode: GateMode) {
    this.mode = mode;
  }
}

export class SnapshotGate {
  #holders = 0;
  #mode: GateMode = "snapshot";
  #waiting: GateTicket[] = [];
  /** Whether a session has left since the last `tick`. */
  #hasProgress = false;

  get isAwaited(): boolean {
    return this.#waiting.length > 0;
  }

  /** The session enters immediately, or when `onGranted` is called. */
  enter(mode: GateMode): GateTicket {
    const ticket = new GateTicket(mode);
    if (this.#waiting.length === 0 && this.#admits(mode)) this.#admit(ticket);
    else this.#waiting.push(ticket);
    return ticket;
  }

  /** Releases a ticket, granted or waiting. */
  leave(ticket: GateTicket): void {
    const was = ticket.state;
    ticket.state = "over";
    if (was === "over") return;
    this.#hasProgress = true;
    if (was === "inside") this.#holders--;
    else this.#waiting = this.#waiting.filter((each) => each !== ticket);
    for (;;) {
      const next = this.#waiting[0];
      if (next === undefined || !this.#admits(next.mode)) return;
      this.#waiting.shift();
      this.#admit(next);
      next.onGranted?.();
    }
  }

  /**
   * Call periodically to break a deadlock: a committing session may wait for a lock held by one
   * whose commit is queued after a snapshot. If there is no progress, queued commits are admitted.
   */
  tick(): void {
    const isStuck = !this.#hasProgress && this.#holders > 0 && this.#mode === "commit";
    this.#hasProgress = false;
    if (!isStuck) return;
    const ahead = this.#waiting.filter(({ mode }) => mode === "commit");
    this.#waiting = this.#waiting.filter(({ mode }) => mode !== "commit");
    for (const ticket of ahead) {
      this.#admit(ticket);
      ticket.onGranted?.();
    }
  }

  #admits(mode: GateMode): boolean {
    return this.#holders === 0 || this.#mode === mode;
  }

  #admit(ticket: GateTicket): void {
    this.#mode = ticket.mode;
    this.#holders++;
    ticket.state = "inside";
  }
}
