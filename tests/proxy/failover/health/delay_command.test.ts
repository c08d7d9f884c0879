import { describe, expect, test } from "bun:test";
import type { Log } from "../../../../core/base/ports.ts";
import { nodeId } from "../../../../core/base/state.ts";
import { loadConfig } from "../../../../core/config/load.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { delaysByCommand } from "../../../../proxy/failover/health/delay_command.ts";

function configOf(command: string, nodes = 3): Config {
  const lines = [`replication_delay_source_cmd = '${command.replaceAll("'", "\\'")}'`];
  lines.push(`replication_delay_source_timeout = ${command.startsWith("sleep") ? 1 : 60}`);
  for (let id = 0; id < nodes; id++) {
    lines.push(`backend_hostname${id} = 'h${id}'`, `backend_port${id} = ${5432 + id}`);
  }
  const source = { file: "/c", readFile: () => lines.join("\n"), osHostname: "localhost" };
  return loadConfig(source).config;
}

async function measure(config: Config, primary: number | "none" = 0) {
  const output: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (severity, message, { detail } = {}) => {
      output.push(`${severity}: ${message}`);
      if (detail !== undefined) output.push(detail);
    },
    as: () => log,
  };
  const node = primary === "none" ? undefined : nodeId(primary);
  const delays = await delaysByCommand(config, node, log, new AbortController().signal);
  // At debug1, which is where people's scripts look for it.
  if (delays !== undefined) {
    const [words, line] = output.splice(0, 2);
    expect(words).toBe("DEBUG1: executing replication delay command");
    expect(line).toStartWith(config.replication_delay_source_cmd);
  }
  return { delays: delays && [...delays], output };
}

describe("replication_delay_source_cmd", () => {
  test("is given the standbys and prints a delay for each", async () => {
    // It has been given "h0:5432" and "h2:5434", each of seven characters.
    const lengths = "f() { expr length $1; expr length $2; }; f";
    const { delays, output } = await measure(configOf(lengths), 1);
    expect(delays).toEqual([
      [nodeId(0), 7000],
      [nodeId(2), 7000],
    ]);
    expect(output).toEqual([]);
  });

  test.each([
    ["exit 3 #", "failed with exit code 3"],
    ["echo no such host >&2; exit 1 #", "failed with exit code 1", "no such host"],
    ["kill -TERM $$ #", "terminated by signal SIGTERM"],
    ["sleep 30 #", "timed out after 1 seconds"],
    ["/nonexistent/program", "failed with exit code 127", expect.stringContaining("not found")],
  ])("%s: %s, and the delays stay as they were", async (command, how, ...words) => {
    const { delays, output } = await measure(configOf(command));
    expect(delays).toEqual([]);
    expect(output).toEqual([`ERROR: replication delay command ${how}: ${command}`, ...words]);
  });

  test("excess output is discarded", async () => {
    const { delays } = await measure(configOf("echo 1 2; head -c 1000000 /dev/zero #"));
    expect(delays?.[0]).toEqual([nodeId(1), 1000]);
  });

  test("is not run without a primary, a standby, or a command", async () => {
    expect((await measure(configOf("exit 1 #"), "none")).delays).toBeUndefined();
    expect((await measure(configOf("exit 1 #", 1))).delays).toBeUndefined();
    expect((await measure(configOf(""))).delays).toBeUndefined();
  });
});
