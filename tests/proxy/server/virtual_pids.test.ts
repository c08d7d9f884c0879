import { expect, test } from "bun:test";
import {
  isVirtualPid,
  mayBeIssuedBy,
  VirtualPids,
  workerOfPid,
} from "../../../proxy/server/virtual_pids.ts";

test("an ID identifies its worker", () => {
  for (const index of [0, 1, 2]) {
    const pids = new VirtualPids({ share: { index, count: 3 }, peerId: 5 });
    const issued = Array.from({ length: 100 }, () => pids.next());
    expect(new Set(issued).size).toBe(100);
    expect(issued.filter((pid) => !isVirtualPid(pid) || workerOfPid(pid, 3) !== index)).toEqual([]);
  }
});

test("an ID identifies the low bits of its peer", () => {
  const pid = new VirtualPids({ peerId: 31 }).next();
  expect([0, 1, 14, 15, 16, 31].filter((id) => mayBeIssuedBy(pid, id))).toEqual([15, 31]);
});

test("the ID of a connected client is not issued again", () => {
  const inUse: number[] = [];
  // So many workers leave ten IDs for each.
  const pids = new VirtualPids({ share: { index: 0, count: 6_250_000 }, inUse: () => inUse });
  inUse.push(pids.next());
  expect(Array.from({ length: 50 }, () => pids.next())).not.toContain(inUse[0]);
});

test("each start of pgpool issues other IDs", () => {
  const firstPids = Array.from({ length: 3 }, () => new VirtualPids().next());
  expect(new Set(firstPids).size).toBe(3);
});
