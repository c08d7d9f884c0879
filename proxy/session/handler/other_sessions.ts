/**
 * Detects whether other sessions received responses while a statement ran. Only then can a commit
 * have occurred between its execution on the main node and on the others.
 */

/** The number of chunks that all sessions have received from nodes. */
export type ChunkCount = { value: number };

export class OtherSessions {
  readonly #all: ChunkCount;
  /** The count if only this session had received chunks since `onStatementStart`. */
  #alone = 0;

  constructor(all: ChunkCount) {
    this.#all = all;
  }

  statementBegins(): void {
    this.#alone = this.#all.value;
  }

  noteOwnChunk(): void {
    this.#all.value++;
    this.#alone++;
  }

  get wereAnswered(): boolean {
    return this.#all.value !== this.#alone;
  }
}
