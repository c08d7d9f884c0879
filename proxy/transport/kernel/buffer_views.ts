/** Gives views of received data in buffers that lie behind each other. A view is kept, as making one is slower. */

/** The number of views that are kept for each buffer, for data of different lengths. */
const VIEWS = 16;

export class BufferViews {
  readonly #memory: ArrayBuffer;
  readonly #distance: number;
  readonly #views: (Uint8Array | undefined)[];

  /** `distance` is the number of bytes from the beginning of one buffer to that of the next. */
  constructor(memory: ArrayBuffer, buffers: number, distance: number) {
    this.#memory = memory;
    this.#distance = distance;
    this.#views = new Array(buffers * VIEWS).fill(undefined);
  }

  /** The first `length` bytes of a buffer. */
  of(buffer: number, length: number): Uint8Array {
    const at = buffer * VIEWS + (length & (VIEWS - 1));
    const known = this.#views[at];
    if (known?.length === length) return known;
    const made = new Uint8Array(this.#memory, buffer * this.#distance, length);
    this.#views[at] = made;
    return made;
  }
}
