import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import {
  confirmedBy,
  findCommitDeadlocks,
  findDeadlocks,
} from "../../../proxy/server/deadlocks.ts";

/** A letter names a session, whose process has the same number on each node. Capital letters are of no session. */
const pidOf = (name: string) => name.charCodeAt(0);

/** `a0b` says that a waits on node 0 for b. */
const waitsOf = (text: string) =>
  text.split(" ").map(([waiter = "", node, blocker = ""]) => ({
    node: nodeId(Number(node)),
    pid: pidOf(waiter),
    blocker: pidOf(blocker),
  }));

/** Each victim with the waits of its cycle. `bound` sessions must not be cancelled. */
function cyclesOf(waits: string, bound = ""): string[] {
  const sessions = [..."abcd"].map((name) => ({
    pids: [0, 1, 2].map(() => pidOf(name)),
    cancellable: bound.includes(name) ? [] : [0, 1, 2].map((id) => nodeId(id)),
  }));
  const { fromCharCode } = String;
  return findDeadlocks(waitsOf(waits), sessions).map(({ victim, node, cycle }) => {
    expect(cycle[0]).toMatchObject({ node, pid: victim.pids[node] });
    return cycle
      .map(({ pid, node, blocker }) => `${fromCharCode(pid)}${node}${fromCharCode(blocker)}`)
      .join(" ");
  });
}

test.each([
  ["a chain is no deadlock", "a0b b1c", []],
  ["a cycle on one node is left to its server", "a1b b1a c0a", []],
  ["the wait on the main node is cancelled", "a1b b0a", ["b0a a1b"]],
  ["without such a wait, that on the next node is cancelled", "a2b b1a", ["b1a a2b"]],
  ["a cycle may span three nodes", "a2b b1c c0a", ["c0a a2b b1c"]],
  ["a session in the queue of a lock is spared", "a0b c0a b1c", ["c0a a0b b1c"]],
  ["the shortest cycle is reported", "a0b c0a c0b b1c", ["c0b b1c"]],
  ["a cycle may pass a process of no session", "a0b b1X X1a", ["a0b b1X X1a"]],
  ["two processes of no session are not the same", "a0X X1a", []],
  ["each cycle has a victim", "a0b b1a c0d d1c", ["a0b b1a", "c0d d1c"]],
  ["one victim is enough for a long cycle", "a0b b1c c0d d1a", ["a0b b1c c0d d1a"]],
  ["each reader that blocks a lock is cancelled", "a0c b0c c1a c1b", ["a0c c1a", "b0c c1b"]],
])("%s", (_, waits, cycles) => {
  expect(cyclesOf(waits)).toEqual(cycles);
});

test("a statement that must be completed is not cancelled", () => {
  expect(cyclesOf("a0b b1a", "a")).toEqual(["b1a a0b"]);
  expect(cyclesOf("a0b b1a", "ab")).toEqual([]);
});

test("a deadlock counts only when each of its waits was seen again", () => {
  const found = ["a0b b1a", "c0d d1c"].map((text) => ({ cycle: waitsOf(text) }));
  expect(confirmedBy(waitsOf("a0b b2a d1c c0d"), found)).toEqual(found.slice(1));
});

// a commits, b waits for its snapshot, and c is another session.
test.each([
  ["waits for it", "a1b", 1],
  ["waits for a session that waits for it on another node", "a1c c0b", 2],
  ["waits for a process of no session that waits for it", "a1X X1b", 2],
  ["waits for another session", "a1c", undefined],
  ["does not wait", "c0b", undefined],
  ["is in a cycle without it", "a1c c0a", undefined],
])("a commit before another's snapshot that %s", (_, waits, length) => {
  const session = (name: string) => [{ pids: [pidOf(name), pidOf(name)], cancellable: [] }];
  const all = { committing: session("a"), withoutSnapshot: session("b"), others: session("c") };
  expect(findCommitDeadlocks(waitsOf(waits), all)[0]?.cycle.length).toBe(length);
});
