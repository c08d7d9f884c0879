import { expect, test } from "bun:test";
import type { NodeId } from "../../../../core/base/state.ts";
import { readRoutesOf } from "../../../../core/reports/view/read_routes.ts";
import { REASON_INDEX } from "../../../../core/reports/view/route_reasons.ts";
import { view } from "../views.ts";

test("load-balanced reads count for the role of their node", () => {
  expect(readRoutesOf(view)).toMatchObject({
    primary: 70,
    standby: 71,
    reasons: [{ reason: "load_balanced", count: 70, text: expect.stringContaining("primary") }],
  });
});

test("a retried read counts only for the primary", () => {
  const { faster_on_primary, load_balanced, retried } = REASON_INDEX;
  const node = (id: NodeId) => ({
    ...view.node(id),
    reasons: id === 0 ? { [retried]: 2, [faster_on_primary]: 3 } : { [load_balanced]: 10 },
  });
  expect(readRoutesOf({ ...view, node })).toMatchObject({
    primary: 5,
    standby: 8,
    reasons: [{ reason: "faster_on_primary" }, { reason: "retried" }],
  });
});
