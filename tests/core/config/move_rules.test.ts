import { expect, test } from "bun:test";
import { needsPause, type ServerReport } from "../../../core/config/move_rules.ts";

const server = (serverId: string, systemIdentifier?: string, timeline = 1, inRecovery = false) =>
  ({
    kind: "queried",
    serverId,
    inRecovery,
    lineage: systemIdentifier === undefined ? undefined : { systemIdentifier, timeline },
    catalog: { databases: new Set<string>(), roles: new Set<string>() },
  }) as const;
const rejected = { kind: "rejected", reason: "" } as const;
const unreachable = { kind: "unreachable", reason: "" } as const;

test.each<[string, ServerReport, ServerReport, boolean]>([
  ["another cluster", server("a", "1"), server("b", "2", 2), true],
  ["a copy on the same timeline", server("a", "1"), server("b", "1"), true],
  ["an old primary", server("a", "1", 2), server("b", "1"), true],
  ["another server with a hidden system identifier", server("a"), server("b"), true],
  ["a server that rejects the login", server("a", "1"), rejected, true],
  ["any server, if the old one rejects the login", rejected, server("b", "2"), true],
  ["another address of the same server", server("a"), server("a"), false],
  ["a promoted standby", server("a", "1"), server("b", "1", 2), false],
  ["the successor of a demoted primary", server("a", undefined, 1, true), server("b", "1"), false],
  ["the successor of a dead server", unreachable, server("b", "2"), false],
])("whether a move to %s needs a pause", (_, old, next, expected) => {
  expect(needsPause(old, next, true)).toBe(expected);
});

test("an address that no client could use is corrected without a pause", () => {
  expect(needsPause(rejected, server("b", "2"), false)).toBe(false);
});
