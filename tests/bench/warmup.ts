/** Warms up a program before it is measured. */
import type { Sample } from "./table.ts";

const RUNS_MAX = 12;
/** The just-in-time compiler has made its fastest code when a function has run about so often. */
const COMPILED_AFTER = 20_000;

/**
 * Runs enough transactions for the compiler. Its work comes in waves, so where transactions are slow, `warmUp`
 * alone ends between two of them. `seconds` is the length of a run.
 */
export async function runUntilCompiled(
  run: () => Promise<Sample>,
  seconds: number,
  workers = 1,
): Promise<void> {
  for (let done = 0; done < COMPILED_AFTER * workers; ) {
    const { rate } = await run();
    if (rate === undefined) return;
    if (!(rate > 0)) throw new Error("pgbench did nothing in its turn");
    done += rate * seconds;
  }
}

/** Runs a case without counting, until two runs in a row have saved no processor time. */
export async function warmUp(run: () => Promise<Sample>): Promise<void> {
  let least = Number.POSITIVE_INFINITY;
  let without = 0;
  for (let runs = 0; runs < RUNS_MAX && without < 2; runs++) {
    const { cpuUs } = await run();
    if (cpuUs === undefined || !(cpuUs > 0)) return; // without a proxy there is nothing to warm up
    without = cpuUs > 0.98 * least ? without + 1 : 0;
    least = Math.min(least, cpuUs);
  }
}
