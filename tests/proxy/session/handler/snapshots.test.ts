import { expect, test } from "bun:test";
import { SnapshotGate } from "../../../../proxy/session/handler/snapshots.ts";

test("commits and snapshots are mutually exclusive, in FIFO order", () => {
  const gate = new SnapshotGate();
  const [first, snapshot, second] = [
    gate.enter("commit"),
    gate.enter("snapshot"),
    gate.enter("commit"),
  ];
  const states = () => [first, snapshot, second].map(({ state }) => state);
  expect(states()).toEqual(["inside", "waiting", "waiting"]);
  gate.leave(first);
  expect(states()).toEqual(["over", "inside", "waiting"]);
  gate.leave(snapshot);
  expect(states()).toEqual(["over", "over", "inside"]);
});

test("a commit does not wait for another that is blocked on its locks", () => {
  const gate = new SnapshotGate();
  const [first, snapshot, second] = [
    gate.enter("commit"),
    gate.enter("snapshot"),
    gate.enter("commit"),
  ];
  let turns = 0;
  second.onGranted = () => turns++;
  gate.tick();
  expect(turns).toBe(1);
  expect([first, snapshot, second].map(({ state }) => state)).toEqual([
    "inside",
    "waiting",
    "inside",
  ]);
  gate.leave(second);
  gate.tick();
  gate.leave(first);
  expect(snapshot.state).toBe("inside");
  gate.tick();
  const late = gate.enter("commit");
  gate.tick();
  expect([snapshot.state, late.state]).toEqual(["inside", "waiting"]);
});
