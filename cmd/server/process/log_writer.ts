/**
 * Writes log lines to stderr or a file. Messages that cannot be written, as on a full disk, are
 * dropped and counted. The next successful write is preceded by a warning with the count.
 */
import type { Log } from "../../../core/base/ports.ts";

/** Writes some of the bytes, at least one, and returns how many. Throws when it cannot. */
type Put = (bytes: Uint8Array) => number;

export class LogWriter {
  readonly #name: string;
  readonly #put: Put;
  /** Whether the last line has no newline yet, so that the next message must begin with one. */
  hasPartialLine = false;
  /** Whether it is logging its warning, which concerns no other destination. */
  isWarning = false;
  /** Since the last successful write. */
  #dropped = 0;
  /** Undefined if the last write succeeded. */
  #lastError: string | undefined;

  /** `name` is the name of the destination in warnings. */
  constructor(name: string, put: Put) {
    this.#name = name;
    this.#put = put;
  }

  /**
   * Writes the lines of one message. The warning about lost messages goes to `log`, which calls this
   * function again. Returns the reason when this is the first message that was lost.
   */
  write(lines: string, log: Log | undefined): string | undefined {
    const lost = this.#dropped;
    if (lost > 0 && log !== undefined) {
      this.#dropped = 0;
      this.isWarning = true;
      log.write("WARNING", `messages missing in ${this.#name} before this line: ${lost}`, {
        detail: `they could not be written: ${this.#lastError}`,
      });
      this.isWarning = false;
      if (this.#dropped > 0) {
        this.#dropped = lost + 1;
        return undefined;
      }
    }
    const wasFailing = this.#lastError !== undefined;
    this.#lastError = this.#putAll(lines);
    if (this.#lastError === undefined) return undefined;
    this.#dropped += 1;
    return wasFailing ? undefined : this.#lastError;
  }

  /** Returns the reason when it fails. */
  #putAll(lines: string): string | undefined {
    let rest: Uint8Array = Buffer.from(this.hasPartialLine ? `\n${lines}` : lines);
    try {
      while (rest.length > 0) {
        const written = this.#put(rest);
        this.hasPartialLine = rest[written - 1] !== NEWLINE;
        rest = rest.subarray(written);
      }
      return undefined;
    } catch (error) {
      return error instanceof Error ? error.message : String(error); // a log must not stop the service
    }
  }
}

const NEWLINE = 0x0a;
