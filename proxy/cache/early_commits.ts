/**
 * A commit can be visible on a synchronous standby before it is on the primary, which waits for
 * that standby. To keep reads monotonic, a session's next statement on the primary waits for
 * pending commits to the tables that it read.
 */

import { scheduleImmediate } from "../transport/immediate.ts";
import type { CachedDatabase, ReadSet } from "./cached_database.ts";
import type { PendingCommit, TableVersions } from "./table_versions.ts";

/** A writer still pending after this is probably waiting for a lock, not committing. */
const WAIT_MS = 200;

export class EarlyCommits {
  readonly #versions: TableVersions;
  readonly #database: CachedDatabase;
  /** The tables that standbys are reading for the session now. */
  #reading: (ReadSet | "anything")[] = [];
  /** Writers that were committing changes which the session may have read. */
  #writers: readonly PendingCommit[] = [];

  constructor(versions: TableVersions, database: CachedDatabase) {
    this.#database = database;
    this.#versions = versions;
  }

  /** A standby is about to run a read of these tables. */
  read(reads: ReadSet | "anything"): void {
    if (this.#reading.at(-1) !== reads) this.#reading.push(reads);
  }

  /** Called when no responses are pending. */
  onResponsesComplete(): void {
    if (this.#reading.length === 0) return;
    if (!this.#versions.isIdle) {
      const writers = [...new Set(this.#reading)].flatMap((reads) =>
        this.#versions.writersOf(this.#database, reads),
      );
      this.#writers = [...this.#writers.filter(({ isDone }) => !isDone), ...writers];
    }
    this.#reading.length = 0;
  }

  /** Whether data that the session has read may not be visible on the primary yet. */
  get arePending(): boolean {
    return this.#writers.length > 0 && this.#writers.some(({ isDone }) => !isDone);
  }

  /** Calls `callback` once it is visible, or on timeout. */
  whenVisible(callback: () => void): void {
    if (!this.arePending) {
      callback();
      return;
    }
    const finish = () => {
      clearTimeout(timer);
      unsubscribe();
      this.#writers = [];
      // Deferred, because the writer has yet to update the table versions.
      scheduleImmediate(callback);
    };
    const timer = setTimeout(finish, WAIT_MS);
    const unsubscribe = this.#versions.onCommitEnd(() => {
      if (!this.arePending) finish();
    });
  }
}
