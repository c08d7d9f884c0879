/**
 * Remembers the last unnamed statements of a client. Drivers repeat the same Parse before each Bind. Its
 * bytes are compared, so that no text must be decoded.
 */
import { hasAt } from "../../../core/wire/compare.ts";
import type { Prepared } from "../statements/statements.ts";

const COUNT_MAX = 16;
/** The longest message that is compared, in bytes. */
export const RECENT_SIZE_MAX = 1024;

export class RecentParses {
  /** Is created with the first statement. */
  #statements: Prepared[] | undefined;
  /** The statement that is replaced next when the list is full. */
  #oldest = 0;

  find(bytes: Uint8Array, from: number, to: number): Prepared | undefined {
    const at = this.#indexOf(bytes, from, to);
    return at < 0 ? undefined : this.#statements?.[at];
  }

  add(statement: Prepared): void {
    const { message } = statement;
    if (message.length > RECENT_SIZE_MAX) return;
    const statements = this.#statements;
    const at = this.#indexOf(message, 0, message.length);
    if (statements === undefined) this.#statements = [statement];
    else if (at >= 0) statements[at] = statement;
    else if (statements.length < COUNT_MAX) statements.push(statement);
    else statements[this.#oldest++ % COUNT_MAX] = statement;
  }

  clear(): void {
    this.#statements = undefined;
  }

  #indexOf(bytes: Uint8Array, from: number, to: number): number {
    const statements = this.#statements;
    if (statements === undefined) return -1;
    for (let at = 0; at < statements.length; at++) {
      const { message } = statements[at] as Prepared;
      if (message.length === to - from && hasAt(bytes, from, message)) return at;
    }
    return -1;
  }
}
