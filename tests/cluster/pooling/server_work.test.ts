/** Counts the statements that servers run for a web application with one login per request. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { cString, frame } from "../harness/raw_peer.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  const settings = { log_statement: "all" };
  primary = await Postgres.create(scope, { settings });
  standby = await primary.createSynchronousStandby();
  await primary.sql(
    `CREATE SCHEMA site; CREATE TABLE site.pages (n int); CREATE TABLE site.visits (n int);
    CREATE ROLE guest`,
  );
  const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends, config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const session = <T>(body: (client: RawClient) => Promise<T>) =>
  RawClient.session(pgpool.tcp, login, body);

async function run(client: RawClient, ...queries: readonly string[]) {
  for (const sql of queries) expect((await client.query(sql)).errors).toEqual([]);
}

/** Returns the log position after everything that the server has run so far. */
async function logPosition(server: Postgres) {
  const marker = `SELECT '${crypto.randomUUID()}'`;
  await server.sql(marker);
  await eventually(() => server.log().includes(marker));
  return server.log().indexOf(marker);
}

async function statementsOn(server: Postgres, work: () => Promise<unknown>) {
  const from = await logPosition(server);
  await work();
  const to = await logPosition(server);
  const log = server.log().slice(from, to);
  return log.match(/(?<=@test LOG: {2}(?:statement|execute \S+): ).+/g) ?? [];
}

const sets = [
  "SET client_encoding = 'LATIN1'",
  "SET datestyle = 'SQL, DMY'",
  "SET timezone = 'asia/tokyo'",
  "SET standard_conforming_strings = on",
  "SET bytea_output = escape",
  "SET client_min_messages = 'ERROR'",
  "SET search_path = site, public",
];
const write = "INSERT INTO site.visits VALUES (1)";

async function request(client: RawClient) {
  await run(client, ...sets, write);
  const { rows } = await client.query(
    "SELECT inet_server_port(), to_timestamp(86400), 'a'::bytea, count(*) FROM pages",
  );
  expect(rows).toEqual([[`${standby.port}`, "02/01/1970 09:00:00 JST", "a", "0"]]);
}

test("the primary runs only the login check and the write of a repeated request", async () => {
  // The first requests fill the caches, and show that no client calls currval().
  for (let i = 0; i < 120; i++) await session(request);
  // A periodic refresh can add statements to any request.
  const untilCount = (server: Postgres, count: number) =>
    eventually(
      () => statementsOn(server, () => session(request)),
      (statements) => statements.length === count,
    );
  await untilCount(primary, 2);
  await untilCount(standby, 1);
});

test.each(["query", "extended"] as const)(
  "a standby gets a setting with the next read: %s",
  async (protocol) => {
    await session(async (client) => {
      const sent = await statementsOn(standby, () => client[protocol]("SET work_mem = '7MB'"));
      // A catalog poll or an inspection may run meanwhile.
      expect(sent.filter((sql) => sql.includes("7MB"))).toEqual([]);
      const { rows } = await client.query("SELECT inet_server_port(), current_setting('work_mem')");
      expect(rows).toEqual([[`${standby.port}`, "7MB"]]);
    });
  },
);

test("repeated SETs get the same responses as from PostgreSQL", async () => {
  const queries = [
    ...sets.slice(0, 3),
    "SET timezone = 'nowhere'",
    `SET application_name = '${"long".repeat(20)}'`,
    "SELECT set_config('TimeZone', 'Europe/Rome', false)",
    "SET datestyle = ISO",
    ...["BEGIN", "SET timezone = 'GMT'", "ROLLBACK", "SHOW timezone", "SET timezone = 'GMT'"],
    "SET standard_conforming_strings = off",
    String.raw`SELECT 'it\'s', to_timestamp(0)`,
    "RESET timezone",
    ...["SET work_mem = 8192", "SHOW work_mem", "RESET work_mem", "SHOW work_mem"],
    "SELECT to_timestamp(0)",
  ];
  const responses = async (client: RawClient) => {
    const all = [];
    let inBlock = false;
    for (const sql of queries) {
      // Leave other settings on the only connection, unless this client holds it.
      if (!inBlock) await session(request);
      if (sql === "BEGIN" || sql === "ROLLBACK") inBlock = !inBlock;
      client.send(frame("Q", cString(sql)));
      all.push(await client.until("Z"));
    }
    return all;
  };
  const expected = await RawClient.session(primary, login, responses);
  for (let round = 0; round < 2; round++) expect(await session(responses)).toEqual(expected);
});

test("a cached RESET keeps the client's startup parameter", async () => {
  const workMemAfterReset = async (client: RawClient) => {
    await run(client, "SET work_mem = '9MB'", "RESET work_mem");
    return (await client.rows("SHOW work_mem"))[0];
  };
  for (let round = 0; round < 2; round++)
    expect(await session(workMemAfterReset)).toEqual({ work_mem: "4MB" });
  const parameters = { work_mem: "7MB" };
  expect(await RawClient.session(pgpool.tcp, { ...login, parameters }, workMemAfterReset)).toEqual(
    parameters,
  );
});

test("the server checks a repeated SET ROLE", async () => {
  await session((client) => run(client, "SET ROLE guest"));
  await session(request);
  await primary.sql("DROP ROLE guest");
  expect((await session((client) => client.query("SET ROLE guest"))).errors).toHaveLength(1);
});

test("a trigger's temporary table is found while an advisory lock pins the client", async () => {
  await session(async (client) => {
    const port = async () =>
      Number((await client.query("SELECT inet_server_port(), count(*) FROM pages")).rows[0]?.[0]);
    await run(
      client,
      "SET search_path = site",
      `CREATE FUNCTION hide() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN CREATE TEMP TABLE pages (); RETURN NULL; END';
      CREATE TRIGGER hide AFTER DELETE ON visits EXECUTE PROCEDURE hide()`,
      "SELECT pg_advisory_lock(1)",
    );
    for (let i = 0; i < 3; i++) expect(await port()).toBe(standby.port);
    await run(client, "DELETE FROM visits");
    expect(await port()).toBe(primary.port);
  });
});

test("a read that waits for an inspection is routed again if that finds a temporary table", async () => {
  const read = "SELECT count(*) FROM shadowed";
  // Restoring the startup parameter keeps the primary busy until the standby is ready.
  const parameters = { work_mem: "7MB" };
  await session((client) =>
    run(
      client,
      `CREATE TABLE shadowed (); CREATE FUNCTION shadow() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN CREATE TEMP TABLE shadowed AS SELECT 1; RESET work_mem; RETURN NULL; END';
      CREATE TRIGGER shadow AFTER DELETE ON shadowed EXECUTE PROCEDURE shadow()`,
    ),
  );
  for (let round = 0; round < 5; round++) {
    await RawClient.session(pgpool.tcp, { ...login, parameters }, async (client) => {
      await run(client, write, "SELECT pg_advisory_lock(2)");
      await run(client, read, read, read, read, "DELETE FROM shadowed");
      expect(await client.rows(read)).toEqual([{ count: "1" }]);
    });
  }
});
