/**
 * Keeps Bun from discarding the code that its compiler has made. Bun does that when a process has allocated less than a
 * megabyte in half a minute, which it takes for being idle. pgpool allocates so little even under load. After each
 * quiet time it would be slow again for its next thousands of log-ins and transactions.
 */
import { Buffer } from "node:buffer";
import { collectGarbage } from "../transport/garbage.ts";

const PERIOD_SECONDS = 20;
const ALLOCATED_BYTES = 1.5 * 2 ** 20;

export class CompiledCode {
  #seconds = 0;

  /** Called once a second. */
  tick(): void {
    if (++this.#seconds % PERIOD_SECONDS !== 0) return;
    // The pages are never touched. Bun learns of the allocation in a collection.
    Buffer.allocUnsafeSlow(ALLOCATED_BYTES);
    collectGarbage();
  }
}
