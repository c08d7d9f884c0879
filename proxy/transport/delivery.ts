/**
 * Gives connection handlers the same guarantees on every runtime: chunks arrive in order and never
 * while paused, `onClose` is called once and last, and exceptions do not reach the runtime.
 */
import type { ConnHandler } from "./conn.ts";
import { copyOfChunk } from "./garbage.ts";
import { scheduleImmediate } from "./immediate.ts";

/**
 * Time for the peer to read the final data and close. Longer than a round trip, but short because
 * no other timeout applies by then.
 */
export const lingerMs = 2_000;

/** Placeholder until a handler is set. Data is queued meanwhile. */
const nobody: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };

/** The connection that owns a `Delivery`. */
export interface DeliveryOwner {
  /** A handler has thrown. The connection must be closed, since messages may be lost. */
  onThrown(error: Error): void;
  /** All queued chunks have been delivered. */
  onDelivered?(): void;
}

export class Delivery {
  #handler: ConnHandler = nobody;
  /** Undefined in the normal case, when chunks go straight to the handler. */
  #held: Uint8Array[] | undefined = [];
  #paused = false;
  #settling = false;
  /** Only `onClose` may follow. */
  #muted = false;
  /** Queued chunks may remain after the close. */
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

  /** Data read while paused is delivered first, in a microtask. */
  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#release();
  }

  /** Queues chunks during the TLS handshake, independently of `pause`. */
  settle(): void {
    this.#settling = true;
    this.#held ??= [];
  }

  /**
   * Resumes delivery on a later loop iteration. Application data may arrive with the end of the
   * handshake, and the caller must be able to set its handler first.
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

  /** On a clean close, delivers queued chunks first. On error, drops them. */
  close(error?: Error): void {
    if (this.#over) return;
    this.#over = true;
    const waits = error === undefined && this.#held !== undefined && this.#held.length > 0;
    if (!waits) this.#tell(error);
  }

  /**
   * Drops queued chunks and calls `onClose` in a microtask, since the caller may be the handler.
   */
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
