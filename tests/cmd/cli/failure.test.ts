import { describe, expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import { CommandFailure, describeFailure } from "../../../cmd/cli/failure.ts";
import { ConfigError } from "../../../core/base/errors.ts";

const view = {
  program: "pg_md5",
  debug: false,
  now: new Date(2026, 10, 2, 3, 4, 5, 6),
  pid: 42,
} as const;
const prefix = "2026-11-02 03:04:05.006: main pid 42: ";

describe("describeFailure()", () => {
  test("a server failure uses the log format and exits with 3", () => {
    const error = new ConfigError("syntax error", { detail: "parse error", hint: "look" });
    expect(describeFailure(error, { ...view, style: "log" })).toEqual({
      text: `${prefix}FATAL:  syntax error\n${prefix}DETAIL:  parse error\n${prefix}HINT:  look\n`,
      exitCode: 3,
    });
  });

  test("a tool failure starts with the tool's name and exits with 1", () => {
    const error = new ConfigError("syntax error", { detail: "parse error" });
    expect(describeFailure(error, { ...view, style: "plain" })).toEqual({
      text: "pg_md5: syntax error\nDETAIL:  parse error\n",
      exitCode: 1,
    });
  });

  test("an explicit exit code is used", () => {
    const error = new CommandFailure("could not read pid file", { exitCode: 1 });
    expect(describeFailure(error, { ...view, style: "log" }).exitCode).toBe(1);
  });

  test("a bug is one line without a stack, which only debugging shows", () => {
    const bug = new TypeError("x is\nundefined");
    const quiet = describeFailure(bug, { ...view, style: "plain" });
    expect(quiet.text).toBe("pg_md5: internal error: x is undefined\n");
    const loud = describeFailure(bug, { ...view, style: "plain", debug: true });
    expect(loud.text).toStartWith(quiet.text);
    expect(loud.text).toContain("failure.test.ts");
  });

  test("an error of the operating system keeps its message", () => {
    let refused: unknown;
    try {
      readFileSync("/nowhere/at/all");
    } catch (error) {
      refused = error;
    }
    expect(describeFailure(refused, { ...view, style: "plain" }).text).toBe(
      "pg_md5: ENOENT: no such file or directory, open '/nowhere/at/all'\n",
    );
  });

  test("a thrown non-Error value becomes a message", () => {
    expect(describeFailure("oh", { ...view, style: "plain" }).text).toBe(
      "pg_md5: internal error: oh\n",
    );
  });
});
