/**
 * Failover voting through etcd with three nodes: one acts, once, and all agree. A backend
 * unreachable from only one node is quarantined there.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import { EtcdMembers } from "../harness/etcd.ts";
import { script, statuses } from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  MockPostgres,
  Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const clusterTest = await testNeeding("dist/pgpool", "etcd");

let scope: Scope;
let cluster: WatchdogCluster;
let second: MockPostgres;
let etcd: EtcdMembers;
let failover: ReturnType<typeof script>;

/** It knows the second server by a port where nobody listens. */
const BLIND = 2;

beforeAll(async () => {
  scope = new Scope();
  const first = await MockPostgres.create(scope);
  second = await MockPostgres.create(scope);
  failover = script(scope, "failover");
  etcd = await EtcdMembers.startQuick(scope);
  const nowhere = await freePort();
  cluster = await WatchdogCluster.create(scope, {
    backends: [first, second],
    config: {
      backend_clustering_mode: "raw",
      wd_store: "etcd",
      wd_etcd_endpoints: etcd.endpoints,
    },
    configOf: (id) => ({
      failover_command: `${failover.path} node=${id} backend=%d`,
      ...(id === BLIND ? { backend_port1: nowhere } : {}),
    }),
  });
  await cluster.withDiagnostics(() => cluster.start());
}, 300_000);
afterAll(() => scope.close());

const claim = (title: string, body: () => Promise<void>) =>
  clusterTest(title, () => cluster.withDiagnostics(body), 150_000);

const untilSeen = (id: number, wanted: string) =>
  eventually(
    () => statuses(cluster.pgpool(id)),
    (found) => found === wanted,
    { deadlineMs: 60_000, what: `node ${id} to see the backends ${wanted}` },
  );

claim("what one node alone cannot reach is left out by that one alone", async () => {
  await cluster.untilAgreed();
  await untilSeen(BLIND, "up quarantine");
  for (const id of [0, 1]) expect(await statuses(cluster.pgpool(id))).not.toContain("down");
  expect(failover.calls()).toBe("");
});

claim(
  "an operator's command at any node runs on the leader, and is no failover for any node",
  async () => {
    const { id: leader } = await cluster.untilAgreed();
    const requested = leader === 0 ? 1 : 0;
    const order = (...words: string[]) => cluster.pgpool(requested).pcp(words);
    expect(await order("detach_node", "-n", "1")).toMatchObject({ code: 0, stderr: "" });
    for (const id of [0, 1, 2]) await untilSeen(id, "up down");
    for (const id of [0, 1, 2]) {
      const { summary } = JSON.parse((await cluster.pgpool(id).pcp(["status", "--json"])).stdout);
      const detach = summary.events.findLast(({ text }: { text: string }) =>
        text.includes(" is down"),
      );
      expect(detach).toMatchObject({ node_id: 1, failover: false });
    }
    expect(failover.calls()).toBe(`node=${leader} backend=1\n`);
    expect(await order("attach_node", "-n", "1")).toMatchObject({ code: 0, stderr: "" });
    for (const id of [0, 1]) await untilSeen(id, "up up");
  },
);

claim("what most of them cannot reach is detached for all, once, by the leader", async () => {
  const { id: leader } = await cluster.untilAgreed();
  second.close();
  for (const id of [0, 1, 2]) await untilSeen(id, "up down");
  expect(failover.calls()).toBe(`node=${leader} backend=1\n`.repeat(2));
});

claim("an etcd that was recreated is told by them how the servers are", async () => {
  await etcd.recreate();
  await eventually(
    async () => (await etcd.ctl("get", "--print-value-only", "/pgpool/backends")).stdout,
    (received) => received.includes('"statuses":[2,3]') || received.includes('"statuses":[1,3]'),
    { deadlineMs: 60_000, what: "the leader to write down the servers" },
  );
  await cluster.untilAgreed();
  for (const id of [0, 1, 2]) await untilSeen(id, "up down");
});

clusterTest(
  "one of two pgpools promotes a standby after the leader and the primary are lost",
  async () => {
    await using own = new Scope();
    const primary = await Postgres.create(own);
    const standby = await primary.createStandby();
    const pair = await WatchdogCluster.create(own, {
      programs: [undefined, undefined],
      backends: [primary, standby],
      config: {
        failover_method: "promote",
        recovery_user: superuser,
        wd_store: "etcd",
        wd_etcd_endpoints: etcd.endpoints,
        wd_etcd_prefix: "/pair/",
      },
    });
    await pair.withDiagnostics(async () => {
      await pair.start();
      const leader = await pair.untilAgreed();
      const survivor = pair.pgpool(1 - leader.id);
      await eventually(
        () => survivor.log(),
        (log) => log.includes("if node 0 is lost a standby will be promoted"),
        { what: "the survivor to sample the primary" },
      );
      await leader.pgpool.kill();
      await primary.kill();
      await eventually(
        () => standby.sql("SELECT WHERE NOT pg_is_in_recovery()"),
        (rows) => rows.length === 1,
        { deadlineMs: 60_000, what: "the standby to be promoted" },
      );
      expect(await statuses(survivor)).toStartWith("down");
    });
  },
  150_000,
);
