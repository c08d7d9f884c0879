/**
 * Detects whether other sessions received responses while a statement ran. Only then can a commit
 * have occurred between its execution on the main node and on the others.
 */

/** The number of chunks that all sessions have received from nodes. */
export type ChunkCount = { value: number };

export class OtherSessions {
  readonly #all: ChunkCount;
  /** The count if only this session had received chunks since `onStatementStart`. */
  #expected = 0;

  constructor(all: ChunkCount) {
    this.#all = all;
  }

  onStatementStart(): void {
    this.#expected = this.#all.value;
  }

  onChunk(): void {
    this.#all.value++;
    this.#expected++;
  }

  get hadResponses(): boolean {
    return this.#all.value !== this.#expected;
  }
}
