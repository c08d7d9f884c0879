/**
 * Snapshot isolation over several servers: while one transaction takes its snapshot on each server, no
 * other may commit. Several may take snapshots at the same time, or commit at the same time, but not both.
 * Waiting sessions enter in the order of arrival.
 */

export type GateUse = "snapshot" | "commit";

/** A session that takes a snapshot or commits, or waits for that. */
export class Turn {
  readonly use: GateUse;
  /** Called once when the wait ends; not called if there was no wait. */
  onTurn: (() => void) | undefined;
  state: "waiting" | "inside" | "over" = "waiting";

  constructor(use: GateUse) {
    this.use = use;
  }
}

export class SnapshotGate {
  #inside = 0;
  #use: GateUse = "snapshot";
  #waiting: Turn[] = [];
  /** Whether a session has left since the last `tick`. */
  #moves = false;

  get isAwaited(): boolean {
    return this.#waiting.length > 0;
  }

  /** The session enters immediately, or when `onGranted` is called. */
  enter(use: GateUse): Turn {
    const turn = new Turn(use);
    if (this.#waiting.length === 0 && this.#admits(use)) this.#admit(turn);
    else this.#waiting.push(turn);
    return turn;
  }

  /** Releases a ticket, granted or waiting. */
  leave(turn: Turn): void {
    const was = turn.state;
    turn.state = "over";
    if (was === "over") return;
    this.#moves = true;
    if (was === "inside") this.#inside--;
    else this.#waiting = this.#waiting.filter((each) => each !== turn);
    for (;;) {
      const next = this.#waiting[0];
      if (next === undefined || !this.#admits(next.use)) return;
      this.#waiting.shift();
      this.#admit(next);
      next.onTurn?.();
    }
  }

  /**
   * Call periodically to break a deadlock: a committing session may wait for a lock held by one
   * whose commit is queued after a snapshot. If there is no progress, queued commits are admitted.
   */
  tick(): void {
    const isStuck = !this.#moves && this.#inside > 0 && this.#use === "commit";
    this.#moves = false;
    if (!isStuck) return;
    const ahead = this.#waiting.filter(({ use }) => use === "commit");
    this.#waiting = this.#waiting.filter(({ use }) => use !== "commit");
    for (const turn of ahead) {
      this.#admit(turn);
      turn.onTurn?.();
    }
  }

  #admits(use: GateUse): boolean {
    return this.#inside === 0 || this.#use === use;
  }

  #admit(turn: Turn): void {
    this.#use = turn.use;
    this.#inside++;
    turn.state = "inside";
  }
}
