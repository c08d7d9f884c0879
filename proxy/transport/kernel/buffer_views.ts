/** Caches typed array views of contiguous receive buffers, since creating a view is slower. */

/** Cached views per buffer, for different lengths. */
const VIEWS = 16;

export class BufferViews {
  readonly #memory: ArrayBuffer;
  readonly #stride: number;
  readonly #views: (Uint8Array | undefined)[];

  /** `stride` is the byte distance between the starts of consecutive buffers. */
  constructor(memory: ArrayBuffer, buffers: number, stride: number) {
    this.#memory = memory;
    this.#stride = stride;
    this.#views = new Array(buffers * VIEWS).fill(undefined);
  }

  /** The first `length` bytes of a buffer. */
  of(buffer: number, length: number): Uint8Array {
    const at = buffer * VIEWS + (length & (VIEWS - 1));
    const cached = this.#views[at];
    if (cached?.length === length) return cached;
    const view = new Uint8Array(this.#memory, buffer * this.#stride, length);
    this.#views[at] = view;
    return view;
  }
}
