/**
 * Writes to stderr without blocking, since a hung reader would block all sessions. O_NONBLOCK does
 * not work: every child process that inherits the descriptor clears it.
 */

import { fstatSync, writeSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import type { Config } from "../../../core/config/schema.ts";

/** Bytes queued for a slow reader. Further messages are dropped. */
export const QUEUE_MAX = 16 * 1024 * 1024;
/** How long to wait for a slow reader at exit. */
export const FLUSH_TIMEOUT_MS = 2000;
/** A writable pipe accepts this many bytes without blocking (pipe(7)). */
const PIPE_BUF = 4096;
const RETRY_MS = 10;
const STDOUT = 1;
const STDERR = 2;

/** Standard output can take the place of standard error. */
export const descriptorOf = ({ log_stream }: Pick<Config, "log_stream">): number =>
  log_stream === "stdout" ? STDOUT : STDERR;

/** Returns a function that polls stderr. Undefined if it is always writable or cannot be polled. */
export async function stderrWritableCheck(fd: number): Promise<(() => boolean) | undefined> {
  try {
    if (fstatSync(fd).isFile()) return undefined;
    const { isWritable } = await import("../../../proxy/transport/kernel/blocking_io.ts");
    isWritable(fd); // throws if libc is unavailable
    return () => isWritable(fd);
  } catch {
    return undefined;
  }
}

export class StandardError {
  readonly #isWritable: (() => boolean) | undefined;
  readonly #fd: number;
  #queue: Uint8Array[] = [];
  #queuedBytes = 0;
  #retry: ReturnType<typeof setTimeout> | undefined;

  constructor(fd: number, isWritable: (() => boolean) | undefined) {
    this.#fd = fd;
    this.#isWritable = isWritable;
  }

  /**
   * Writes synchronously if possible, so that messages just before exit are not lost. Returns the
   * number of bytes accepted.
   */
  put(bytes: Uint8Array): number {
    if (this.#queuedBytes > 0) this.#writeQueued();
    const written = this.#queuedBytes === 0 ? this.#write(bytes) : 0;
    if (written > 0) return written;
    if (this.#queuedBytes > QUEUE_MAX) throw new Error("the log reader is not keeping up");
    this.#queue.push(bytes);
    this.#queuedBytes += bytes.length;
    this.#retryLater();
    return bytes.length;
  }

  /** Returns 0 if the write would block. */
  #write(bytes: Uint8Array): number {
    if (this.#isWritable?.() === false) return 0;
    try {
      return writeSync(this.#fd, this.#isWritable ? bytes.subarray(0, PIPE_BUF) : bytes);
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === "EAGAIN") return 0;
      throw error;
    }
  }

  #writeQueued(): void {
    const queue = this.#queue;
    try {
      for (let first = queue[0]; first !== undefined; first = queue[0]) {
        const written = this.#write(first);
        if (written === 0) return;
        this.#queuedBytes -= written;
        if (written < first.length) queue[0] = first.subarray(written);
        else queue.shift();
      }
    } catch {
      // The reader is gone, which the next `put` reports.
      this.#queue = [];
      this.#queuedBytes = 0;
    }
  }

  #retryLater(): void {
    this.#retry ??= setTimeout(() => {
      this.#retry = undefined;
      this.#writeQueued();
      if (this.#queuedBytes > 0) this.#retryLater();
    }, RETRY_MS);
  }

  /** Resolves when the queue is empty, or on timeout. */
  async drain(): Promise<void> {
    const deadline = performance.now() + FLUSH_TIMEOUT_MS;
    while (this.#queuedBytes > 0 && performance.now() < deadline) await delay(RETRY_MS);
  }
}
