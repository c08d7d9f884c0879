/** A planned promotion through failover_command loses no commit unless it is forced. */
import { expect } from "bun:test";
import { rmSync, writeFileSync } from "node:fs";
import {
  expectAllAcked,
  Load,
  pcp,
  primaryOf,
  script,
  statuses,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");

type Fixture = {
  readonly pgpool: Pgpool;
  readonly nodes: readonly [Postgres, Postgres, Postgres];
  calls(): string;
  /** While this file exists, the script promotes nothing. */
  readonly offFile: string;
};

/** failover_command promotes %m when it replaces the primary. */
function clusterTest(
  name: string,
  body: (fixture: Fixture) => Promise<void>,
  overrides = {},
  user = superuser,
) {
  const config = { sr_check_user: superuser, search_primary_node_timeout: 1, ...overrides };
  test(
    name,
    () =>
      withTestCluster(2, config, async ({ nodes, pgpool, scope }) => {
        const offFile = `${scope.dir}/off`;
        const psql = `${nodes[0]?.program("psql")} -h 127.0.0.1 -p $4 -U ${superuser} postgres`;
        const promote = `[ $1 != $2 ] || [ -e ${offFile} ] || ${psql} -c 'SELECT pg_promote()'`;
        const { path, calls } = script(scope, "failover", promote);
        await nodes[0]?.sql("CREATE ROLE unprivileged LOGIN");
        pgpool.reload({ failover_command: `${path} %d %P %m %r`, sr_check_user: user });
        await eventually(
          () => pgpool.pcp(["promote_node", "-s", "--dry-run", "1"]),
          ({ code }) => code === 0,
        );
        await nodes[0]?.sql("CREATE TABLE acked (id int)");
        await body({ pgpool, nodes: nodes as Fixture["nodes"], calls, offFile });
      }),
    120_000,
  );
}

async function stopStreaming(standby: Postgres): Promise<void> {
  await standby.sql("ALTER SYSTEM SET primary_conninfo = ''");
  await standby.reload();
  await eventually(
    () => standby.sql("SELECT FROM pg_stat_wal_receiver"),
    (rows) => rows.length === 0,
  );
}

const INSERT = "INSERT INTO acked SELECT generate_series(1, 1000)";
const LAG = /node 1 is \d+ kB behind node 0/;

clusterTest("a lagging standby is promoted only by force", async ({ pgpool, nodes, calls }) => {
  await stopStreaming(nodes[1]);
  await nodes[0].sql(INSERT);
  const refusals = await Promise.all([
    pcp(pgpool, "promote_node", "1", "-s"),
    pcp(pgpool, "promote_node", "1", "-s", "--dry-run"),
    pcp(pgpool, "detach_node", "0"),
  ]);
  for (const { stderr } of refusals) expect(stderr).toMatch(LAG);
  expect((await pcp(pgpool, "promote_node", "1", "--force")).stderr).toContain("use a switchover");
  expect([calls(), await statuses(pgpool)]).toEqual(["", "up up up"]);

  expect(await pcp(pgpool, "promote_node", "1", "-s", "--force")).toMatchObject({ code: 0 });
  expect(await primaryOf(pgpool)).toBe(1);
});

clusterTest("commits after the check survive, or nothing is promoted", async (fixture) => {
  const { pgpool, nodes, calls } = fixture;
  const direct = new Load({ tcp: { host: nodes[0].host, port: nodes[0].port } }, 1);
  await direct.untilAcked(10);
  const { stderr } = await pcp(pgpool, "promote_node", "2", "-s").finally(() => direct.stop());
  expect(stderr).toContain("still receives writes");
  expect([calls(), await primaryOf(pgpool)]).toEqual(["", 0]);
  await pgpool.sql("TRUNCATE acked");

  // The target stays behind by this much, and commits need not even be flushed.
  await nodes[2].sql("ALTER SYSTEM SET recovery_min_apply_delay = '500ms'");
  await nodes[0].sql("ALTER SYSTEM SET synchronous_commit = off");
  await nodes[0].sql("ALTER SYSTEM SET wal_writer_delay = '500ms'");
  for (const node of nodes) await node.reload();
  const load = new Load(pgpool, 4);
  try {
    await load.untilAcked(50);
    expect(await pcp(pgpool, "promote_node", "2", "-s")).toMatchObject({ code: 0, stderr: "" });
    await load.untilAcked(load.acked.length + 50);
  } finally {
    await load.stop();
  }
  await expectAllAcked(load, nodes[2]);
});

/** Survives the first cancel request that arrives during its sleep. */
const BATCH_JOB = `DO $$ DECLARE canceled boolean := false; BEGIN LOOP
  INSERT INTO acked VALUES (1); COMMIT;
  BEGIN PERFORM pg_sleep(0.05);
  EXCEPTION WHEN query_canceled THEN IF canceled THEN RAISE; END IF; canceled := true; END;
END LOOP; END $$`;
const LONG_WRITE =
  "WITH new AS (INSERT INTO acked VALUES (2) RETURNING id) SELECT pg_sleep(600) FROM new";

for (const overrides of [{ pool_mode: "session" }, { pool_mode: "transaction", workers: 2 }]) {
  clusterTest(
    `${overrides.pool_mode} pooling: a switchover cancels its clients' statements without privileges`,
    async ({ pgpool, nodes: [primary] }) => {
      const login = { user: superuser, database: "test" };
      const jobs = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
      const untilJobs = (count: number) =>
        eventually(
          () => primary.sql(jobs),
          ({ length }) => length === count,
        );

      const direct = await RawClient.login({ path: primary.socketPath }, login);
      await direct.rows("BEGIN; INSERT INTO acked VALUES (0)");
      expect((await pcp(pgpool, "promote_node", "1", "-s")).stderr).toMatch(
        /writes from process \d+ \(user "\w+", .*stop direct clients/s,
      );
      await direct.terminate();

      const clients = [];
      for (const sql of [LONG_WRITE, LONG_WRITE, BATCH_JOB]) {
        const client = await RawClient.login(pgpool.tcp, login);
        client.query(sql).catch(() => {});
        clients.push(client);
      }
      await untilJobs(3);
      clients[0]?.destroy();
      expect(await pcp(pgpool, "promote_node", "1", "-s")).toMatchObject({ code: 0, stderr: "" });
      await untilJobs(0);
      for (const client of clients) client.destroy();
    },
    overrides,
    "unprivileged",
  );
}

clusterTest("without a primary, a forced promotion runs the script", async (fixture) => {
  const { pgpool, nodes, calls, offFile } = fixture;
  writeFileSync(offFile, "");
  expect(await pcp(pgpool, "detach_node", "0")).toMatchObject({ code: 0, stderr: "" });
  await untilStatuses(pgpool, "down up up");
  rmSync(offFile);
  const force = () => pcp(pgpool, "promote_node", "2", "--force");
  expect((await force()).stderr).toContain("node 0 is running as a primary");
  await nodes[0].kill();
  expect(await force()).toMatchObject({ code: 0, stderr: "" });
  expect(calls()).toEndWith(`0 0 2 ${nodes[2].port}\n`);
  await pgpool.sql(INSERT);
});
