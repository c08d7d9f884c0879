import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { diagnose, type ServerInfo } from "../../../../core/failover/diagnosis/diagnosis.ts";
import { load } from "../../config/files.ts";

const server = (change: Partial<ServerInfo> = {}): ServerInfo => ({
  name: "backend 0 (a:5432)",
  version: 150_004,
  node: nodeId(0),
  hotStandbyFeedback: true,
  settings: new Map(),
  inRecovery: false,
  maxConnections: 400,
  reservedConnections: 3,
  canReadStats: true,
  systemId: "1",
  startedAt: "1",
  clockAheadMs: 10,
  idleSessionTimeout: 0,
  walLevel: "replica",
  isReceivingWal: true,
  delaySeconds: 0,
  ...change,
});
const standby = (change: Partial<ServerInfo> = {}) =>
  server({
    name: "backend 1 (b:5432)",
    node: nodeId(1),
    inRecovery: true,
    startedAt: "2",
    ...change,
  });

const healthy = `
  backend_hostname0 = 'a' backend_port0 = 5432 backend_hostname1 = 'b' backend_port1 = 5432
  num_init_children = 32 max_pool = 4 sr_check_user = 'pgpool' failover_method = external
  health_check_period = 10 health_check_user = 'pgpool' delay_threshold_by_time = 10
  backend_weight0 = 1 backend_weight1 = 1
`;
const output = (conf: string, ...servers: readonly ServerInfo[]) =>
  diagnose(load(conf).config, servers).map(({ impact, message }) => `${impact}: ${message}`);

test("a healthy setup has no findings", () => {
  expect(output(healthy, server(), standby())).toEqual([]);
});

test.each([
  ["", 1],
  ["backend_weight1 = 0", 0],
  ["backend_weight1 = 0 database_redirect_preference_list = 'reports:1'", 1],
  ["load_balance_mode = off", 0],
])("hot_standby_feedback matters only on a standby that gets reads: %s", (setting, count) => {
  const off = { hotStandbyFeedback: false };
  expect(output(`${healthy} ${setting}`, server(off), standby(off))).toEqual(
    Array(count).fill(expect.stringContaining("load: hot_standby_feedback is off on backend 1")),
  );
});

test.each([
  "failover_method = promote",
  "failover_method = command failover_command = 'x'",
  "failover_method = command backend_clustering_mode = native_replication",
])("%s without a watchdog gets a note about partitions", (setting) => {
  expect(output(`${healthy} ${setting}`)).toEqual([
    "note: several pgpools need the watchdog or etcd to be safe in a network partition",
  ]);
});

test("a reader endpoint that points to the primary is not a split brain", () => {
  expect(output(healthy, server(), server({ name: "reader", systemId: undefined }))).toEqual([]);
});

test("findings are sorted by severity", () => {
  const found = output(
    `${healthy} num_init_children = 500 health_check_period = 0`,
    server({ clockAheadMs: -9000, version: 150_002 }),
    standby({ inRecovery: false, canReadStats: false }),
  );
  expect(found).toEqual([
    "outage: backend 0 (a:5432) allows 397 connections, but pgpool accepts 500 clients",
    "outage: backend 1 (b:5432) allows 397 connections, but pgpool accepts 500 clients",
    "data: split brain: backend 0 (a:5432) and backend 1 (b:5432) are primaries",
    "failover: health checks are disabled for backends 0, 1",
    "monitoring: the clock of backend 0 (a:5432) is 9 s behind",
    'monitoring: user "pgpool" cannot read pg_stat_replication on backend 1 (b:5432)',
    "note: the servers have different versions: 15.2, 15.4",
  ]);
});

test("detects which component promotes standbys", () => {
  const alone = `${healthy} failover_method = command`;
  const advice =
    "failover: no standby is promoted when the primary fails: failover_command is empty";
  expect(output(alone, server(), standby())).toEqual([advice]);
  const patroni = `${alone} cluster_source = patroni patroni_endpoints = 'http://db1:8008'`;
  expect(output(patroni, server(), standby())).toEqual([]);
});

test("a setup in which no node has a read weight is reported", () => {
  const without = `${healthy} backend_weight0 = 0 backend_weight1 = 0`;
  const advice = "load: reads are not load balanced: no backend_weight is set";
  expect(output(without, server(), standby())).toEqual([advice]);
  expect(output(`${without} load_balance_mode = off`, server(), standby())).toEqual([]);
});

test("a disconnected or lagging standby is reported", () => {
  expect(
    output(healthy, server({ isReceivingWal: false }), standby({ isReceivingWal: false })),
  ).toEqual(["failover: backend 1 (b:5432) is a standby that is not streaming WAL"]);
  expect(output(healthy, server(), standby({ delaySeconds: 95.4 }))).toEqual([
    "load: backend 1 (b:5432) has a replay lag of 95 s",
  ]);
});

test("unrelated servers are detected", () => {
  expect(output(healthy, standby(), standby({ systemId: "2" }))).toContain(
    "data: the servers have different system identifiers, so they are not one cluster",
  );
});

test("auto_promote = off is reported if it has no effect", () => {
  const findings = (conf: string) => output(`${healthy} auto_promote = off ${conf}`).join("\n");
  expect(findings("")).toContain("auto_promote = off has no effect");
  expect(findings("failover_method = promote")).not.toContain("auto_promote");
});
