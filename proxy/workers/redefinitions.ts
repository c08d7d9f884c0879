/**
 * Tells the other workers in which databases definitions have changed. A single change is told at once.
 * Frequent ones, such as DROP TABLE of temporary tables, are told together, so that they do not keep all
 * processes busy.
 */

/** Names of databases; undefined stands for all. */
export type Redefined = readonly (string | undefined)[];

const PERIOD_MS = 20;
/** The number of messages in one period. A statement in a pipeline needs two: for its end and its commit. */
const MESSAGES_MAX = 4;

export class Redefinitions {
  readonly #tell: (databases: Redefined) => void;
  readonly #untold = new Set<string | undefined>();
  /** The number of messages in the present period; 0 when none has begun. */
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
