import { expect, test } from "bun:test";
import { healthyView } from "../../../../core/failover/health/unhealthy_standbys.ts";
import { clusterOf } from "../../../proxy/routing/rules.ts";

test.each([
  ["streaming_replication", "up down up"],
  ["logical_replication", "up down up"],
  ["native_replication", "up up up"],
  ["raw", "up up up"],
] as const)("%s: no node that receives writes is hidden", (mode, statuses) => {
  const state = clusterOf([{ isUnhealthy: true }, { isUnhealthy: true }, {}], { mode });
  expect(
    healthyView(state)
      .nodes.map(({ status }) => status)
      .join(" "),
  ).toBe(statuses);
});
