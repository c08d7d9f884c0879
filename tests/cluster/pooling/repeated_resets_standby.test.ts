/** Routing after a reset is the same whether pgpool or a server handled it. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;

async function start(own: Scope, settings = {}) {
  const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
  const config = { pool_mode: "transaction", default_pool_size: 1, ...settings };
  const started = await Pgpool.create(own, { backends, config });
  await started.untilServing();
  return started;
}

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope, { settings: { log_statement: "all" } });
  standby = await primary.createSynchronousStandby();
  await primary.sql(
    `CREATE TABLE t (n int); CREATE TABLE w (n int);
    CREATE FUNCTION advise() RETURNS int LANGUAGE plpgsql AS $$BEGIN RAISE DEBUG 'set a limit'; RETURN 1; END$$;
    CREATE FUNCTION hide() RETURNS void LANGUAGE plpgsql AS 'BEGIN CREATE TEMP TABLE t (n int); END'`,
  );
  pgpool = await start(scope);
}, 300_000);
afterAll(() => scope.close());

const reset = "DISCARD ALL";
const write = "INSERT INTO w VALUES (1)";
const runsOf = (text: string) => primary.log().split(`statement: ${text}`).length - 1;

async function run(client: RawClient, ...texts: readonly string[]) {
  for (const text of texts) expect((await client.query(text)).errors).toEqual([]);
}

async function portOfRead(client: RawClient) {
  return Number((await client.query("SELECT inet_server_port(), count(*) FROM t")).rows[0]?.[0]);
}

/** Repeats the work and a reset, until the primary has not heard of that reset. */
async function untilAnswered(client: RawClient, work: () => Promise<unknown>) {
  await eventually(async () => {
    await work();
    const before = runsOf(reset);
    await run(client, reset);
    const marker = `SELECT '${crypto.randomUUID()}'`;
    await primary.sql(marker);
    await eventually(() => primary.log().includes(marker));
    return runsOf(reset) === before;
  });
}

test("reads return to the standby after a function that only seems to set something", async () => {
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await untilAnswered(client, () => portOfRead(client));
    for (let i = 0; i < 4; i++) {
      await run(client, "SELECT advise()", reset);
      expect(await portOfRead(client)).toBe(standby.port);
    }
  });
});

test("check_temp_table = trace forgets a table that was dropped at the commit", async () => {
  await using own = new Scope();
  const tracing = await start(own, { check_temp_table: "trace" });
  await RawClient.session(tracing.tcp, login, async (client) => {
    await untilAnswered(client, () => portOfRead(client));
    await run(client, "BEGIN", "CREATE TEMP TABLE t () ON COMMIT DROP", "COMMIT");
    expect(await portOfRead(client)).toBe(primary.port);
    await run(client, reset);
    expect(await portOfRead(client)).toBe(standby.port);
  });
});

test("a temporary table of a function hides a table that was read before the reset", async () => {
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await untilAnswered(client, async () => {
      await run(client, write);
      await portOfRead(client);
      await portOfRead(client);
    });
    await run(client, "SELECT hide()");
    expect(await portOfRead(client)).toBe(primary.port);
  });
});

test("the resets of an application that writes and then reads eventually need no server", async () => {
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await untilAnswered(client, async () => {
      await run(client, write);
      await portOfRead(client);
    });
  });
});

test("so does a client whose reset must wait for its connection", async () => {
  const other = { ...login, parameters: { application_name: "other" } };
  await RawClient.session(pgpool.tcp, other, async (neighbour) => {
    await RawClient.session(pgpool.tcp, login, async (client) => {
      await untilAnswered(client, () => run(neighbour, write));
    });
  });
});
