/** In-flight work stays atomic when a running primary is drained or replaced. */
// No second run: a transaction may have been committed in part.
import { describe, expect } from "bun:test";
import { rmSync } from "node:fs";
import {
  type Config,
  pcp,
  primaryOf,
  script,
  type Team,
  withPgpool,
} from "../harness/failover_stage.ts";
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
  body: (team: Team) => Promise<void>,
  more: Config = {},
) {
  await using scope = new Scope();
  const server = await createServer(scope);
  const nodes = [server, await server.createStandby(), server];
  const config = { backend_flag0: "ALWAYS_PRIMARY", backend_weight0: 0, backend_weight2: 0 };
  await withPgpool(scope, nodes, { ...config, pool_mode, ...more }, async (team) => {
    await writeFirst(team);
    await body(team);
  });
}

async function connect({ pgpool, scope }: Team): Promise<RawClient> {
  const client = await pgpool.loginWhole({ user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  return client;
}

/** Behind the first writes on a node pgpool reads the database's code. A session stays on its primary for that in any case. */
async function writeFirst(team: Team): Promise<void> {
  const client = await connect(team);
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
async function beginDrain(team: Team) {
  const order = pcp(team.pgpool, "detach_node", "0", "-g");
  await team.pgpool.logged(/DB node id: 0 is not used by this session any more/);
  return { order };
}

/** Logs in up to the question for the password. The result gives that, and sends `sql` as soon as the client is let in. */
async function beginLogin({ pgpool, nodes, scope }: Team) {
  const client = await RawClient.connect(pgpool.tcp, 60_000);
  scope.defer(() => client.destroy());
  client.send(startupPacket({ user: "ann", database: "test" }));
  await client.until("R");
  return async (sql: string) => {
    client.send(frame("p", cString("secret")));
    const greeting = client.until("Z");
    const answer = greeting.then(() => client.query(sql));
    await eventually(
      () => nodes[0]?.sql("SELECT FROM pg_stat_activity WHERE usename = 'ann'"),
      (rows) => rows?.length !== 0,
    );
    return { greeting, answer };
  };
}

const untilPrimary = ({ pgpool }: Team, wanted: number) =>
  eventually(
    () => primaryOf(pgpool),
    (node) => node === wanted,
  );

const notesOf = ({ nodes }: Team) =>
  nodes[0]?.value("SELECT string_agg(id::text, ' ' ORDER BY id) FROM notes");

describe.each(["session", "transaction"])("with pool_mode = %s", (mode) => {
  pgTest("a drain waits for the Sync of an implicit transaction", () =>
    withTwoAddresses(mode, async (team) => {
      const client = await connect(team);
      await runInSegment(client, "INSERT INTO notes VALUES (1)");
      const { order } = await beginDrain(team);
      await runInSegment(client, "INSERT INTO notes VALUES (2)");
      expect((await endSegment(client, "INSERT INTO notes VALUES (3)")).errors).toEqual([]);
      expect(await order).toMatchObject({ code: 0, stderr: "" });
      expect(await notesOf(team)).toBe("1 2 3");
    }),
  );

  pgTest("SET and BEGIN reach the former primary while a session still writes there", () =>
    withTwoAddresses(mode, async (team) => {
      const { pgpool } = team;
      await pcp(pgpool, "detach_node", "0");
      await untilPrimary(team, 2);
      await writeFirst(team);
      const [sets, begins, stays] = [await connect(team), await connect(team), await connect(team)];
      await runInSegment(sets, "INSERT INTO notes VALUES (1)");
      await runInSegment(begins, "INSERT INTO notes VALUES (2)");
      await stays.rows("CREATE TEMPORARY TABLE scratch ()");
      await pcp(pgpool, "attach_node", "0");
      await untilPrimary(team, 0);

      await endSegment(sets, "SET ROLE pg_monitor");
      const [role] = (await sets.query("SELECT current_user, txid_current()")).rows[0] ?? [];
      const { status } = await endSegment(begins, "BEGIN");
      await begins.rows("ROLLBACK");
      for (const sql of ["BEGIN", "INSERT INTO notes VALUES (3)", "ROLLBACK"])
        await stays.rows(sql);
      expect([role, status, await notesOf(team)]).toEqual(["pg_monitor", "T", "1"]);
    }),
  );

  pgTest("a login interrupted by a drain waits for the new primary", () =>
    withTwoAddresses(mode, async (team) => {
      const holder = await connect(team);
      for (const sql of ["BEGIN", "INSERT INTO notes VALUES (1)"]) await holder.rows(sql);
      const finishLogin = await beginLogin(team);
      const { order } = await beginDrain(team);
      const { answer } = await finishLogin("INSERT INTO notes VALUES (2)");
      await holder.rows("COMMIT");
      expect((await answer).errors).toEqual([]);
      expect(await order).toMatchObject({ code: 0, stderr: "" });
      expect(await notesOf(team)).toBe("1 2");
    }),
  );
});

pgTest(
  "a drained transaction gets a standby's connection from a pool whose clients wait for the drain",
  () =>
    withTwoAddresses(
      "transaction",
      async (team) => {
        const [drained, waiting] = [await connect(team), await connect(team)];
        for (const sql of ["BEGIN", "INSERT INTO notes VALUES (1)"]) await drained.rows(sql);
        const { order } = await beginDrain(team);
        await runInSegment(waiting, "SELECT 1");
        const written = endSegment(waiting, "INSERT INTO notes VALUES (2)");
        for (const sql of ["SET search_path = public", "COMMIT"]) await drained.rows(sql);
        expect((await written).errors).toEqual([]);
        expect(await order).toMatchObject({ code: 0, stderr: "" });
        expect(await notesOf(team)).toBe("1 2");
      },
      { default_pool_size: 1 },
    ),
);

pgTest("a login that waits for a promotion does not report a hot standby", async () => {
  await using scope = new Scope();
  const primary = await createServer(scope);
  const standby = await primary.createStandby();
  await withPgpool(scope, [primary, standby], {}, async (team) => {
    const [holder] = [await connect(team), await connect(team)];
    await holder.rows("BEGIN");
    const finishLogin = await beginLogin(team);
    const { order } = await beginDrain(team);
    const { greeting, answer } = await finishLogin("INSERT INTO notes VALUES (1)");
    await eventually(
      () => standby.sql("SELECT FROM pg_stat_activity WHERE usename = 'ann' AND state = 'idle'"),
      (rows) => rows.length !== 0,
    );
    await holder.rows("COMMIT");
    await standby.promote();
    const told = (await greeting).map(({ body }) => Buffer.from(body).toString());
    expect(told).not.toContain("in_hot_standby\0on\0");
    expect((await answer).errors).toEqual([]);
    expect(await order).toMatchObject({ code: 0, stderr: "" });
  });
});

pgTest("a login that begins without a primary waits for a search that starts later", async () => {
  await using scope = new Scope();
  const standby = await (await createServer(scope)).createStandby();
  // Without a lost primary an attachment asks the servers only once, so its command makes it last.
  const hold = script(scope, "hold", 'while [ -e "$0" ]; do sleep 0.05; done');
  const config = { backend_weight0: 0, backend_weight1: 0, failback_command: hold.path };
  await withPgpool(scope, [standby, standby, standby], config, async (team) => {
    const { pgpool } = team;
    await pcp(pgpool, "detach_node", "0");
    const finishLogin = await beginLogin(team);
    const order = pcp(pgpool, "attach_node", "0");
    await eventually(hold.calls, (calls) => calls !== "");
    const { answer } = await finishLogin("BEGIN READ WRITE");
    await standby.promote();
    rmSync(hold.path);
    expect(await answer).toMatchObject({ errors: [], status: "T" });
    expect(await order).toMatchObject({ code: 0, stderr: "" });
  });
});
