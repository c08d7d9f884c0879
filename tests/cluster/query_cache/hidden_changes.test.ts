/** Changes that the parser does not see: DDL inside functions, and SET in a query string that is streamed. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope, superuser } from "../harness/harness.ts";
import { run } from "../harness/replicated_fixture.ts";

const scope = new Scope();
const login = { user: superuser, database: "test" };
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE TABLE history (i int); CREATE TABLE tenants (name text);
    CREATE FUNCTION log_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO history VALUES (1); RETURN NULL; END';
    CREATE FUNCTION audit(t text) RETURNS void LANGUAGE plpgsql AS
      $$BEGIN EXECUTE format('CREATE TRIGGER a AFTER INSERT ON %s EXECUTE FUNCTION log_row()', t); END$$;
    CREATE FUNCTION nested(t text) RETURNS void RETURN audit(t);
    CREATE FUNCTION exec(sql text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE sql; END';
    CREATE FUNCTION add_tenant() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.nested(NEW.name); RETURN NULL; END';
    CREATE TRIGGER a AFTER INSERT ON tenants FOR EACH ROW EXECUTE FUNCTION add_tenant()`);
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

async function start(own: Scope, config: object, backends = [primary, standby]) {
  const pgpool = await Pgpool.create(own, { backends, config: { backend_weight0: 0, ...config } });
  await pgpool.untilServing();
  return pgpool;
}

test.each([
  ["a function", ["SELECT audit('item')"]],
  ["a prepared statement", ["PREPARE p AS SELECT nested('item')", "EXECUTE p"]],
  ["a trigger", ["INSERT INTO tenants VALUES ('item')"]],
])("the query cache follows a trigger that %s creates", async (_, statements) => {
  await using own = new Scope();
  await primary.sql("DROP TABLE IF EXISTS item; CREATE TABLE item (i int); TRUNCATE history");
  const pgpool = await start(own, { memory_cache_enabled: true }, [primary]);
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await run(client, "BEGIN", ...statements);
    // Another session loads the catalog before the commit.
    await RawClient.session(pgpool.tcp, login, (other) => run(other, "SELECT * FROM history"));
    await run(client, "COMMIT");
    await eventually(async () => {
      await run(client, "SELECT * FROM history");
      return Number((await client.rows("SHOW pool_cache"))[0]?.["num_cache_hits"]);
    }, Boolean);
    await run(client, "INSERT INTO item VALUES (1)");
    expect(await client.rows("SELECT * FROM history")).toHaveLength(1);
  });
});

test.each(["", "; SELECT 1"])(
  "routing follows a function that makes a table unlogged%s",
  async (rest) => {
    await using own = new Scope();
    await primary.sql("DROP TABLE IF EXISTS u; CREATE TABLE u AS SELECT 1");
    await RawClient.session((await start(own, {})).tcp, login, async (client) => {
      await run(client, "SELECT * FROM u", `SELECT exec('ALTER TABLE u SET UNLOGGED')${rest}`);
      expect(await client.rows("SELECT * FROM u")).toHaveLength(1);
    });
  },
);

test("native replication follows a default that a function or procedure adds", async () => {
  await using own = new Scope();
  const replica = await Postgres.create(own);
  const pgpool = await start(own, { backend_clustering_mode: "native_replication" }, [
    primary,
    replica,
  ]);
  const body = (column: string) =>
    `LANGUAGE sql AS 'ALTER TABLE n ALTER ${column} SET DEFAULT clock_timestamp()'`;
  const insert = "INSERT INTO n DEFAULT VALUES";
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await run(client, "CREATE TABLE n (a timestamptz, b timestamptz)");
    await run(
      client,
      `CREATE FUNCTION f() RETURNS void ${body("a")}`,
      `CREATE PROCEDURE p() ${body("b")}`,
    );
    await run(client, insert, "SELECT f()", insert, "CALL p()", insert);
  });
  expect(await replica.sql("TABLE n")).toEqual(await primary.sql("TABLE n"));
});

test.each(["session", "transaction"])(
  "a setting in a 5 MB query string lasts in %s mode",
  async (pool_mode) => {
    await using own = new Scope();
    const pgpool = await start(own, { pool_mode });
    const long = `SELECT length('${"x".repeat(5e6)}')`;
    const after = (send: (client: RawClient) => Promise<unknown>) =>
      pgpool.sessionAllNodes(login, async (client) => {
        await send(client);
        return client.rows(
          "SELECT current_setting('app.id', true) AS id, inet_server_port() AS port",
        );
      });
    for (const sql of [
      `${long}; SET app.id = 7`,
      `${long}; DO $$BEGIN SET app.id = 7; END$$; ${long}`,
    ])
      expect(await after((client) => client.rows(sql))).toMatchObject([{ id: "7" }]);
    const call = `${long}, set_config('app.id', $1, false)`;
    expect(await after((client) => client.extended(call, ["8"]))).toMatchObject([{ id: "8" }]);
    // A custom setting is read on the primary until the servers' values are compared.
    await eventually(
      () => after((client) => client.rows(long)),
      ([row]) => row?.["port"] === String(standby.port),
    );
    expect(pgpool.log()).not.toContain("session is pinned");
  },
);
