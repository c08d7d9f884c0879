/**
 * Tells whether nodes have answered other sessions while a statement ran. Only then can a commit have come between the main
 * node's run of that statement and that of the other nodes.
 */

/** The number of chunks that all sessions have received from nodes. */
export type ChunkCount = { value: number };

export class OtherSessions {
  readonly #all: ChunkCount;
  /** What the count would be if only this session had received chunks since `statementBegins`. */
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
