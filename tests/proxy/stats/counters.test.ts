import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import {
  REASON_INDEX,
  REASON_TEXTS,
  routeReasons,
} from "../../../core/reports/view/route_reasons.ts";
import { Counters } from "../../../proxy/stats/counters.ts";

test("statements are counted by node and reason, in an array that is allocated once", () => {
  const counters = new Counters();
  counters.routed(nodeId(1), "load_balanced");
  const before = counters.statsOf(nodeId(1)).reasons;
  for (let i = 0; i < 1000; i++) counters.routed(nodeId(1), "load_balanced");
  counters.routed(nodeId(1), "write");
  expect(counters.statsOf(nodeId(1)).reasons).toBe(before);
  expect(before[REASON_INDEX.load_balanced]).toBe(1001);
  expect(before[REASON_INDEX.write]).toBe(1);
  expect(Object.values(counters.statsOf(nodeId(0)).reasons).every((count) => count === 0)).toBe(
    true,
  );
});

test("wait time is summed by node and reason", () => {
  const counters = new Counters();
  counters.waited(nodeId(1), "load_balanced", 1.5);
  counters.waited(nodeId(1), "load_balanced", 2);
  expect(counters.statsOf(nodeId(1)).waits[REASON_INDEX.load_balanced]).toBe(3.5);
  expect(Object.values(counters.statsOf(nodeId(0)).waits).every((ms) => ms === 0)).toBe(true);
});

test("every reason has a unique index and a description", () => {
  expect(new Set(Object.values(REASON_INDEX)).size).toBe(routeReasons.length);
  for (const reason of routeReasons) {
    expect(routeReasons[REASON_INDEX[reason]]).toBe(reason);
    expect(REASON_TEXTS[reason]).toMatch(/^[A-Zp].*\.$/);
  }
});
