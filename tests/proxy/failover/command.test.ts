import { expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import type { Log } from "../../../core/base/ports.ts";
import { runCommand } from "../../../proxy/failover/command.ts";

function isRunning(pid: string): boolean {
  try {
    return !readFileSync(`/proc/${pid}/stat`, "utf8").includes(") Z ");
  } catch {
    return false;
  }
}

test("a timeout fails a command and kills its children", async () => {
  const messages: string[] = [];
  const log = { write: (_: string, text: string) => void messages.push(text) } as unknown as Log;
  const { signal } = new AbortController();
  expect(await runCommand("true", log, signal, { timeoutMs: 60_000 })).toBe(true);
  const pidOf = () => messages.join("\n").match(/output: (\d+)/)?.[1];
  let pid: string | undefined;
  // On a busy machine the shell may not have started in time.
  for (let timeoutMs = 100; pid === undefined; timeoutMs *= 2, pid = pidOf())
    expect(await runCommand("sleep 60 & echo $!; wait", log, signal, { timeoutMs })).toBe(false);
  expect(messages).toContain("a command exceeded failover_script_timeout");
  while (isRunning(pid)) await Bun.sleep(10);
}, 30_000);
