/** In-flight work stays atomic when a running primary is drained or replaced. */
import { describe, expect } from "bun:test";
import { rmSync } from "node:fs";
import {
  type Config,
  pcp,
  primaryOf,
  script,
  type TestCluster,
  withPgpool,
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
import { cString, frame, startupPacket } from "../harness/raw_peer.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const statement = (sql: string) => [parse("", sql), bind(""), execute()];

async function createServer(scope: Scope): Promise<Postgres> {
  const hba = ["host all ann 127.0.0.1/32 password", "host all all 127.0.0.1/32 trust"];
  const server = await Postgres.create(scope, { hba });
  await server.createRole("ann", "secret");
  await server.sql("CREATE TABLE notes (id int); GRANT ALL ON notes TO ann");
  return server;
}

/** Nodes 0 and 2 are two addresses of the primary, of which 0 is preferred. Node 1 serves the reads. */
async function withTwoAddresses(
  pool_mode: string,
  body: (testCluster: TestCluster) => Promise<void>,
  more: Config = {},
) {
  await using scope = new Scope();
  const server = await createServer(scope);
  const nodes = [server, await server.createStandby(), server];
  const config = { backend_flag0: "ALWAYS_PRIMARY", backend_weight0: 0, backend_weight2: 0 };
  await withPgpool(scope, nodes, { ...config, pool_mode, ...more }, async (testCluster) => {
    await writeFirst(testCluster);
    await body(testCluster);
  });
}

async function connect({ pgpool, scope }: TestCluster): Promise<RawClient> {
  const client = await pgpool.loginAllNodes({ user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  return client;
}

/** After the first writes on a node pgpool reads the database's code. A session stays on its primary for that in any case. */
async function writeFirst(testCluster: TestCluster): Promise<void> {
  const client = await connect(testCluster);
  for (let i = 0; i < 3; i++) await client.rows("INSERT INTO notes SELECT 0 WHERE false");
}

/** Runs a statement without a Sync, so that its implicit transaction stays open. */
async function runInSegment(client: RawClient, sql: string): Promise<void> {
  client.send(...statement(sql), flush);
  expect(gatherResult(await client.until("C", "E")).errors).toEqual([]);
}

async function endSegment(client: RawClient, sql: string) {
  client.send(...statement(sql), sync);
  return gatherResult(await client.until("Z"));
}

/** Returns when sessions see that node 0 is drained, which the first client shows by leaving it at once. */
async function beginDrain(testCluster: TestCluster) {
  const order = pcp(testCluster.pgpool, "detach_node", "0", "-g");
  await testCluster.pgpool.logged(/DB node id: 0 is not used by this session any more/);
  return { order };
}

/** Logs in up to the question for the password. The result gives that, and sends `sql` as soon as the client is let in. */
async function beginLogin({ pgpool, nodes, scope }: TestCluster) {
  const client = await RawClient.connect(pgpool.tcp, 60_000);
  scope.defer(() => client.destroy());
  client.send(startupPacket({ user: "ann", database: "test" }));
  await client.until("R");
  return async (sql: string) => {
    client.send(frame("p", cString("secret")));
    const greeting = client.until("Z");
    const response = greeting.then(() => client.query(sql));
    await eventually(
      () => nodes[0]?.sql("SELECT FROM pg_stat_activity WHERE usename = 'ann'"),
      (rows) => rows?.length !== 0,
    );
    return { greeting, response };
  };
}

const untilPrimary = ({ pgpool }: TestCluster, wanted: number) =>
  eventually(
    () => primaryOf(pgpool),
    (node) => node === wanted,
  );

const notesOf = ({ nodes }: TestCluster) =>
  nodes[0]?.value("SELECT string_agg(id::text, ' ' ORDER BY id) FROM notes");

describe.each(["session", "transaction"])("with pool_mode = %s", (mode) => {
  pgTest("a drain waits for the Sync of an implicit transaction", () =>
    withTwoAddresses(mode, async (testCluster) => {
      const client = await connect(testCluster);
      await runInSegment(client, "INSERT INTO notes VALUES (1)");
      const { order } = await beginDrain(testCluster);
      await runInSegment(client, "INSERT INTO notes VALUES (2)");
      expect((await endSegment(client, "INSERT INTO notes VALUES (3)")).errors).toEqual([]);
      expect(await order).toMatchObject({ code: 0, stderr: "" });
      expect(await notesOf(testCluster)).toBe("1 2 3");
    }),
  );

  pgTest("SET and BEGIN reach the former primary while a session still writes there", () =>
    withTwoAddresses(mode, async (testCluster) => {
      const { pgpool } = testCluster;
      await pcp(pgpool, "detach_node", "0");
      await untilPrimary(testCluster, 2);
      await writeFirst(testCluster);
      const [sets, begins, stays] = [
        await connect(testCluster),
        await connect(testCluster),
        await connect(testCluster),
      ];
      await runInSegment(sets, "INSERT INTO notes VALUES (1)");
      await runInSegment(begins, "INSERT INTO notes VALUES (2)");
      await stays.rows("CREATE TEMPORARY TABLE scratch ()");
      await pcp(pgpool, "attach_node", "0");
      await untilPrimary(testCluster, 0);

      await endSegment(sets, "SET ROLE pg_monitor");
      const [role] = (await sets.query("SELECT current_user, txid_current()")).rows[0] ?? [];
      const { status } = await endSegment(begins, "BEGIN");
      await begins.rows("ROLLBACK");
      for (const sql of ["BEGIN", "INSERT INTO notes VALUES (3)", "ROLLBACK"])
        await stays.rows(sql);
      expect([role, status, await notesOf(testCluster)]).toEqual(["pg_monitor", "T", "1"]);
    }),
  );

  pgTest("a login interrupted by a drain waits for the new primary", () =>
    withTwoAddresses(mode, async (testCluster) => {
      const holder = await connect(testCluster);
      for (const sql of ["BEGIN", "INSERT INTO notes VALUES (1)"]) await holder.rows(sql);
      const finishLogin = await beginLogin(testCluster);
      const { order } = await beginDrain(testCluster);
      const { response } = await finishLogin("INSERT INTO notes VALUES (2)");
      await holder.rows("COMMIT");
      expect((await response).errors).toEqual([]);
      expect(await order).toMatchObject({ code: 0, stderr: "" });
      expect(await notesOf(testCluster)).toBe("1 2");
    }),
  );
});

pgTest(
  "a drained transaction gets a standby's connection from a pool whose clients wait for the drain",
  () =>
    withTwoAddresses(
      "transaction",
      async (testCluster) => {
        const [drained, waiting] = [await connect(testCluster), await connect(testCluster)];
        for (const sql of ["BEGIN", "INSERT INTO notes VALUES (1)"]) await drained.rows(sql);
        const { order } = await beginDrain(testCluster);
        await runInSegment(waiting, "SELECT 1");
        const written = endSegment(waiting, "INSERT INTO notes VALUES (2)");
        for (const sql of ["SET search_path = public", "COMMIT"]) await drained.rows(sql);
        expect((await written).errors).toEqual([]);
        expect(await order).toMatchObject({ code: 0, stderr: "" });
        expect(await notesOf(testCluster)).toBe("1 2");
      },
      { default_pool_size: 1 },
    ),
);

pgTest("a login that waits for a promotion does not report a hot standby", async () => {
  await using scope = new Scope();
  const primary = await createServer(scope);
  const standby = await primary.createStandby();
  await withPgpool(scope, [primary, standby], {}, async (testCluster) => {
    const [holder] = [await connect(testCluster), await connect(testCluster)];
    await holder.rows("BEGIN");
    const finishLogin = await beginLogin(testCluster);
    const { order } = await beginDrain(testCluster);
    const { greeting, response } = await finishLogin("INSERT INTO notes VALUES (1)");
    await eventually(
      () => standby.sql("SELECT FROM pg_stat_activity WHERE usename = 'ann' AND state = 'idle'"),
      (rows) => rows.length !== 0,
    );
    await holder.rows("COMMIT");
    await standby.promote();
    const received = (await greeting).map(({ body }) => Buffer.from(body).toString());
    expect(received).not.toContain("in_hot_standby\0on\0");
    expect((await response).errors).toEqual([]);
    expect(await order).toMatchObject({ code: 0, stderr: "" });
  });
});

pgTest("a login that begins without a primary waits for a search that starts later", async () => {
  await using scope = new Scope();
  const standby = await (await createServer(scope)).createStandby();
  // Without a lost primary an attachment asks the servers only once, so its command makes it last.
  const hold = script(scope, "hold", 'while [ -e "$0" ]; do sleep 0.05; done');
  const config = { backend_weight0: 0, backend_weight1: 0, failback_command: hold.path };
  await withPgpool(scope, [standby, standby, standby], config, async (testCluster) => {
    const { pgpool } = testCluster;
    await pcp(pgpool, "detach_node", "0");
    const finishLogin = await beginLogin(testCluster);
    const order = pcp(pgpool, "attach_node", "0");
    await eventually(hold.calls, (calls) => calls !== "");
    const { response } = await finishLogin("BEGIN READ WRITE");
    await standby.promote();
    rmSync(hold.path);
    expect(await response).toMatchObject({ errors: [], status: "T" });
    expect(await order).toMatchObject({ code: 0, stderr: "" });
  });
});
