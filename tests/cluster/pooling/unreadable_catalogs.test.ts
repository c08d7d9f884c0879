/** Session state is neither lost nor leaked if pgpool cannot read stored code, and few clients are pinned. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { untilUninspected } from "../harness/code_scan.ts";
import {
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  superuser,
} from "../harness/harness.ts";

const scope = new Scope();
let server: Postgres;
let pgpool: Pgpool;
let databases = 0;
let clients = 0;

beforeAll(async () => {
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql("CREATE USER app");
  const config = { pool_mode: "transaction", default_pool_size: 2 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const sets = (name: string) => `set_config('app.${name}', 'mine', false)`;
const enter = `CREATE FUNCTION enter() RETURNS text LANGUAGE sql AS $$SELECT ${sets("call")}$$`;
const storedCode = `${enter}; CREATE TYPE mood AS ENUM ('ok');
  CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM ${sets("trigger")}; RETURN NEW; END$$;
  CREATE TABLE stamped (); CREATE TRIGGER stamp BEFORE INSERT ON stamped FOR EACH ROW EXECUTE FUNCTION stamp();
  CREATE TABLE filled (x text DEFAULT ${sets("default")});
  CREATE TABLE checked (x int CHECK (${sets("check")} > ''));
  CREATE VIEW entering AS SELECT ${sets("view")};
  CREATE TABLE secured AS SELECT 1; ALTER TABLE secured ENABLE ROW LEVEL SECURITY;
  CREATE POLICY p ON secured USING (${sets("policy")} > '')`;

/** By the setting that each makes. */
const statements = {
  call: "SELECT enter()",
  trigger: "INSERT INTO stamped DEFAULT VALUES",
  default: "INSERT INTO filled DEFAULT VALUES",
  check: "INSERT INTO checked DEFAULT VALUES",
  view: "TABLE entering",
  policy: "TABLE secured",
};
const UNREADABLE = "stored code that cannot be read";

async function createDatabase(definitions: string, revoked?: string): Promise<string> {
  const database = `d${++databases}`;
  await server.sql(`CREATE DATABASE ${database}`);
  await server.sql(
    `CREATE TABLE plain (i int); ${definitions}; GRANT ALL ON SCHEMA public TO app;
     GRANT ALL ON ALL TABLES IN SCHEMA public TO app; ${revoked ? `REVOKE ALL ON ${revoked} FROM PUBLIC` : ""}`,
    database,
  );
  return database;
}

const asApp = <Result>(database: string, body: (client: RawClient) => Promise<Result>) =>
  RawClient.session(
    pgpool.tcp,
    { user: "app", database, parameters: { application_name: `c${++clients}` } },
    body,
  );

const settingOf = async (client: RawClient, name: string) =>
  (await client.query(`SELECT current_setting('app.${name}', true)`)).rows[0]?.[0] ?? "";

/** The client's next statement waits for its inspection. */
async function pinOf(client: RawClient): Promise<string> {
  const name = (await client.query("SHOW application_name")).rows[0]?.[0];
  const rows = await client.rows("SHOW pool_clients");
  return (
    rows.find((row) => row["application_name"] === name)?.["keeps_connection_for"] ?? "not listed"
  );
}

/** Returns the pin reason. */
async function expectIsolated(client: RawClient, database: string, name: string): Promise<string> {
  const pin = await pinOf(client);
  expect([name, await asApp(database, (other) => settingOf(other, name))]).toEqual([name, ""]);
  expect([name, await settingOf(client, name)]).toEqual([name, "mine"]);
  return pin;
}

/** An inspection is logged only after the client has its response. */
const untilScanned = (client: RawClient, sql: string) =>
  untilUninspected(server, () => client.rows(sql).then(() => client.rows("SELECT 1")));

const pinAfter = (database: string, sql: string) =>
  asApp(database, async (client) => {
    await client.rows(sql);
    return await pinOf(client);
  });

const writes = "call trigger default check";
const all = Object.keys(statements).join(" ");

test.each([
  ...["pg_enum", "pg_extension", "pg_language", "pg_attribute"].map((name) => [name, ""]),
  ...["pg_cast", "pg_class", "pg_inherits", "pg_namespace", "pg_operator"].map((name) => [
    name,
    "",
  ]),
  ...["pg_proc", "pg_attrdef", "pg_constraint", "pg_trigger", "pg_type"].map((name) => [
    name,
    writes,
  ]),
  ...["pg_policy", "pg_rewrite"].map((name) => [name, all]),
  ["FUNCTION pg_get_functiondef", ""],
  ["FUNCTION txid_current_snapshot", ""],
])("without %s, settings follow their client; pinned by: %s", async (revoked, expected) => {
  const database = await createDatabase(storedCode, revoked);
  const pinning: string[] = [];
  for (const [name, sql] of Object.entries(statements)) {
    await asApp(database, async (client) => {
      await client.rows(sql);
      if ((await expectIsolated(client, database, name)) !== "") pinning.push(name);
    });
  }
  expect(pinning.join(" ")).toBe(expected);
});

test("statements cost nothing without the catalogs that only optimizations need", async () => {
  const database = await createDatabase(
    `${storedCode}; CREATE FUNCTION one() RETURNS int STABLE RETURN 1;
     CREATE FUNCTION computed(key text) RETURNS text RETURN set_config('app.' || key, '', false);
     REVOKE ALL ON FUNCTION pg_get_functiondef FROM PUBLIC`,
    "pg_enum, pg_extension, pg_language",
  );
  await asApp(database, async (client) => {
    await untilScanned(client, "INSERT INTO plain SELECT one()");
    expect(await pinOf(client)).toBe("");
  });
});

test("without pg_proc, only statements that may reach a user-defined function pin", async () => {
  const database = await createDatabase(
    `${enter}; CREATE EXTENSION citext; CREATE EXTENSION "uuid-ossp";
     CREATE TABLE keyed (id uuid DEFAULT uuid_generate_v4()); CREATE VIEW simple AS TABLE plain;
     CREATE FUNCTION field(plain) RETURNS text RETURN enter()`,
    "pg_proc",
  );
  for (const sql of [
    "TABLE simple",
    "INSERT INTO keyed DEFAULT VALUES",
    "SELECT pg_size_pretty(1::int8), 'a'::citext = 'A' FROM plain",
  ])
    expect([sql, await pinAfter(database, sql)]).toEqual([sql, ""]);
  for (const sql of ["SELECT p.field FROM plain AS p", "DO 'BEGIN PERFORM enter(); END'"])
    expect([sql, await pinAfter(database, sql)]).toEqual([sql, UNREADABLE]);
});

test.each([
  ["a view", "CREATE VIEW v AS SELECT enter()", "TABLE v"],
  [
    "an operator",
    "CREATE FUNCTION f(int) RETURNS text RETURN enter(); CREATE OPERATOR ### (RIGHTARG = int, FUNCTION = f)",
    "SELECT ### 1",
  ],
  ["a domain", "CREATE DOMAIN d AS int CHECK (enter() > '')", "SELECT 1::d"],
])("without pg_proc, the function of %s pins", async (_, definition, sql) => {
  const database = await createDatabase(`${enter}; ${definition}`, "pg_proc");
  await asApp(database, async (client) => {
    await client.rows(sql);
    expect(await expectIsolated(client, database, "call")).toBe(UNREADABLE);
  });
});

test("readable code with a computed name pins if there is no model", async () => {
  const database = await createDatabase(
    "CREATE FUNCTION computed(key text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.' || key, 'mine', false)$$",
    "pg_inherits",
  );
  expect(await pinAfter(database, "TABLE plain")).toBe("");
  await asApp(database, async (client) => {
    await client.rows("SELECT computed('key')");
    expect(await expectIsolated(client, database, "key")).toBe(UNREADABLE);
  });
});

async function expectUnpinned(client: RawClient, database: string): Promise<void> {
  const pinAfterRead = () => client.rows("TABLE plain").then(() => pinOf(client));
  await eventually(pinAfterRead, (pin) => pin === "", { what: "the unpin" });
  await expectIsolated(client, database, "call");
}

test("a REVOKE after the scan pins, is reported once, and the reported GRANT unpins", async () => {
  const database = await createDatabase("");
  await asApp(database, async (client) => {
    await untilScanned(client, "TABLE plain");
    await server.sql("REVOKE SELECT ON pg_proc FROM PUBLIC", database);
    await client.rows(enter);
    await client.rows(statements.call);
    expect(await expectIsolated(client, database, "call")).toBe(UNREADABLE);

    const problem = `user "app" lacks privileges on pg_proc in database "${database}"`;
    const grant = 'GRANT SELECT ON TABLE pg_catalog.pg_proc TO "app";';
    const { stdout } = await runCommand([pgpool.program.path, "doctor", "-f", pgpool.configPath]);
    for (const report of [stdout.replace(/\s+/g, " "), pgpool.log()])
      expect(report.slice(report.indexOf(problem))).toContain(grant);

    await server.sql(grant, database);
    await expectUnpinned(client, database);
    expect(pgpool.log().match(new RegExp(`WARNING.*"${database}"`, "g"))).toHaveLength(1);
  });
});

test("a client is pinned while catalog queries time out", async () => {
  const database = await createDatabase(enter);
  await server.sql(`ALTER ROLE app IN DATABASE ${database} SET lock_timeout = 20`);
  await asApp(database, (client) =>
    RawClient.session(server, { user: superuser, database }, async (locker) => {
      await locker.rows("BEGIN; LOCK pg_policy");
      await client.rows(statements.call);
      expect(await expectIsolated(client, database, "call")).toBe(UNREADABLE);
      await pgpool.logged(
        new RegExp(`could not read the functions and views of database "${database}"`),
      );
      await locker.rows("COMMIT");
      await expectUnpinned(client, database);
    }),
  );
});

test("idle clients that a timeout has pinned release their connections to a waiting one", async () => {
  const database = await createDatabase(enter);
  await server.sql(`ALTER ROLE app IN DATABASE ${database} SET lock_timeout = 20`);
  await asApp(database, (first) =>
    asApp(database, async (second) => {
      await RawClient.session(server, { user: superuser, database }, async (locker) => {
        await locker.rows("BEGIN; LOCK pg_policy");
        for (const client of [first, second]) {
          await client.rows(statements.call);
          expect(await pinOf(client)).toBe(UNREADABLE);
        }
      });
      expect(await asApp(database, (third) => settingOf(third, "call"))).toBe("");
      expect([await settingOf(first, "call"), await settingOf(second, "call")]).toEqual([
        "mine",
        "mine",
      ]);
    }),
  );
});
