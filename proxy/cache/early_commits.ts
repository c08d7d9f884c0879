/**
 * A standby may show a commit before the primary, because the primary waits for its synchronous standbys
 * before the commit becomes visible. What a session has read on a standby must also be visible to it on the
 * primary. So its next statement for the primary waits until the writers of those tables have got their
 * answers.
 */

import type { Clock } from "../../core/base/ports.ts";
import type { Reads } from "./cached_database.ts";
import type { Flux, TableVersions } from "./table_versions.ts";

/**
 * The longest wait in milliseconds. A writer without an answer after that probably waits for a lock, and
 * not for its commit.
 */
const WAIT_MS = 200;
const LOOK_AGAIN_MS = 1;

export class EarlyCommits {
  readonly #versions: TableVersions;
  readonly #clock: Clock;
  /** The tables that standbys are reading for the session now. */
  #reading: (Reads | "anything")[] = [];
  /** Writers that were committing changes which the session may have read. */
  #writers: readonly Flux[] = [];

  constructor(versions: TableVersions, clock: Clock) {
    this.#versions = versions;
    this.#clock = clock;
  }

  /** A standby is about to run a read of these tables. */
  read(reads: Reads | "anything"): void {
    if (this.#reading.at(-1) !== reads) this.#reading.push(reads);
  }

  /** The session has the answers to all its statements. */
  answered(): void {
    if (this.#reading.length === 0) return;
    if (!this.#versions.isQuiet) {
      const writers = [...new Set(this.#reading)].flatMap((reads) =>
        this.#versions.writersOf(reads),
      );
      this.#writers = [...this.#writers.filter(({ isOver }) => !isOver), ...writers];
    }
    this.#reading.length = 0;
  }

  /** Whether the primary may not show yet what the session has read. */
  get arePending(): boolean {
    return this.#writers.length > 0 && this.#writers.some(({ isOver }) => !isOver);
  }

  /** Calls `then` when the primary shows it, or after the longest wait. */
  whenShown(then: () => void): void {
    const end = this.#clock() + WAIT_MS;
    const look = () => {
      if (this.arePending && this.#clock() < end) {
        setTimeout(look, LOOK_AGAIN_MS);
        return;
      }
      this.#writers = [];
      then();
    };
    look();
  }
}
