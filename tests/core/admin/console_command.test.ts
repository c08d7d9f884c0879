import { expect, test } from "bun:test";
import { consoleCommandOf } from "../../../core/admin/console_command.ts";

test("commands are case-insensitive, and names keep their case", () => {
  expect(consoleCommandOf("show clients;")).toEqual({ kind: "show", what: "clients" });
  expect(consoleCommandOf(" PAUSE ")).toEqual({
    kind: "database",
    action: "pause",
    database: undefined,
  });
  for (const [text, database] of [
    ["kill AppDb", "AppDb"],
    ['KILL "my ""own"" db" ;', 'my "own" db'],
  ] as const) {
    expect(consoleCommandOf(text)).toEqual({ kind: "database", action: "kill", database });
  }
  expect(consoleCommandOf("SHUTDOWN WAIT_FOR_CLIENTS")).toEqual({ kind: "shutdown", waits: true });
  expect(consoleCommandOf("KILL_CLIENT 12")).toEqual({ kind: "kill_client", client: 12 });
});

test("an unknown command or a missing database is rejected", () => {
  for (const text of ["", "SELECT 1", "SHOW", "SHOW nix", "RELOAD now", "KILL_CLIENT x"]) {
    expect(() => consoleCommandOf(text)).toThrow(`invalid command '${text}'`);
  }
  for (const text of ["SHUTDOWN now", "PAUSE a b"]) {
    expect(() => consoleCommandOf(text)).toThrow("invalid command");
  }
  for (const text of ["KILL", "DISABLE;", "enable"]) {
    expect(() => consoleCommandOf(text)).toThrow("a database is required");
  }
  expect(() => consoleCommandOf("SET max_client_conn=5")).toThrow("pgpool.conf");
});
