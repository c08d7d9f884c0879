/**
 * Pauses a shared LISTEN connection while a listener's queue is full. The rest of a burst then stays
 * in the server's notification queue, as it does for a direct connection.
 */
import type { Conn } from "../../../transport/conn.ts";

/** How long a full queue may block other clients. */
export const BLOCKING_TIMEOUT_MS = 10_000;

export class Backpressure<Reader> {
  readonly #conn: Pick<Conn, "pause" | "resume">;
  readonly #full = new Set<Reader>();
  #blockingSince: number | undefined;

  constructor(conn: Pick<Conn, "pause" | "resume">) {
    this.#conn = conn;
  }

  get isPaused(): boolean {
    return this.#full.size > 0;
  }

  onFull(reader: Reader): void {
    if (!this.isPaused) this.#conn.pause();
    this.#full.add(reader);
  }

  onDrain(reader: Reader): void {
    if (!this.#full.delete(reader) || this.isPaused) return;
    this.#blockingSince = undefined;
    this.#conn.resume();
  }

  /** Called once a second. Returns the readers to disconnect. */
  tick(now: number, areOthersWaiting: boolean): readonly Reader[] {
    if (!this.isPaused || !areOthersWaiting) {
      this.#blockingSince = undefined;
      return [];
    }
    this.#blockingSince ??= now;
    return now - this.#blockingSince >= BLOCKING_TIMEOUT_MS ? [...this.#full] : [];
  }
}
