import { expect, test } from "bun:test";
import type { BackendNode, ClusterState, NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { CancelGuard } from "../../../proxy/backend/cancel_guard.ts";

const [primary, standby] = [0, 1] as [NodeId, NodeId];

function stateOf(second: Partial<BackendNode> = {}): ClusterState {
  const node = (id: NodeId) => ({ id, status: "up", replicationSyncState: "" }) as BackendNode;
  const nodes = [node(primary), { ...node(standby), ...second }];
  return { version: 1, mode: "streaming_replication", primary, nodes };
}

function guardOf(settings: Partial<Config>, state = stateOf()) {
  const defaults = {
    failover_method: "promote",
    synchronous_fencing: false,
    synchronous_mode: "off",
  };
  const config = { ...defaults, ...settings } as Config;
  const logins: NodeId[] = [];
  const openMonitor = (node: NodeId) => {
    logins.push(node);
    return Promise.reject(new Error("login failed"));
  };
  return { guard: new CancelGuard({ config, state, openMonitor }), logins };
}

test("there is no check until a standby has been synchronous", () => {
  const { guard } = guardOf({});
  guard.observe(stateOf({ replicationSyncState: "async" }));
  expect(guard.checkFor(primary)).toBeUndefined();
  guard.observe(stateOf({ replicationSyncState: "quorum" }));
  guard.observe(stateOf({ status: "down" }));
  expect(guard.checkFor(primary)).toBeDefined();
});

test("there is no check without built-in promotion", () => {
  const { guard } = guardOf({ failover_method: "external" });
  guard.observe(stateOf({ replicationSyncState: "sync" }));
  expect(guard.checkFor(primary)).toBeUndefined();
});

test.each<[string, ClusterState, NodeId, boolean]>([
  ["the primary", stateOf(), primary, true],
  ["a standby", stateOf(), standby, false],
  ["a detached node", stateOf({ status: "down" }), standby, true],
  ["a standalone server", { ...stateOf(), mode: "raw" }, primary, false],
])("synchronous_mode and a cancel request to %s", (_, state, node, isChecked) => {
  const { guard } = guardOf({ synchronous_mode: "on" }, state);
  expect(guard.checkFor(node) !== undefined).toBe(isChecked);
});

test("concurrent checks share one login, and fail with it", async () => {
  const { guard, logins } = guardOf({ synchronous_fencing: true });
  const results = await Promise.allSettled([1, 2].map((pid) => guard.checkFor(primary)?.(pid)));
  expect(results.map(({ status }) => status)).toEqual(["rejected", "rejected"]);
  expect(logins).toEqual([primary]);
});
