/**
 * Gives connection handlers the same guarantees on every runtime: chunks arrive in order and never
 * while paused, `onClose` is called once and last, and exceptions do not reach the runtime.
 */
import { Coalescer } from "./coalescer.ts";
import type { ConnHandler } from "./conn.ts";
import { copyOfChunk } from "./garbage.ts";
import { scheduleImmediate } from "./immediate.ts";

/**
 * Time for the peer to read the final data and close. Longer than a round trip, but short because
 * no other timeout applies by then.
 */
export const lingerMs = 2_000;

/** Placeholder until a handler is set. Data is queued meanwhile. */
const noHandler: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };

/** The connection that owns a `Delivery`. */
export interface DeliveryOwner {
  /** A handler has thrown. The connection must be closed, since messages may be lost. */
  onHandlerError(error: Error): void;
  /** All queued chunks have been delivered. */
  onDelivered?(): void;
}

export class Delivery {
  #handler: ConnHandler = noHandler;
  /** Undefined in the normal case, when chunks go straight to the handler. */
  #queued: Uint8Array[] | undefined = [];
  #paused = false;
  #inHandshake = false;
  /** Only `onClose` may follow. */
  #muted = false;
  /** Queued chunks may remain after the close. */
  #isClosed = false;
  #closeReported = false;
  #coalescer: Coalescer | undefined;
  readonly #owner: DeliveryOwner;

  constructor(owner: DeliveryOwner) {
    this.#owner = owner;
  }

  get handler(): ConnHandler {
    return this.#handler;
  }

  set handler(handler: ConnHandler) {
    const first = this.#handler === noHandler;
    this.#handler = handler;
    if (first) this.#release();
  }

  get paused(): boolean {
    return this.#paused;
  }

  get hasQueuedData(): boolean {
    return this.#queued !== undefined && this.#queued.length > 0;
  }

  coalesce(expectsMore: (chunk: Uint8Array) => boolean): void {
    this.#coalescer = new Coalescer(expectsMore, (chunk) => this.#deliver(chunk));
  }

  /** `chunk` is copied if it is needed after this call. */
  data(chunk: Uint8Array): void {
    if (this.#coalescer === undefined) this.#deliver(chunk);
    else this.#coalescer.add(chunk);
  }

  #deliver(chunk: Uint8Array): void {
    if (this.#queued !== undefined) {
      this.#queued.push(copyOfChunk(chunk));
      return;
    }
    if (this.#muted) return;
    try {
      this.#handler.onData(chunk);
    } catch (error) {
      this.#owner.onHandlerError(asError(error));
    }
  }

  hangup(): void {
    if (this.#muted) return;
    try {
      this.#handler.onHangup?.();
    } catch (error) {
      this.#owner.onHandlerError(asError(error));
    }
  }

  drained(): void {
    if (this.#muted) return;
    try {
      this.#handler.onDrain();
    } catch (error) {
      this.#owner.onHandlerError(asError(error));
    }
  }

  pause(): void {
    this.#paused = true;
    this.#queued ??= [];
  }

  /** Data read while paused is delivered first, in a microtask. */
  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#release();
  }

  /** Queues chunks during the TLS handshake, independently of `pause`. */
  beginHandshake(): void {
    this.#inHandshake = true;
    this.#queued ??= [];
  }

  /**
   * Resumes delivery on a later loop iteration. Application data may arrive with the end of the
   * handshake, and the caller must be able to set its handler first.
   */
  endHandshake(): void {
    scheduleImmediate(() => {
      this.#inHandshake = false;
      this.#release();
    });
  }

  /** From now on nothing but `onClose` reaches the handler. */
  mute(): void {
    this.#muted = true;
    this.#queued = undefined;
    if (this.#isClosed) queueMicrotask(() => this.#reportClose(undefined));
  }

  /** On a clean close, delivers queued chunks first. On error, drops them. */
  close(error?: Error): void {
    this.#coalescer?.flush();
    if (this.#isClosed) return;
    this.#isClosed = true;
    const waits = error === undefined && this.#queued !== undefined && this.#queued.length > 0;
    if (!waits) this.#reportClose(error);
  }

  /**
   * Drops queued chunks and calls `onClose` in a microtask, since the caller may be the handler.
   */
  closeSoon(error?: Error): void {
    this.#isClosed = true;
    this.#muted = true;
    this.#queued = undefined;
    queueMicrotask(() => this.#reportClose(error));
  }

  #release(): void {
    if (this.#queued === undefined) return;
    if (this.#queued.length > 0 || this.#isClosed) {
      queueMicrotask(() => this.#deliverQueued());
    } else if (this.#canDeliver()) {
      this.#queued = undefined;
    }
  }

  #canDeliver(): boolean {
    return !this.#paused && !this.#inHandshake && this.#handler !== noHandler;
  }

  #deliverQueued(): void {
    const queued = this.#queued;
    if (queued === undefined || !this.#canDeliver()) return;
    this.#queued = undefined;
    for (const [index, chunk] of queued.entries()) {
      this.#deliver(chunk);
      if (this.#muted) return;
      if (!this.#canDeliver()) {
        this.#queued = queued.slice(index + 1);
        return;
      }
    }
    if (this.#isClosed) this.#reportClose(undefined);
    else this.#owner.onDelivered?.();
  }

  #reportClose(error: Error | undefined): void {
    if (this.#closeReported) return;
    this.#closeReported = true;
    this.#muted = true;
    this.#queued = undefined;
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
