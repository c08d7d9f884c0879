/** Escalating shutdown modes and failed reloads. */
import { describe, expect, test } from "bun:test";
import { ServerControl } from "../../../../cmd/server/process/control.ts";
import type { Log, StopMode } from "../../../../core/base/ports.ts";

function fixture() {
  const output: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (severity, message, fields) =>
      void output.push(`${severity} ${message}${fields?.detail ? ` (${fields.detail})` : ""}`),
    as: () => log,
  };
  const did: string[] = [];
  let empty: () => void = () => undefined;
  const emptied = new Promise<void>((resolve) => {
    empty = resolve;
  });
  const control = new ServerControl({
    log,
    refuseClients: async () => void did.push("closed"),
    untilEmpty: () => {
      did.push("waits");
      return emptied;
    },
    terminateClients: () => void did.push("ended"),
    reload: async () => {
      throw new Error("no such file");
    },
    rotateLog: () => false,
  });
  let stopped = false;
  void control.stopped.then(() => {
    stopped = true;
  });
  const settle = async () => {
    for (let turns = 0; turns < 10; turns++) await Promise.resolve();
    return stopped;
  };
  return { control, did, output, empty, settle };
}

describe("a stop", () => {
  const cases: [string, StopMode[], string[], boolean][] = [
    ["smart waits", ["smart"], ["closed", "waits"], false],
    ["smart asked again changes nothing", ["smart", "smart"], ["closed", "waits"], false],
    ["fast ends the clients and waits for them", ["fast"], ["closed", "ended", "waits"], false],
    ["immediate waits for nobody", ["immediate"], ["closed", "ended"], true],
    ["smart becomes fast", ["smart", "fast"], ["closed", "waits", "ended", "waits"], false],
    [
      "fast asked again is immediate",
      ["fast", "fast"],
      ["closed", "ended", "waits", "ended"],
      true,
    ],
    ["fast never becomes smart", ["fast", "smart"], ["closed", "ended", "waits"], false],
    ["smart becomes immediate", ["smart", "immediate"], ["closed", "waits", "ended"], true],
  ];
  test.each(cases)("%s", async (_, modes, deeds, over) => {
    const { control, did, empty, settle } = fixture();
    expect(control.stopping).toBe(false);
    for (const mode of modes) {
      control.stop(mode);
      await settle();
    }
    expect(control.stopping).toBe(true);
    expect(did).toEqual(deeds);
    expect(await settle()).toBe(over);
    empty();
    expect(await settle()).toBe(true);
  });

  test("logs its signal and each escalation", () => {
    const { control, output } = fixture();
    control.stop("smart");
    control.stop("smart");
    control.stop("fast");
    expect(output).toEqual([
      "LOG exit handler called (signal: 15)",
      "LOG shutting down by signal 15",
      "LOG terminating all child processes",
      "LOG exit handler called (signal: 2)",
      "LOG shutting down by signal 2",
    ]);
  });

  test("fails when the sockets cannot be closed", async () => {
    const { control } = fixture();
    const broken = new ServerControl({
      log: { enabled: () => false, write: () => undefined, as: () => broken as never },
      refuseClients: () => Promise.reject(new Error("stuck")),
      untilEmpty: () => Promise.resolve(),
      terminateClients: () => undefined,
      reload: async () => {},
      rotateLog: () => true,
    });
    broken.stop("fast");
    await expect(broken.stopped).rejects.toThrow("stuck");
    expect(control.rotateLog()).toBe(false);
  });
});

test("a failed reload logs a warning and is reported to the requester", async () => {
  const { control, output } = fixture();
  expect((await control.reload())?.message).toBe("no such file");
  expect(output).toEqual(["WARNING reload failed (no such file)"]);
});
