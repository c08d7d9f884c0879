/** A former primary that still accepts writes must acknowledge no more commits. */

import { expect } from "bun:test";
import {
  pcp,
  primaryOf,
  rejoin,
  statuses,
  type TestCluster,
  untilStatuses,
  withPgpool,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { bind, execute, flush, parse, sync } from "../harness/messages.ts";
import { gatherResult } from "../harness/raw_client.ts";
import { cString, frame } from "../harness/raw_peer.ts";
import { untilWorkersLeft } from "../harness/worker_processes.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const rewindTest = await testNeeding("postgres (system)", "dist/pgpool");
const login = { user: superuser, database: "test" };
const insert = "INSERT INTO acked VALUES (1)";

/** Each begins a write, and returns the messages that would commit it. */
const writes: Record<string, (client: RawClient) => Promise<Uint8Array[]>> = {
  block: async (client) => {
    for (const sql of ["BEGIN", insert]) await client.rows(sql);
    return [frame("Q", cString("COMMIT"))];
  },
  relayed: async (client) => {
    for (let i = 0; i < 10; i++)
      for (const sql of ["BEGIN", "DELETE FROM acked", "COMMIT"]) await client.rows(sql);
    for (const sql of ["BEGIN", "DELETE FROM acked"]) await client.rows(sql);
    return [frame("Q", cString("COMMIT"))];
  },
  pipeline: async (client) => {
    client.send(parse("", insert), bind(""), execute(), flush);
    await client.until("C");
    return [sync];
  },
  copy: async (client) => {
    client.send(frame("Q", cString("COPY acked FROM STDIN")));
    await client.until("G");
    return [frame("d", Buffer.from("1\n")), frame("c")];
  },
};

/** Begins all writes, lets `depose` make node 1 the primary, and tries to commit them. */
async function expectNoCommit(
  { nodes, pgpool, scope }: TestCluster,
  depose: () => Promise<unknown>,
) {
  const connect = async () => {
    const client = await RawClient.login(pgpool.tcp, login);
    scope.defer(() => client.destroy());
    return client;
  };
  const idle = await connect();
  const begun = [];
  for (const [name, begin] of Object.entries(writes)) {
    const client = await connect();
    begun.push({ name, client, end: await begin(client) });
  }
  await depose();
  const codes: Record<string, string | undefined> = {};
  for (const { name, client, end } of begun) {
    client.send(...end);
    codes[name] = gatherResult(await client.until("Z")).errors[0]?.C;
  }
  expect(codes).toEqual({ block: "57P01", relayed: "57P01", pipeline: "57P01", copy: "57P01" });
  for (const client of [idle, ...begun.map(({ client }) => client)]) await client.rows(insert);
  const counts = nodes.map((node) => node.value("SELECT count(*) FROM acked"));
  expect(await Promise.all(counts)).toEqual(["0", "5"]);
}

async function createTable({ nodes: [primary, standby] }: TestCluster) {
  if (primary === undefined || standby === undefined) throw new Error("a server is missing");
  await primary.sql("CREATE TABLE acked (id int)");
  await standby.catchUpWith(primary);
  return { primary, standby };
}

for (const config of [
  { pool_mode: "session" },
  { pool_mode: "transaction", backend_weight1: 0, workers: 2 },
])
  pgTest(`a primary that may not be detached commits nothing, with ${JSON.stringify(config)}`, () =>
    withTestCluster(
      1,
      { ...config, backend_flag0: "DISALLOW_TO_FAILOVER" },
      async (testCluster) => {
        const { standby } = await createTable(testCluster);
        await expectNoCommit(testCluster, async () => {
          await standby.promote();
          await testCluster.pgpool.logged(/set new primary node: 1/);
          if ("workers" in config) await untilWorkersLeft(testCluster.nodes[0]);
        });
        expect(await statuses(testCluster.pgpool)).toBe("up up");
        expect(await testCluster.pgpool.sql("TABLE acked")).toHaveLength(5);
      },
    ),
  );

pgTest("the primary is detached when a node is attached that was promoted after it", () =>
  withTestCluster(1, {}, async (testCluster) => {
    const { standby } = await createTable(testCluster);
    await pcp(testCluster.pgpool, "detach_node", "1");
    await standby.promote();
    await expectNoCommit(testCluster, () => pcp(testCluster.pgpool, "attach_node", "1"));
    expect(await statuses(testCluster.pgpool)).toBe("down up");
  }),
);

pgTest(
  "a transaction continues when its own server is attached as an ALWAYS_PRIMARY node",
  async () => {
    await using scope = new Scope();
    const server = await Postgres.create(scope);
    await server.sql("CREATE TABLE acked (id int)");
    const config = { backend_flag0: "ALWAYS_PRIMARY" };
    await withPgpool(scope, [server, server], config, async ({ pgpool }) => {
      await pcp(pgpool, "detach_node", "0");
      expect(await primaryOf(pgpool)).toBe(1);
      const client = await RawClient.login(pgpool.tcp, login);
      scope.defer(() => client.destroy());
      for (const sql of ["BEGIN", insert]) await client.rows(sql);
      await pcp(pgpool, "attach_node", "0");
      expect(await primaryOf(pgpool)).toBe(0);
      for (const sql of [insert, "COMMIT", insert]) await client.rows(sql);
      expect(await server.value("SELECT count(*) FROM acked")).toBe("3");
    });
  },
);

rewindTest("without sr_check_period a former primary gets reads again when it is a standby", () => {
  const config = {
    sr_check_period: 0,
    backend_flag0: "DISALLOW_TO_FAILOVER",
    backend_weight1: 0,
  };
  return withTestCluster(
    1,
    config,
    async (testCluster) => {
      const { pgpool, scope } = testCluster;
      const { primary, standby } = await createTable(testCluster);
      const readPort = async () => {
        const [{ port } = {}] = await pgpool.sql("SELECT inet_server_port() AS port");
        return Number(port);
      };
      await pcp(pgpool, "detach_node", "1");
      await standby.promote();
      await pcp(pgpool, "attach_node", "1");
      expect(await readPort()).toBe(standby.port);
      await primary.stop();
      await rejoin(primary, standby, "server0", scope);
      await eventually(readPort, (port) => port === primary.port, { what: "a read on node 0" });
    },
    { settings: { wal_log_hints: "on" } },
  );
});

pgTest("a former primary that is attached does not replace one that fails to respond", () =>
  withTestCluster(1, { health_check_period: 0, connect_timeout: 1000 }, async (testCluster) => {
    const { pgpool } = testCluster;
    const { standby } = await createTable(testCluster);
    await standby.promote();
    await eventually(
      () => statuses(pgpool),
      (found) => found === "down up",
    );
    standby.suspend();
    await pcp(pgpool, "attach_node", "0").finally(() => standby.continue());
    expect(pgpool.log()).not.toContain("set new primary node: 0");
    expect(await primaryOf(pgpool)).toBe(1);
  }),
);

pgTest("only an operator can fail over to an older timeline", () =>
  withTestCluster(1, {}, async ({ nodes, pgpool }) => {
    await nodes[1]?.promote();
    await untilStatuses(pgpool, "down up");
    await pcp(pgpool, "attach_node", "0");
    await untilStatuses(pgpool, "up up");
    await nodes[1]?.kill();
    await pgpool.logged(/detaching node 0: it is a former primary.*Failover done.*Failover done/s);
    await pcp(pgpool, "attach_node", "0");
    await eventually(() => pgpool.sql("CREATE TABLE rolled_back ()"));
  }),
);
