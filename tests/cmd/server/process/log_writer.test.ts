import { describe, expect, test } from "bun:test";
import { LogWriter } from "../../../../cmd/server/process/log_writer.ts";
import { createLog } from "../../../../core/log/log.ts";

/** A file on a disk with room for `free` bytes, and the log of a program that writes to it. */
function opened({ text = "", isTorn = false, free = 0 } = {}) {
  const disk = { text, free };
  const writer = new LogWriter("pgpool.log", (bytes) => {
    if (disk.free === 0) throw new Error("no space left on device");
    const fits = bytes.subarray(0, disk.free);
    disk.free -= fits.length;
    disk.text += Buffer.from(fits).toString();
    return fits.length;
  });
  writer.hasPartialLine = isTorn;
  const settings = {
    log_line_prefix: "- ",
    log_min_messages: "warning",
    log_error_verbosity: "default",
    log_format: "text",
  } as const;
  const output: (string | undefined)[] = [];
  const log = createLog(
    {
      settings: () => settings,
      write: (lines) => void output.push(writer.write(lines, log)),
      clock: () => 0,
    },
    { processName: "MAIN", applicationName: "main", pid: 1 },
  );
  return { disk, log, output };
}

describe("a full disk", () => {
  test("joins no lines, and the next message comes after the number of those lost", () => {
    const { disk, log } = opened({ free: 20 });
    for (const message of ["first", "second", "third", "fourth"]) log.write("LOG", message);
    expect(disk.text).toBe("- LOG:  first\n- LOG:");
    disk.free = 1000;
    log.write("LOG", "fifth");
    log.write("LOG", "sixth");
    expect(disk.text.split("\n")).toEqual([
      "- LOG:  first",
      "- LOG:",
      "- WARNING:  messages missing in pgpool.log before this line: 3",
      "- DETAIL:  they could not be written: no space left on device",
      "- LOG:  fifth",
      "- LOG:  sixth",
      "",
    ]);
  });

  test("that takes only a part of the warning keeps the count", () => {
    const { disk, log } = opened();
    for (const message of ["a", "b", "c"]) log.write("LOG", message);
    disk.free = 30;
    log.write("LOG", "d");
    disk.free = 1000;
    log.write("LOG", "e");
    expect(disk.text).toContain("before this line: 4\n");
    expect(disk.text).toMatch(/\n- LOG: {2}e\n$/);
  });

  test("is reported to the caller once", () => {
    const { log, output } = opened();
    for (const message of ["a", "b", "c"]) log.write("LOG", message);
    expect(output.filter(Boolean)).toEqual(["no space left on device"]);
  });
});

test("a line that an earlier process has not finished is ended first", () => {
  const { disk, log } = opened({ text: "half a l", isTorn: true, free: 1000 });
  log.write("LOG", "whole");
  expect(disk.text).toBe("half a l\n- LOG:  whole\n");
});
