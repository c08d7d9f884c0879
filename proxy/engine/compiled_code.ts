/**
 * Prevents Bun from discarding JIT-compiled code. Bun treats a process that allocates under 1 MB in
 * 30 s as idle, which is true of pgpool even under load. Each warm-up would slow thousands of
 * logins and transactions.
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
    // The pages are never touched. Bun accounts for the allocation during GC.
    Buffer.allocUnsafeSlow(ALLOCATED_BYTES);
    collectGarbage();
  }
}
