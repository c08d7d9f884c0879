/**
 * Writes to standard error without waiting for its reader, as a reader that hangs would stop all sessions. The
 * descriptor cannot be made non-blocking for that: each child process that inherits it makes it blocking again.
 */
import { fstatSync, writeSync } from "node:fs";

/** So many bytes may wait for a slow reader; further messages are lost. */
export const QUEUE_MAX = 16 * 1024 * 1024;
/** How long pgpool waits at its end for a slow reader, in milliseconds. */
export const READER_EXIT_MS = 2000;
/** A pipe that has room takes so many bytes without waiting (pipe(7)). */
const PIPE_BUF = 4096;
const RETRY_MS = 10;
const STDERR = 2;

/** Returns a function that tells whether standard error takes data now; undefined when it always does, or nothing can tell. */
export async function roomOnStandardError(): Promise<(() => boolean) | undefined> {
  try {
    if (fstatSync(STDERR).isFile()) return undefined;
    const { takesDataNow } = await import("../../../proxy/transport/kernel/waiting.ts");
    takesDataNow(STDERR); // it throws where libc cannot be called
    return () => takesDataNow(STDERR);
  } catch {
    return undefined;
  }
}

export class StandardError {
  readonly #hasRoom: (() => boolean) | undefined;
  #queue: Uint8Array[] = [];
  #queuedBytes = 0;
  #retry: ReturnType<typeof setTimeout> | undefined;

  constructor(hasRoom: (() => boolean) | undefined) {
    this.#hasRoom = hasRoom;
  }

  /** Writes synchronously while there is room, so that no message before an exit is lost. Returns how many bytes it has taken. */
  put(bytes: Uint8Array): number {
    if (this.#queuedBytes > 0) this.#writeQueued();
    const written = this.#queuedBytes === 0 ? this.#write(bytes) : 0;
    if (written > 0) return written;
    if (this.#queuedBytes > QUEUE_MAX) throw new Error("nobody reads them");
    this.#queue.push(bytes);
    this.#queuedBytes += bytes.length;
    this.#retryLater();
    return bytes.length;
  }

  /** Returns 0 when there is no room. */
  #write(bytes: Uint8Array): number {
    if (this.#hasRoom?.() === false) return 0;
    try {
      return writeSync(STDERR, this.#hasRoom ? bytes.subarray(0, PIPE_BUF) : bytes);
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

  /** Resolves when the reader has taken all messages, or has taken too long. */
  async drain(): Promise<void> {
    const until = performance.now() + READER_EXIT_MS;
    while (this.#queuedBytes > 0 && performance.now() < until)
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}
