import { expect, test } from "bun:test";
import type { BackendNode, ClusterState, NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { CommitReport, CommitState } from "../../../core/failover/synchronous/commit_waits.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { CancelGuard } from "../../../proxy/server/cancel_guard.ts";

const [primary, standby] = [0, 1] as [NodeId, NodeId];

function stateOf(second: Partial<BackendNode> = {}): ClusterState {
  const node = (id: NodeId) => ({ id, status: "up", replicationSyncState: "" }) as BackendNode;
  const nodes = [node(primary), { ...node(standby), ...second }];
  return { version: 1, mode: "streaming_replication", primary, nodes };
}

/** Queries fail once `results` is used up. */
function guardOf(settings: Partial<Config>, state = stateOf(), results: CommitReport[] = []) {
  const defaults = {
    sr_check_user: "monitor",
    synchronous_fencing: false,
    synchronous_mode: "off",
  };
  const config = { ...defaults, ...settings } as Config;
  const queries: NodeId[] = [];
  const query = (node: NodeId) => {
    const rows = results[queries.push(node) - 1];
    return rows ? Promise.resolve(rows as never) : Promise.reject(new Error("login failed"));
  };
  const cluster = { config, state, backendDeps: {} as never, monitorConnections: { query } };
  const guard = new CancelGuard(cluster);
  const check = (node = primary) => guard.checkFor(node)?.({ node, processId: 1 } as Backend);
  return { guard, check, queries };
}

const asynchronous: CommitReport = { isSynchronous: false, states: new Map() };
const reportOf = (state: CommitState): CommitReport => ({
  isSynchronous: true,
  states: new Map([[1, state]]),
});

test("a failed check sends the request until a synchronous standby is missing", async () => {
  const { guard, check } = guardOf({});
  guard.observe(stateOf({ replicationSyncState: "async" }));
  expect(await check()).toBe(true);
  guard.observe(stateOf({ replicationSyncState: "quorum" }));
  guard.observe(stateOf({ status: "down" }));
  expect(await check()).toBe(false);
});

test.each<[Config["synchronous_mode"], number]>([
  ["off", 1],
  ["on", 2],
])("with synchronous_mode %s, two checks without standbys take %d queries", async (mode, count) => {
  const reports = [asynchronous, asynchronous];
  const { check, queries } = guardOf({ synchronous_mode: mode }, stateOf(), reports);
  expect([await check(), await check(), queries.length]).toEqual([true, true, count]);
});

test.each<[string, ClusterState, NodeId, boolean]>([
  ["the primary", stateOf(), primary, true],
  ["a standby", stateOf(), standby, false],
  ["a detached node", stateOf({ status: "down" }), standby, true],
  ["a standalone server", { ...stateOf(), mode: "raw" }, primary, true],
  ["a replica", { ...stateOf(), mode: "native_replication" }, primary, false],
])("the check of a cancel request to %s", (_, state, node, isChecked) => {
  const { guard } = guardOf({}, state);
  expect(guard.checkFor(node) !== undefined).toBe(isChecked);
});

test("concurrent checks share one query", async () => {
  const { check, queries } = guardOf({}, stateOf(), [asynchronous]);
  const results = await Promise.all([check(), check()]);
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
  const { check } = guardOf({ synchronous_mode: mode }, stateOf(second));
  expect(await check(node)).toBe(isSent);
});

test("a failed check withholds the request if the process was just committing", async () => {
  const { check } = guardOf({}, stateOf(sync), [reportOf("committing")]);
  expect(await check()).toBe(false);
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
    const { guard, check } = guardOf({ synchronous_mode: "on" }, at(position, { status: "down" }));
    guard.observe(at("0/1", sync));
    guard.observe(at("0/1", { status: "down" }));
    expect(await check()).toBe(isSent);
  }
});
