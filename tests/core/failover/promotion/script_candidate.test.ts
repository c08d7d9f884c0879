import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { scriptCandidate } from "../../../../core/failover/promotion/script_candidate.ts";

type Server = Parameters<typeof scriptCandidate>[1][number];

const server = (node: number, changes: Partial<Server>): Server => ({
  node: nodeId(node),
  systemIdentifier: "1",
  timeline: 1,
  lsn: 100n,
  streaming: false,
  mayPromote: true,
  inRecovery: true,
  ...changes,
});

test.each<[string, Partial<Server>, Partial<Server>, number]>([
  ["both are equal", {}, {}, 1],
  ["the other only has a higher priority", {}, { priority: 5 }, 1],
  ["the other has more WAL", {}, { lsn: 101n }, 2],
  ["the main node is delayed", { isDelayed: true }, {}, 2],
  ["the main node has a recovery conflict", { isReplayBlocked: true }, {}, 2],
  ["the delayed main node has more WAL", { isDelayed: true, lsn: 101n }, {}, 1],
  ["a delayed standby has more WAL", {}, { isDelayed: true, lsn: 101n }, 1],
  ["the other has priority 0", {}, { priority: 0, lsn: 101n }, 1],
  ["the other is of another cluster", {}, { systemIdentifier: "2", lsn: 101n }, 1],
  ["the other is on another timeline", {}, { timeline: 2, lsn: 101n }, 1],
  ["the other was just promoted", {}, { inRecovery: false, timeline: 2, lsn: 0n }, 2],
])("the candidate for a script when %s", (_, main, other, expected) => {
  expect(scriptCandidate(nodeId(1), [server(1, main), server(2, other)])).toBe(nodeId(expected));
});

test("a main node that does not respond may have more WAL than any other", () => {
  expect(scriptCandidate(nodeId(1), [server(2, {})])).toBe(nodeId(1));
});
