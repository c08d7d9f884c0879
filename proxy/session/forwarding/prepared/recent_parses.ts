/**
 * Caches a client's recent unnamed statements that are stateless. Drivers repeat the same Parse before each Bind, and
 * comparing bytes avoids decoding it.
 */
import { hasAt } from "../../../../core/wire/compare.ts";
import { keyOfBytes } from "../../../protocol/request_keys.ts";
import type { Prepared } from "../../statements/statements.ts";

const COUNT_MAX = 16;
/** Each client has its own copies. Longer messages are found in the shared `FastPathCache`. */
const SIZE_MAX = 4096;

export class RecentParses {
  /** Created lazily. */
  #statements: Prepared[] | undefined;
  /** Message hashes, compared first so that a lookup loads only the matching statement. */
  #keys: number[] | undefined;
  /** The statement that is replaced next when the list is full. */
  #oldest = 0;

  find(bytes: Uint8Array, from: number, to: number): Prepared | undefined {
    if (this.#keys === undefined || to - from > SIZE_MAX) return undefined;
    const at = this.#keys.indexOf(keyOfBytes(bytes, from, to));
    const statement = at < 0 ? undefined : this.#statements?.[at];
    const isEqual =
      statement?.message.length === to - from && hasAt(bytes, from, statement.message);
    return isEqual ? statement : undefined;
  }

  /** The statement replaces one with the same key, which nearly always has the same message. */
  add(statement: Prepared): void {
    const { message } = statement;
    if (message.length > SIZE_MAX) return;
    const key = keyOfBytes(message, 0, message.length);
    if (this.#statements === undefined || this.#keys === undefined) {
      this.#statements = [statement];
      this.#keys = [key];
      return;
    }
    let at = this.#keys.indexOf(key);
    if (at < 0) at = this.#keys.length < COUNT_MAX ? this.#keys.length : this.#oldest++ % COUNT_MAX;
    this.#statements[at] = statement;
    this.#keys[at] = key;
  }

  clear(): void {
    this.#statements = this.#keys = undefined;
  }
}
