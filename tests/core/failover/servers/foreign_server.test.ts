import { expect, test } from "bun:test";
import {
  hasAllCommits,
  parsePrimaryPosition,
  parseReplayPosition,
} from "../../../../core/failover/servers/fence_positions.ts";
import { whyForeign } from "../../../../core/failover/servers/foreign_server.ts";

const primary = { systemIdentifier: "7", timeline: 2, lsn: 0x2000n };

test.each([
  ["its own standby", { systemIdentifier: "7", timeline: 2, lsn: 0x2000n }],
  ["a standby that has not shown the new timeline yet", { timeline: 1, lsn: 0x1000n }],
  ["a server that allows no query", {}],
])("%s may replicate the primary", (_, server) => {
  expect(whyForeign(server, primary)).toBeUndefined();
});

test.each([
  [{ systemIdentifier: "8" }, "its system identifier is 8, and the primary's is 7"],
  [{ timeline: 3 }, "it is on timeline 3, and the primary is on timeline 2"],
  [{ lsn: 0x2001n }, "it has replayed WAL up to 0/2001, and the primary's WAL ends at 0/2000"],
])("a foreign server is explained: %#", (server, why) => {
  expect(whyForeign(server, primary)).toBe(why);
});

test("a WAL fence compares positions only within one system identifier", () => {
  const position = parsePrimaryPosition(["0/2000", "1", "10", "0/2000", "10:10:", "7"]);
  const passes = (systemIdentifier: string) => {
    const replayed = parseReplayPosition(["0/9000", "1", "99", systemIdentifier]);
    return position && replayed && hasAllCommits(replayed, position);
  };
  expect([passes("7"), passes("8")]).toEqual([true, false]);
});
