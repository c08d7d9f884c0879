import { expect, test } from "bun:test";
import { parseConsoleCommand } from "../../../../core/reports/console/command.ts";

test("commands are case-insensitive, and names keep their case", () => {
  expect(parseConsoleCommand("show clients;")).toEqual({ kind: "show", what: "clients" });
  expect(parseConsoleCommand(" PAUSE ")).toEqual({
    kind: "database",
    action: "pause",
    database: undefined,
  });
  for (const [text, database] of [
    ["kill AppDb", "AppDb"],
    ['KILL "my ""own"" db" ;', 'my "own" db'],
  ] as const) {
    expect(parseConsoleCommand(text)).toEqual({ kind: "database", action: "kill", database });
  }
  expect(parseConsoleCommand("SHUTDOWN WAIT_FOR_CLIENTS")).toEqual({
    kind: "shutdown",
    waitsFor: "clients",
  });
  expect(parseConsoleCommand("KILL_CLIENT 12")).toEqual({ kind: "kill_client", client: 12 });
});

test("an unknown command or a missing database is rejected", () => {
  for (const text of ["", "SELECT 1", "SHOW", "SHOW nix", "RELOAD now", "KILL_CLIENT x"]) {
    expect(() => parseConsoleCommand(text)).toThrow(`invalid command '${text}'`);
  }
  for (const text of ["SHUTDOWN now", "PAUSE a b"]) {
    expect(() => parseConsoleCommand(text)).toThrow("invalid command");
  }
  for (const text of ["KILL", "DISABLE;", "enable"]) {
    expect(() => parseConsoleCommand(text)).toThrow("a database is required");
  }
});

test.each([
  ["SET Key=5", "5"],
  ["set key TO 'it''s; \"x\"' ;", 'it\'s; "x"'],
  ["SET key = ''", ""],
])("parses %s", (text, value) => {
  expect(parseConsoleCommand(text)).toEqual({ kind: "set", name: "key", value });
});
