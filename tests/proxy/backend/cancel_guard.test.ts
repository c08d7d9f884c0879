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

/** Queries fail once `results` is used up. */
function guardOf(settings: Partial<Config>, state = stateOf(), results: string[][][] = []) {
  const defaults = {
    failover_method: "promote",
    synchronous_fencing: false,
    synchronous_mode: "off",
  };
  const config = { ...defaults, ...settings } as Config;
  const queries: NodeId[] = [];
  const query = (node: NodeId) => {
    const rows = results[queries.push(node) - 1];
    return rows ? Promise.resolve(rows as never) : Promise.reject(new Error("login failed"));
  };
  return { guard: new CancelGuard({ config, state, monitorConnections: { query } }), queries };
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

test("concurrent checks share one query", async () => {
  const { guard, queries } = guardOf({ synchronous_fencing: true }, stateOf(), [[]]);
  const results = await Promise.all([1, 2].map((pid) => guard.checkFor(primary)?.(pid)));
  expect(results).toEqual([true, true]);
  expect(queries).toEqual([primary]);
});

const sync = { replicationSyncState: "sync" };

test.each<[string, Config["synchronous_mode"], Partial<BackendNode>, NodeId, boolean]>([
  ["a healthy standby", "strict", sync, primary, true],
  ["an unhealthy standby", "on", { ...sync, isUnhealthy: true }, primary, false],
  ["no standby", "strict", { status: "down" }, primary, false],
  ["a primary that commits alone", "on", { status: "down" }, primary, true],
  ["a request to an old primary", "on", { status: "down", serverRole: "primary" }, standby, false],
  ["a request to a standby", "on", { status: "down", serverRole: "standby" }, standby, true],
])("a failed check with %s", async (_, mode, second, node, isSent) => {
  const { guard } = guardOf({ synchronous_mode: mode }, stateOf(second));
  expect(await guard.checkFor(node)?.(1)).toBe(isSent);
});

test("a failed check withholds the request if the process was just committing", async () => {
  const { guard } = guardOf({ synchronous_mode: "on" }, stateOf(sync), [[["1"]]]);
  expect(await guard.checkFor(primary)?.(1)).toBe(false);
});

test("a detached standby counts as missing until the primary is checked again", async () => {
  const at = (walPosition: string, second: Partial<BackendNode>) => {
    const state = stateOf(second);
    return { ...state, nodes: state.nodes.map((node) => ({ ...node, walPosition })) };
  };
  for (const [position, isSent] of [
    ["0/1", false],
    ["0/2", true],
  ] as const) {
    const { guard } = guardOf({ synchronous_mode: "on" }, at(position, { status: "down" }));
    guard.observe(at("0/1", sync));
    guard.observe(at("0/1", { status: "down" }));
    expect(await guard.checkFor(primary)?.(1)).toBe(isSent);
  }
});
