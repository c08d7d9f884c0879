/**
 * Notifies other workers of DDL. Isolated changes are sent immediately; frequent ones, such as
 * dropping temporary tables, are batched to save CPU.
 */

/** Names of databases; undefined stands for all. */
export type DdlDatabases = readonly (string | undefined)[];

const PERIOD_MS = 20;
/** Limit per period. A pipelined statement needs two: at completion and at commit. */
const MESSAGES_MAX = 4;

export class DdlNotifier {
  readonly #send: (databases: DdlDatabases) => void;
  readonly #pending = new Set<string | undefined>();
  /** Messages sent in the current period; 0 if none is active. */
  #messages = 0;

  constructor(send: (databases: DdlDatabases) => void) {
    this.#send = send;
  }

  record(database: string | undefined): void {
    this.#pending.add(database);
    if (this.#messages < MESSAGES_MAX) this.#flush();
  }

  #flush(): void {
    if (this.#messages++ === 0) setTimeout(() => this.#endPeriod(), PERIOD_MS);
    this.#send([...this.#pending]);
    this.#pending.clear();
  }

  #endPeriod(): void {
    this.#messages = 0;
    if (this.#pending.size > 0) this.#flush();
  }
}
