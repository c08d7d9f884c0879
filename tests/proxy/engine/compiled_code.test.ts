import { expect, test } from "bun:test";
import { join } from "node:path";
import { eventually } from "../../cluster/harness/machine.ts";

/** Bun takes a process for idle after one second in place of thirty. */
const env = {
  ...process.env,
  BUN_IDLE_GC_SECONDS: "1,1,1,1,1,1",
  BUN_GC_TIMER_INTERVAL: "100",
  BUN_JSC_optimizedCodeAgingQuietSeconds: "1",
  BUN_JSC_useConcurrentJIT: "0",
  BUN_JSC_maximumInliningDepth: "1",
};

function start(...args: string[]) {
  const script = join(import.meta.dirname, "compiled_code_child.ts");
  const child = Bun.spawn([process.execPath, script, ...args], { env, stdin: "pipe" });
  const responses = child.stdout.getReader();
  return {
    async hasCode(): Promise<boolean> {
      child.stdin.write("\n");
      await child.stdin.flush();
      return JSON.parse(new TextDecoder().decode((await responses.read()).value));
    },
    [Symbol.dispose]: () => child.kill(),
  };
}

test("JIT code is retained beyond the idle time that normally discards it", async () => {
  using keeping = start("keep");
  expect(await keeping.hasCode()).toBe(true);
  using other = start();
  await eventually(other.hasCode, (hasCode) => !hasCode, { what: "Bun to discard the code" });
  expect(await keeping.hasCode()).toBe(true);
}, 30_000);
