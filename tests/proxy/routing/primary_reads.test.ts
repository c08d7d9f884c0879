import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { primaryReadReason, unusedStandbys } from "../../../proxy/routing/primary_reads.ts";
import type { RoutingView } from "../../../proxy/routing/view.ts";
import { clusterOf, rulesOf } from "./rules.ts";

function explain(nodes: Parameters<typeof clusterOf>[0], lost: readonly number[] = []) {
  const rules = { ...rulesOf({}, 2), delayMaxBytes: 100 };
  const view = { cluster: clusterOf(nodes), rules } as RoutingView;
  const reader = {
    ...{ user: "u", database: "d", applicationName: "" },
    lostNodes: new Set(lost.map(nodeId)),
  };
  return [primaryReadReason(reader, view), ...unusedStandbys(reader, view)].join(": ");
}

const up = { weight: 1 };

test("a primary that is selected by weight, or is the only node, is load_balanced", () => {
  expect(explain([up])).toBe("load_balanced");
  expect(explain([up, { weight: 0, status: "down" }])).toBe("load_balanced: node 1 is down");
  expect(explain([up, up])).toBe("load_balanced");
  expect(explain([up, { weight: 0 }])).toBe("load_balanced: node 1 has weight 0");
  expect(explain([up, { ...up, status: "down" }, up])).toBe("load_balanced: node 1 is down");
});

test("otherwise the reason is no_standby", () => {
  expect(explain([{ weight: 0 }, up])).toBe("no_standby");
  expect(explain([up, { ...up, delay: 101 }])).toBe(
    "no_standby: node 1 exceeds the delay threshold",
  );
  expect(explain([up, up], [1])).toBe("no_standby: node 1 has no connection for this session");
});
