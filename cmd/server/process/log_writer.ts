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
  isTorn = false;
  /** Whether it is logging its warning, which concerns no other destination. */
  isWarning = false;
  /** Since the last successful write. */
  #lost = 0;
  /** Undefined if the last write succeeded. */
  #why: string | undefined;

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
    const lost = this.#lost;
    if (lost > 0 && log !== undefined) {
      this.#lost = 0;
      this.isWarning = true;
      log.write("WARNING", `messages missing in ${this.#name} before this line: ${lost}`, {
        detail: `they could not be written: ${this.#why}`,
      });
      this.isWarning = false;
      if (this.#lost > 0) {
        this.#lost = lost + 1;
        return undefined;
      }
    }
    const wasFailing = this.#why !== undefined;
    this.#why = this.#putAll(lines);
    if (this.#why === undefined) return undefined;
    this.#lost += 1;
    return wasFailing ? undefined : this.#why;
  }

  /** Returns the reason when it fails. */
  #putAll(lines: string): string | undefined {
    let rest: Uint8Array = Buffer.from(this.isTorn ? `\n${lines}` : lines);
    try {
      while (rest.length > 0) {
        const written = this.#put(rest);
        this.isTorn = rest[written - 1] !== NEWLINE;
        rest = rest.subarray(written);
      }
      return undefined;
    } catch (error) {
      return error instanceof Error ? error.message : String(error); // a log must not stop the service
    }
  }
}

const NEWLINE = 0x0a;
