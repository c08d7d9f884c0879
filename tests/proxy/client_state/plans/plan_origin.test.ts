import { expect, test } from "bun:test";
import type { PlanScope } from "../../../../proxy/client_state/code/plan_scope.ts";
import { PlanOrigin } from "../../../../proxy/client_state/plans/plan_origin.ts";

/** Each acquire is a client's letter and the number of its settings, if they are known. */
test.each<[PlanScope, string, string]>([
  ["pool", "a1 b2 c", ""],
  ["settings", "a1 b1 c2 d2", "c2"],
  ["settings", "a1 a2 b2", "b2"],
  ["settings", "a1 b1 b2", "b2"],
  ["settings", "a b c1", "b c1"],
  ["client", "a1 a2 b2 b2 c2", "b2 c2"],
])("with scope %s, the acquires %p discard plans at %p", (scope, acquires, expected) => {
  const origin = new PlanOrigin();
  const discarding = acquires
    .split(" ")
    .filter(([client, key], i, all) => origin.onAcquire(scope, key, all[i - 1]?.[0] !== client));
  expect(discarding.join(" ")).toBe(expected);
});

test("plans that were shared before the scope narrowed are discarded", () => {
  const origin = new PlanOrigin();
  origin.onAcquire("pool", "1", true);
  origin.onAcquire("pool", "2", true);
  expect(origin.onAcquire("settings", "2", false)).toBe(true);
});

test("a discard that may not have run is repeated", () => {
  const origin = new PlanOrigin();
  origin.onAcquire("settings", "1", true);
  origin.onAcquire("settings", "2", true);
  origin.invalidate();
  expect(origin.onAcquire("settings", "2", false)).toBe(true);
});
