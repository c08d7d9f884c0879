/** Behavior of the other pgpools while the leader runs a slow failover_command for the primary. */

import { expect } from "bun:test";
import { rmSync, writeFileSync } from "node:fs";
import { rotatedRows } from "../../runs.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import { EtcdMembers } from "../harness/etcd.ts";
import { type Config, Load, pcp, primaryOf, script } from "../harness/failover_fixture.ts";
import {
  eventually,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster, type WatchdogNode } from "../harness/watchdog_cluster.ts";

const tests = {
  watchdog: await testNeeding("postgres", "dist/pgpool"),
  etcd: await testNeeding("postgres", "dist/pgpool", "etcd"),
};
const tlsTest = await testNeeding("postgres", "dist/pgpool", "openssl");
type Store = keyof typeof tests;

async function storeConfig(scope: Scope, store: Store): Promise<Config> {
  if (store === "watchdog") return {};
  const { endpoints } = await EtcdMembers.startQuick(scope);
  return { wd_store: "etcd", wd_etcd_endpoints: endpoints };
}

/** Only the leader's word tells of a new primary, and failover_command runs until `endCommand`. */
async function fixture(scope: Scope, store: Store, config: Config = {}) {
  const primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (n int)");
  const standby = await primary.createStandby();
  const spare = await primary.createStandby();
  const mark = `${scope.dir}/held`;
  const holdCommand = () => writeFileSync(mark, "");
  const endCommand = () => rmSync(mark, { force: true });
  holdCommand();
  const failover = script(scope, "failover", `while test -e ${mark}; do sleep 0.05; done`);
  const cluster = await WatchdogCluster.create(scope, {
    backends: [primary, standby, spare],
    config: {
      ...(await storeConfig(scope, store)),
      sr_check_period: 0,
      health_check_max_retries: 0,
      // Otherwise a pgpool whose next check comes before the others' votes puts the node in quarantine, which changes %M.
      allow_multiple_failover_requests_from_node: true,
      ...config,
    },
    configOf: (id) => ({ failover_command: `${failover.path} ${id} %d %P %M %m` }),
  });
  scope.defer(endCommand);
  await cluster.withDiagnostics(() => cluster.start());
  const leader = await cluster.untilAgreed();
  const others = cluster.nodes.filter((node) => node !== leader);
  const connect = async ({ pgpool }: WatchdogNode) => {
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
    scope.defer(() => client.destroy());
    return client;
  };
  const untilCalls = (count: number) =>
    eventually(() => failover.calls().split("\n").length > count, undefined, {
      deadlineMs: 60_000,
    });
  const command = { failover, untilCalls, holdCommand, endCommand };
  return { primary, standby, spare, cluster, leader, others, connect, ...command };
}

const insert = "INSERT INTO t VALUES (1)";
const count = "SELECT count(*) FROM t";

/** Asks clients that are connected, since a login waits for the end of the failover. */
async function untilDown(clients: readonly RawClient[], node: number): Promise<void> {
  for (const client of clients) {
    await eventually(
      () => client.rows("SHOW pool_nodes"),
      ({ [node]: { status } = {} }) => status === "down",
    );
  }
}

async function untilPrimary(nodes: readonly WatchdogNode[], wanted: number): Promise<void> {
  for (const { pgpool } of nodes) {
    const isWanted = (id: number | undefined) => id === wanted;
    await eventually(() => primaryOf(pgpool), isWanted, { deadlineMs: 60_000 });
  }
}

for (const store of rotatedRows(["watchdog", "etcd"])) {
  tests[store](
    `${store}: clients of the others leave a detached primary at once, and wait for the next one`,
    async () => {
      await using scope = new Scope();
      const { primary, standby, cluster, leader, others, ...staged } = await fixture(scope, store);
      await cluster.withDiagnostics(async () => {
        const open = await Promise.all(others.map(staged.connect));
        const idle = await Promise.all(others.map(staged.connect));
        for (const client of open) await client.rows(`BEGIN; ${insert}`);
        const order = pcp(leader.pgpool, "promote_node", "1", "-s");
        await staged.untilCalls(1);
        // On a busy machine the leader may have given up waiting for them.
        const isLate = leader.pgpool.log().includes("may still use the detached primary");
        if (isLate) await untilDown(idle, 0);
        for (const client of open)
          expect((await client.query("COMMIT")).errors).toMatchObject([{ C: "57P01" }]);
        const writes = Promise.all([
          ...idle.map((client) => client.rows(insert)),
          ...others.map(async (node) => await (await staged.connect(node)).rows(insert)),
        ]);
        await standby.promote();
        staged.endCommand();
        await writes;
        expect(await order).toMatchObject({ code: 0, stderr: "" });
        expect([await primary.value(count), await standby.value(count)]).toEqual(["0", "4"]);
        expect(staged.failover.calls()).toBe(`${leader.id} 0 0 0 1\n`);

        // The leader dies during an operator's order. The next one runs no command, and finds the primary.
        staged.holdCommand();
        const lostOrder = pcp(leader.pgpool, "promote_node", "2", "-s", "--force");
        await staged.untilCalls(2);
        await untilDown(idle, 1);
        await leader.pgpool.kill();
        await lostOrder;
        await staged.spare.promote();
        await untilPrimary(others, 2);
        expect(staged.failover.calls()).toBe(`${leader.id} 0 0 0 1\n${leader.id} 1 1 1 2\n`);
      });
    },
    180_000,
  );
}

for (const [store, workers] of rotatedRows(
  [
    ["watchdog", 2],
    ["etcd", 1],
  ],
  1,
)) {
  tests[store](
    `${store}: clients of a pgpool in a smart stop follow a switchover, and it does not count for the quorum`,
    async () => {
      await using scope = new Scope();
      const { primary, standby, cluster, others, ...staged } = await fixture(scope, store, {
        workers,
      });
      const { leader: stopping } = staged;
      await cluster.withDiagnostics(async () => {
        const [open, idle] = [await staged.connect(stopping), await staged.connect(stopping)];
        await open.rows(`BEGIN; ${insert}`);
        stopping.pgpool.signal("SIGTERM");
        const leader = await cluster.untilAgreed(others.map(({ id }) => id));
        const order = pcp(leader.pgpool, "promote_node", "1", "-s");
        await staged.untilCalls(1);
        const isLate = leader.pgpool.log().includes("may still use the detached primary");
        if (isLate) await untilDown([idle], 0);
        expect((await open.query("COMMIT")).errors).toMatchObject([{ C: "57P01" }]);
        const write = idle.rows(insert);
        await standby.promote();
        staged.endCommand();
        await write;
        expect(await order).toMatchObject({ code: 0, stderr: "" });
        expect([await primary.value(count), await standby.value(count)]).toEqual(["0", "1"]);

        // The next one stops, and then a server.
        for (const node of others) if (node !== leader) await node.pgpool.stop("smart");
        await staged.spare.stop("immediate");
        await leader.pgpool.logged(/=== Quarantine done/, 60_000);
        expect(staged.failover.calls()).toBe(`${leader.id} 0 0 0 1\n`);

        // An operator's order needs no quorum. The leader waits for an answer, and no other pgpool is left.
        const before = leader.pgpool.log().length;
        stopping.pgpool.signal("SIGSTOP");
        await pcp(leader.pgpool, "detach_node", "1").finally(() =>
          stopping.pgpool.signal("SIGCONT"),
        );
        expect(leader.pgpool.log().slice(before)).toContain("may still use the detached primary");
        await untilDown([idle], 1);
        for (const client of [open, idle]) client.destroy();
        expect(await eventually(() => stopping.pgpool.end)).toBe("exit 0");
      });
    },
    180_000,
  );
}

tests.watchdog(
  "a forwarded switchover or detach that would lose commits is rolled back with the reason",
  async () => {
    await using scope = new Scope();
    const { primary, cluster, others, failover } = await fixture(scope, "watchdog");
    await cluster.withDiagnostics(async () => {
      const [{ pgpool }] = others as [WatchdogNode];
      await primary.sql("CREATE TABLE acked (id int)");
      const direct = new Load({ tcp: { host: primary.host, port: primary.port } }, 1);
      scope.defer(() => direct.stop());
      await direct.untilAcked(1);
      const reason = "node 0 still receives writes";
      expect((await pcp(pgpool, "promote_node", "1", "-s")).stderr).toContain(reason);
      await untilPrimary(cluster.nodes, 0);
      expect((await pcp(pgpool, "detach_node", "0")).stderr).toContain(reason);
      await untilPrimary(cluster.nodes, 0);
      expect(failover.calls()).toBe("");
    });
  },
  180_000,
);

tests.watchdog(
  "logins at a pgpool that starts during the leader's failover wait for the next primary",
  async () => {
    await using scope = new Scope();
    const { standby, cluster, leader, others, ...staged } = await fixture(scope, "watchdog");
    await cluster.withDiagnostics(async () => {
      const [joining] = others as [WatchdogNode];
      const order = pcp(leader.pgpool, "promote_node", "1", "-s");
      await staged.untilCalls(1);
      await joining.pgpool.stop();
      await joining.pgpool.start();
      const write = staged.connect(joining).then((client) => client.query(insert));
      const refusal = await joining.pgpool.pcp(["recovery_node", "-n", "0"]);
      await standby.promote();
      staged.endCommand();
      expect(await write).toMatchObject({ errors: [], tags: ["INSERT 0 1"] });
      expect(refusal.stderr).toContain("failover is in progress");
      await order;
    });
  },
  180_000,
);

tlsTest(
  "a smart stop after an upgrade: clients of the old process follow the failover of a leader that is upgraded too",
  async () => {
    await using scope = new Scope();
    const ca = await CertificateAuthority.create(scope, "watchdogs");
    const { cert, key } = await ca.issue("a watchdog");
    const { primary, standby, cluster, leader, others, ...staged } = await fixture(
      scope,
      "watchdog",
      {
        wd_authkey: "one for all",
        wd_ssl: true,
        wd_ssl_cert: cert,
        wd_ssl_key: key,
        wd_ssl_ca_cert: ca.cert,
      },
    );
    await cluster.withDiagnostics(async () => {
      const [stopping] = others as [WatchdogNode];
      const client = await staged.connect(stopping);
      expect(await stopping.upgrade()).toMatchObject({ code: 0 });
      const { pid } = stopping;
      if (pid === undefined) throw new Error("the new process does not run");
      process.kill(pid, "SIGTERM");
      await leader.untilView(/SHUTDOWN/);
      expect(await leader.upgrade()).toMatchObject({ code: 0 });
      await primary.stop("immediate");
      await staged.untilCalls(1);
      await untilDown([client], 0);
      const write = client.rows(insert);
      await standby.promote();
      staged.endCommand();
      await write;
      expect(await standby.value(count)).toBe("1");
      client.destroy();
      await eventually(() => stopping.pid === undefined);
    });
  },
  180_000,
);

tests.watchdog(
  "the next leader repeats a failover on which the pgpools had agreed, if nobody was promoted",
  async () => {
    await using scope = new Scope();
    const { primary, standby, cluster, leader, others, ...staged } = await fixture(
      scope,
      "watchdog",
    );
    await cluster.withDiagnostics(async () => {
      await primary.stop("immediate");
      await staged.untilCalls(1);
      // The leader waits only half a second for the others to hear of it.
      for (const { pgpool } of others) await eventually(() => pgpool.status().startsWith("down"));
      await leader.pgpool.kill();
      await staged.untilCalls(2);
      const next = await cluster.untilAgreed(others.map(({ id }) => id));
      await standby.promote();
      staged.endCommand();
      await untilPrimary(others, 1);
      expect(staged.failover.calls()).toBe(`${leader.id} 0 0 0 1\n${next.id} 0 0 0 1\n`);
    });
  },
  180_000,
);

for (const store of rotatedRows(["watchdog", "etcd"])) {
  tests[store](
    `${store}: while the leader searches for a primary clients of the others wait, and the next leader goes on`,
    async () => {
      await using scope = new Scope();
      const { primary, standby, cluster, leader, others, ...staged } = await fixture(scope, store, {
        pool_mode: "transaction",
        search_primary_node_timeout: 0,
      });
      await cluster.withDiagnostics(async () => {
        const idle = await Promise.all(others.map(staged.connect));
        staged.endCommand();
        await primary.stop("immediate");
        await leader.pgpool.logged(/=== Failover done/, 60_000);
        // A login waits until its pgpool has heard of that.
        for (const node of others) await staged.connect(node);
        const writes = Promise.all(idle.map((client) => client.query(insert)));
        await leader.pgpool.kill();
        await staged.untilCalls(2);
        await standby.promote();
        expect((await writes).map(({ tags }) => tags)).toEqual([["INSERT 0 1"], ["INSERT 0 1"]]);
      });
    },
    180_000,
  );
}

tests.watchdog(
  "statements at the others go on waiting while the leader attaches the former primary",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    await primary.sql("CREATE TABLE t (n int)");
    const mark = `${scope.dir}/held`;
    writeFileSync(mark, "");
    const failback = script(scope, "failback", `while test -e ${mark}; do sleep 0.05; done`);
    const cluster = await WatchdogCluster.create(scope, {
      // Without a primary, statements go to the node of the lowest id.
      backends: [await primary.createStandby(), primary],
      config: { pool_mode: "transaction", sr_check_period: 0, failback_command: failback.path },
    });
    const endCommand = () => rmSync(mark, { force: true });
    scope.defer(endCommand);
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      const leader = await cluster.untilAgreed();
      const others = cluster.nodes.filter((node) => node !== leader);
      const [{ pgpool }, joining] = others as [WatchdogNode, WatchdogNode];
      await eventually(async () => (await primaryOf(pgpool)) === 1);
      const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
      scope.defer(() => client.destroy());
      await pcp(leader.pgpool, "detach_node", "1");
      await leader.pgpool.logged(/=== Failover done/, 60_000);
      const write = client.query(insert);
      const attached = pcp(leader.pgpool, "attach_node", "1");
      await eventually(() => failback.calls() !== "");
      // A pgpool that joins gets the status for which the others ask every second.
      await joining.pgpool.stop();
      await joining.pgpool.start();
      expect((await joining.pgpool.show("pool_nodes"))[1]).toMatchObject({ status: "down" });
      endCommand();
      await attached;
      expect(await write).toMatchObject({ errors: [], tags: ["INSERT 0 1"] });
    });
  },
  180_000,
);
