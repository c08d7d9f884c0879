import { expect, test } from "bun:test";
import { isVirtualPid, VirtualPids, workerOfPid } from "../../../proxy/backend/virtual_pids.ts";

test("an ID identifies its worker", () => {
  for (const index of [0, 1, 2]) {
    const pids = new VirtualPids({ index, count: 3 });
    const issued = Array.from({ length: 100 }, () => pids.next());
    expect(new Set(issued).size).toBe(100);
    expect(issued.filter((pid) => !isVirtualPid(pid) || workerOfPid(pid, 3) !== index)).toEqual([]);
  }
});

test("each start of pgpool issues other IDs", () => {
  const firstPids = Array.from({ length: 3 }, () => new VirtualPids().next());
  expect(new Set(firstPids).size).toBe(3);
});
