/**
 * Calls the handler of a connection in the same way for all runtimes: chunks in order, none while reading
 * is paused, `onClose` once at the end, and no exceptions in the runtime's code.
 */
import type { ConnHandler } from "./conn.ts";
import { copyOfChunk } from "./garbage.ts";
import { scheduleImmediate } from "./immediate.ts";

/**
 * How long a peer may take to read the last data and to close the connection too. It is longer than a round
 * trip, and short because there is no other time limit any more.
 */
export const lingerMs = 2_000;

/** The handler before the connection has an owner. Data are kept for the owner. */
const nobody: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };

/** The connection whose data are delivered. */
export interface DeliveryOwner {
  /** A handler has thrown. The connection must be closed, since messages may be lost. */
  onThrown(error: Error): void;
  /** The handler has received all kept chunks. */
  onDelivered?(): void;
}

export class Delivery {
  #handler: ConnHandler = nobody;
  /** Chunks for later; undefined while they go directly to the handler, as usual. */
  #held: Uint8Array[] | undefined = [];
  #paused = false;
  #settling = false;
  /** Only `onClose` may follow. */
  #muted = false;
  /** The connection has ended, but there may be chunks for the handler. */
  #over = false;
  #told = false;
  readonly #owner: DeliveryOwner;

  constructor(owner: DeliveryOwner) {
    this.#owner = owner;
  }

  get handler(): ConnHandler {
    return this.#handler;
  }

  set handler(handler: ConnHandler) {
    const first = this.#handler === nobody;
    this.#handler = handler;
    if (first) this.#release();
  }

  get paused(): boolean {
    return this.#paused;
  }

  /** Whether there are chunks that the handler has not received. */
  get holdsData(): boolean {
    return this.#held !== undefined && this.#held.length > 0;
  }

  /** `chunk` is copied if it is needed after this call. */
  data(chunk: Uint8Array): void {
    if (this.#held !== undefined) {
      this.#held.push(copyOfChunk(chunk));
      return;
    }
    if (this.#muted) return;
    try {
      this.#handler.onData(chunk);
    } catch (error) {
      this.#owner.onThrown(asError(error));
    }
  }

  leaving(): void {
    if (this.#muted) return;
    try {
      this.#handler.onLeaving?.();
    } catch (error) {
      this.#owner.onThrown(asError(error));
    }
  }

  drained(): void {
    if (this.#muted) return;
    try {
      this.#handler.onDrain();
    } catch (error) {
      this.#owner.onThrown(asError(error));
    }
  }

  pause(): void {
    this.#paused = true;
    this.#held ??= [];
  }

  /** Data that were read during the pause are delivered first, in a microtask. */
  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#release();
  }

  /** Holds chunks back while TLS is set up, independently of `pause`. */
  settle(): void {
    this.#settling = true;
    this.#held ??= [];
  }

  /**
   * Ends `settle` in a later turn of the event loop. The first encrypted data may come together with the
   * end of the handshake, and the caller must be able to set its handler first.
   */
  settled(): void {
    scheduleImmediate(() => {
      this.#settling = false;
      this.#release();
    });
  }

  /** From now on nothing but `onClose` reaches the handler. */
  mute(): void {
    this.#muted = true;
    this.#held = undefined;
    if (this.#over) queueMicrotask(() => this.#tell(undefined));
  }

  /**
   * The connection has ended. After a normal end the kept chunks are delivered first, and not after an
   * error.
   */
  close(error?: Error): void {
    if (this.#over) return;
    this.#over = true;
    const waits = error === undefined && this.#held !== undefined && this.#held.length > 0;
    if (!waits) this.#tell(error);
  }

  /** The same, but `onClose` is called in a microtask, since the caller may be the handler. */
  closeSoon(error?: Error): void {
    this.#over = true;
    this.#muted = true;
    this.#held = undefined;
    queueMicrotask(() => this.#tell(error));
  }

  #release(): void {
    if (this.#held === undefined) return;
    if (this.#held.length > 0 || this.#over) {
      queueMicrotask(() => this.#deliverHeld());
    } else if (this.#mayFlow()) {
      this.#held = undefined;
    }
  }

  #mayFlow(): boolean {
    return !this.#paused && !this.#settling && this.#handler !== nobody;
  }

  #deliverHeld(): void {
    const held = this.#held;
    if (held === undefined || !this.#mayFlow()) return;
    this.#held = undefined;
    for (const [index, chunk] of held.entries()) {
      this.data(chunk);
      if (this.#muted) return;
      if (!this.#mayFlow()) {
        this.#held = held.slice(index + 1);
        return;
      }
    }
    if (this.#over) this.#tell(undefined);
    else this.#owner.onDelivered?.();
  }

  #tell(error: Error | undefined): void {
    if (this.#told) return;
    this.#told = true;
    this.#muted = true;
    this.#held = undefined;
    try {
      this.#handler.onClose(error);
    } catch {
      // The connection is already closed.
    }
  }
}

export function asError(thrown: unknown): Error {
  return thrown instanceof Error ? thrown : new Error(String(thrown));
}
