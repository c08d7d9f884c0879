import { expect, test } from "bun:test";
import { nodeId, withNode, withPrimary } from "../../../../core/base/state.ts";
import { type HealthProbe, unhealthyReason } from "../../../../core/failover/health/readiness.ts";
import { cluster } from "../../reports/views.ts";

const ask = (lookup: HealthProbe, state = cluster, phase: "serving" | "stopping" = "serving") =>
  unhealthyReason(lookup, { phase, cluster: state });

test("without a primary, reads are available and writes are not", () => {
  const down = withNode(withPrimary(cluster, undefined), nodeId(0), { status: "down" }, 0);
  expect(ask("write")).toBeUndefined();
  expect(ask("write", down)).toBe("no server takes writes");
  expect(ask("read", down)).toBeUndefined();
  expect(ask("ready", down)).toBeUndefined();
  const dark = withNode(down, nodeId(1), { status: "down" }, 0);
  expect(ask("read", dark)).toBe("no server is up");
  expect(ask("ready", dark)).toBeUndefined();
});

test("a stopping pgpool is live but not ready", () => {
  expect(ask("live", cluster, "stopping")).toBeUndefined();
  expect(ask("ready", cluster, "stopping")).toBe("pgpool is stopping");
  expect(ask("read", cluster, "stopping")).toBe("pgpool is stopping");
});
