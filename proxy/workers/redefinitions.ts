/**
 * Notifies other workers of DDL. Isolated changes are sent immediately; frequent ones, such as
 * dropping temporary tables, are batched to save CPU.
 */

/** Names of databases; undefined stands for all. */
export type Redefined = readonly (string | undefined)[];

const PERIOD_MS = 20;
/** Limit per period. A pipelined statement needs two: at completion and at commit. */
const MESSAGES_MAX = 4;

export class Redefinitions {
  readonly #tell: (databases: Redefined) => void;
  readonly #untold = new Set<string | undefined>();
  /** Messages sent in the current period; 0 if none is active. */
  #messages = 0;

  constructor(tell: (databases: Redefined) => void) {
    this.#tell = tell;
  }

  note(database: string | undefined): void {
    this.#untold.add(database);
    if (this.#messages < MESSAGES_MAX) this.#tellUntold();
  }

  #tellUntold(): void {
    if (this.#messages++ === 0) setTimeout(() => this.#endPeriod(), PERIOD_MS);
    this.#tell([...this.#untold]);
    this.#untold.clear();
  }

  #endPeriod(): void {
    this.#messages = 0;
    if (this.#untold.size > 0) this.#tellUntold();
  }
}
