/** The action, response or Pgpool-II error message for each request. */

import { describe, expect, test } from "bun:test";
import { ConfigError } from "../../core/base/errors.ts";
import { type ClusteringMode, type NodeStatus, nodeId } from "../../core/base/state.ts";
import { productVersion } from "../../core/base/version.ts";
import { RecoveryFailed } from "../../core/failover/recovery/recovery.ts";
import { PcpError } from "../../core/pcp/frame.ts";
import { decodeNodeRecord } from "../../core/pcp/records.ts";
import { type PcpReply, ReplyReader } from "../../core/pcp/reply.ts";
import type { PcpRequest } from "../../core/pcp/request.ts";
import { decodeSummary } from "../../core/pcp/status.ts";
import { AT, cluster } from "../core/reports/views.ts";
import { Fixture, type Peer, type ServiceCall } from "./fixture.ts";

const node = (kind: "attach_node" | "recovery_node", argument: string) => ({ kind, argument });
const detach = (argument: string, gracefully = false) =>
  ({ kind: "detach_node", argument, gracefully }) as const;
const promote = (argument: string, switchover = false, gracefully = false) =>
  ({ kind: "promote_node", argument, switchover, gracefully }) as const;

type Given = {
  readonly mode?: ClusteringMode;
  readonly status?: NodeStatus;
  readonly busy?: string;
  readonly cached?: boolean;
};

/** Node 0 is the primary; `status` is that of node 1. */
function fixtureOf({
  mode = "streaming_replication",
  status = "up",
  busy,
  cached,
}: Given): Fixture {
  const nodes = cluster.nodes.map((one) => (one.id === nodeId(1) ? { ...one, status } : one));
  return new Fixture({
    view: { cluster: { ...cluster, mode, nodes } },
    config: { memory_cache_enabled: cached ?? false },
    services: { busyReason: () => busy },
  });
}

const id = (n: number) => nodeId(n);
const deeds: [PcpRequest, Given, ServiceCall, string][] = [
  [node("attach_node", "1"), { status: "down" }, ["attach", id(1)], "c"],
  [node("attach_node", "1"), {}, ["attach", id(1)], "c"],
  [detach("1"), {}, ["detach", id(1)], "d"],
  [detach("1"), { status: "quarantine" }, ["detach", id(1)], "d"],
  [detach("1", true), {}, ["detach", id(1)], "d"],
  [promote("1"), {}, ["promote", id(1)], "d"],
  [promote("1", true, true), {}, ["promote", id(1)], "d"],
  [{ kind: "switchover_dry_run", argument: "1" }, {}, ["promote", id(1)], "y"],
  [node("recovery_node", "1"), { status: "down" }, ["recover", id(1)], "c"],
  [
    node("recovery_node", "1"),
    { status: "down", mode: "snapshot_isolation" },
    ["recover", id(1)],
    "c",
  ],
  [{ kind: "reload", scope: "cluster" }, {}, ["reload", "cluster"], "z"],
  [{ kind: "rotate_log", scope: "local" }, {}, ["rotate", "local"], "v"],
  [{ kind: "invalidate_cache" }, { cached: true }, ["invalidate"], "g"],
  [{ kind: "stop", scope: "local", mode: "s" }, {}, ["stop", "smart"], "t"],
  [{ kind: "stop", scope: "local", mode: "i" }, {}, ["stop", "immediate"], "t"],
];

test("a cluster's shutdown is sent to the peers first", async () => {
  const fixture = new Fixture();
  const peer = await fixture.logIn();
  await peer.sendRequest({ kind: "stop", scope: "cluster", mode: "f" });
  expect(peer.responses()).toEqual(["t"]);
  expect(fixture.calls).toEqual([
    ["stop peers", "fast"],
    ["stop", "fast"],
  ]);
});

test.each(deeds)("%j with %j is executed: %j", async (request, given, deed, letter) => {
  const fixture = fixtureOf(given);
  const peer = await fixture.logIn();
  await peer.sendRequest(request);
  expect(peer.responses()).toEqual([letter]);
  expect(fixture.calls.map((done) => done.slice(0, deed.length))).toEqual([[...deed]]);
});

test("options reach the services", async () => {
  const fixture = fixtureOf({});
  const peer = await fixture.logIn();
  await peer.sendRequest(detach("1", true), promote("1", true, false), promote("1", false, true));
  expect(fixture.calls.map(([, , options]) => options)).toMatchObject([
    { gracefully: true },
    { gracefully: false, switchover: true },
    { gracefully: true, switchover: false },
  ]);
});

const range = (n: number) =>
  `ERROR | invalid failback request, node id: ${n} is out of range. node id must be between [0 and 128]`;
/** A non-numeric argument must never be parsed as node 0. */
const words = [
  node("attach_node", "standby"),
  node("recovery_node", ""),
  detach("localhost:5433"),
  promote("1st"),
  { kind: "node_info", argument: "xyz" } as const,
].map((request): [PcpRequest, Given, string] => [
  request,
  {},
  `ERROR | invalid PCP request | "${request.argument}" is not a number`,
]);
const refusals: [PcpRequest, Given, string][] = [
  ...words,
  [node("attach_node", "200"), {}, range(200)],
  [node("attach_node", "7"), {}, range(7)],
  [node("attach_node", "-1"), {}, range(-1)],
  [node("attach_node", "1"), { status: "unused" }, range(1)],
  [
    node("attach_node", "1"),
    { mode: "raw" },
    "ERROR | invalid failback request, node id : 1 status: [2] not valid for failback",
  ],
  [promote("9"), {}, "ERROR | could not process promote request | node id 9 is not valid"],
  [promote("1"), { mode: "raw" }, "FATAL | invalid pgpool mode for process promote request"],
  [
    promote("0"),
    {},
    "FATAL | invalid promote request | specified node is already primary node, can't promote node id 0",
  ],
  [
    node("recovery_node", "1"),
    { status: "down", busy: "failover is in progress" },
    "ERROR | failed to process PCP request at the moment | failover is in progress",
  ],
  [
    { kind: "stop", scope: "local", mode: "s" },
    { busy: "failback is in progress" },
    "ERROR | failed to process PCP request at the moment | failback is in progress",
  ],
  [
    { kind: "stop", scope: "local", mode: "x" },
    {},
    'ERROR | PCP: error while processing shutdown request | invalid shutdown mode "x"',
  ],
  [{ kind: "invalidate_cache" }, {}, "ERROR | query cache is not enabled"],
  [
    { kind: "node_info", argument: "9" },
    {},
    "ERROR | informing node info failed | invalid node ID : 9",
  ],
  [
    { kind: "node_info", argument: "-2" },
    {},
    "ERROR | informing node info failed | invalid node ID : -2",
  ],
  [
    { kind: "health_check_stats", argument: "9" },
    {},
    "ERROR | informing health check stats info failed | invalid node ID 9",
  ],
  [
    { kind: "health_check_stats", argument: "2" },
    {},
    "ERROR | informing health check stats info failed | stats data for node ID 2 does not exist",
  ],
  [
    { kind: "process_info", argument: "99" },
    {},
    "ERROR | informing process info failed | invalid process ID : 99",
  ],
];

test.each(refusals)("%j with %j is rejected: %s", async (request, given, output) => {
  const fixture = fixtureOf(given);
  const peer = await fixture.logIn();
  await peer.sendRequest(request);
  expect(peer.responses()).toEqual([`E ${output}`]);
  expect(fixture.calls).toEqual([]);
  expect(peer.ended).toBe(output.startsWith("FATAL"));
});

test("a service error is reported, and the connection stays open", async () => {
  const refuse = async () => {
    throw new PcpError("timed out waiting for clients to disconnect", { detail: "one is left" });
  };
  const reload = async () => {
    throw new ConfigError("reload failed");
  };
  const peer = await new Fixture({ services: { detachNode: refuse, reload } }).logIn();
  await peer.sendRequest(detach("200"), { kind: "reload", scope: "local" }, { kind: "node_count" });
  expect(peer.responses()).toEqual([
    "E ERROR | timed out waiting for clients to disconnect | one is left",
    "E ERROR | reload failed",
    "l",
  ]);
});

test("any FATAL error closes the connection", async () => {
  const message = "pgpool-II is already processing another recovery request.";
  const recoverNode = async () => {
    throw new RecoveryFailed(message, undefined, "FATAL");
  };
  const peer = await new Fixture({ services: { recoverNode } }).logIn();
  await peer.sendRequest(node("recovery_node", "1"), { kind: "node_count" });
  expect(peer.responses()).toEqual([`E FATAL | ${message}`]);
  expect(peer.ended).toBe(true);
});

describe("information requests", () => {
  async function ask(fixture: Fixture, request: PcpRequest): Promise<PcpReply | undefined> {
    const peer: Peer = await fixture.logIn();
    await peer.sendRequest(request);
    const reader = new ReplyReader();
    let reply: PcpReply | undefined;
    for (const frame of peer.received()) reply = reader.add(frame);
    return reply;
  }

  test("nodes, in the configured layout", async () => {
    for (const [layout, size] of [
      ["4.3", 14],
      ["4.4", 13],
    ] as const) {
      const fixture = new Fixture({ config: { pcp_node_info_layout: layout } });
      const reply = await ask(fixture, { kind: "node_info", argument: "-1" });
      expect(reply?.records.map((record) => record.length)).toEqual([size, size]);
      expect(reply?.records.map(decodeNodeRecord)).toMatchObject([
        { port: 25_001, status: 2, weight: 0.25, role: 2, pgStatus: "up", delay: 0 },
        { port: 25_002, role: 3, delay: 1_500_000, replicationState: "streaming" },
      ]);
    }
  });

  test("one node", async () => {
    const reply = await ask(new Fixture(), { kind: "node_info", argument: "1" });
    expect(reply?.records.map(decodeNodeRecord)).toMatchObject([{ port: 25_002 }]);
  });

  test("every slot of every process, or of one", async () => {
    const all = await ask(new Fixture(), { kind: "process_info", argument: "0" });
    expect(all?.records.length).toBe(2 * 2 * 2);
    const one = await ask(new Fixture(), { kind: "process_info", argument: "500" });
    expect(one?.records.length).toBe(4);
    expect(one?.records.every((record) => record.length === 21 && record[0] === "500")).toBe(true);
    expect(one?.records[3]?.at(-1)).toBe("SELECT 1");
  });

  test("process IDs, counts and health checks", async () => {
    const list = await ask(new Fixture(), { kind: "process_list" });
    expect(list?.texts).toEqual(["2", "500", "501"]);
    const health = await ask(new Fixture(), { kind: "health_check_stats", argument: "1" });
    expect(health?.texts.length).toBe(20);
    expect(health?.texts.slice(0, 5)).toEqual(["1", "127.0.0.1", "25002", "up", "standby"]);
  });

  test("settings, without secrets", async () => {
    const reply = await ask(new Fixture(), { kind: "pool_status" });
    expect(reply?.records.length).toBeGreaterThan(150);
    expect(reply?.records.every((record) => record.length === 3)).toBe(true);
    expect(JSON.stringify(reply?.records)).not.toContain("secret");
  });

  test("our extensions: uptime and recent events", async () => {
    const events = [
      { at: AT, node: nodeId(1), text: "node 1 is down, was up" },
      { at: AT + 1999, node: undefined, text: "no primary" },
    ];
    const reply = await ask(new Fixture({ services: { events: () => events } }), {
      kind: "status",
    });
    expect(reply?.texts[0]).toBe(productVersion);
    expect(decodeSummary(reply?.texts ?? [])).toMatchObject({
      started_at: AT,
      mode: "streaming_replication",
      pools: [{ database: "app", user: "ann", size: 2, in_use: 1 }],
      events: [
        { at: AT, node_id: 1, text: "node 1 is down, was up", cause: null },
        { at: AT + 1999, node_id: null, text: "no primary", cause: null },
      ],
    });
  });

  test("the status reports transaction pooling before the first client", async () => {
    const fixture = new Fixture({ config: { pool_mode: "transaction" } });
    const texts = (await ask(fixture, { kind: "status" }))?.texts ?? [];
    expect(decodeSummary(texts)?.clients.shared).toBe(0);
  });

  test("watchdog, by node id", async () => {
    const reply = await ask(new Fixture(), { kind: "watchdog_info", argument: "-1" });
    expect(reply?.texts).toEqual(['{"id":-1}']);
  });

  test("the end of recovery is accepted without a response", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest({ kind: "stop_recovery" }, { kind: "node_count" });
    expect(peer.responses()).toEqual(["l"]);
  });
});
