import { expect, test } from "bun:test";
import { commandText, parseConsoleCommand } from "../../../../core/reports/console/command.ts";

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
  ["PAUSE FOR 30s", "database", "pause", undefined, 30_000],
  ["pause App for '2 min';", "database", "pause", "App", 120_000],
  ["PAUSE for", "database", "pause", "for", undefined],
  ["PAUSE for FOR 1", "database", "pause", "for", 1000],
  ["PAUSE on ON PEERS", "peers", "pause", "on", undefined],
  ["PAUSE FOR 1h ON PEERS", "peers", "pause", undefined, 3_600_000],
  ['PAUSE "a ON PEERS"', "database", "pause", "a ON PEERS", undefined],
  ["RESUME app ON PEERS ;", "peers", "resume", "app", undefined],
  ["reload on peers", "peers", "reload", undefined, undefined],
  [
    commandText("PAUSE", { database: 'a"b', duration: "5 s", peers: true }),
    "peers",
    "pause",
    'a"b',
    5000,
  ],
])("parses %s", (text, kind, action, database, durationMs) => {
  expect<unknown>(parseConsoleCommand(text)).toEqual({ kind, action, database, durationMs });
});

test.each([
  "RESUME FOR 5s",
  "RELOAD app ON PEERS",
  "KILL app ON PEERS",
  "PAUSE FOR 0",
  "PAUSE FOR soon",
])("rejects %s", (text) =>
  expect(() => parseConsoleCommand(text)).toThrow(/^invalid (command|duration)/),
);

test.each([
  ["SET Key=5", "5"],
  ["set key TO 'it''s; \"x\"' ;", 'it\'s; "x"'],
  ["SET key = ''", ""],
])("parses %s", (text, value) => {
  expect(parseConsoleCommand(text)).toEqual({ kind: "set", name: "key", value });
});
