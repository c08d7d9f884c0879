/** Internal queries work under any session settings and run no user-defined code. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { readVersion } from "../../../proxy/catalog/code_version.ts";
import { readModel } from "../../../proxy/catalog/database_model.ts";
import { catalogSql } from "../../../proxy/catalog/lookups/catalog_sql.ts";
import { sessionStateSql } from "../../../proxy/isolation/inspection/session_state.ts";
import { cacheSql } from "../../../proxy/query_cache/cache_lookups.ts";
import { Pgpool, Postgres, RawClient, Scope, superuser } from "../harness/harness.ts";
import { run } from "../harness/replicated_fixture.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

beforeAll(async () => {
  [primary, replica] = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
  standby = await primary.createSynchronousStandby();
}, 300_000);
afterAll(() => scope.close());

const native = { backend_clustering_mode: "native_replication" };

/** Starts a pgpool and creates a database with these objects on its servers. */
async function start(own: Scope, config: object, database: string, objects: string) {
  const isNative = "backend_clustering_mode" in config;
  for (const server of isNative ? [primary, replica] : [primary]) {
    await server.sql(`CREATE DATABASE ${database}`);
    await server.sql(objects, database);
  }
  const backends = [primary, isNative ? replica : standby];
  const pgpool = await Pgpool.create(own, { backends, config: { backend_weight0: 0, ...config } });
  await pgpool.untilServing();
  return pgpool;
}

test.each([
  "enable_nestloop",
  "enable_hashjoin",
  "enable_mergejoin",
  "enable_seqscan",
  "enable_sort",
])("with %s = off catalog queries stay far below jit_above_cost", async (setting) => {
  const relation = { schema: undefined, name: "t", key: "t" };
  const everything = { own: ["a.b"], suspected: ["a.c"], hidden: true, functions: true };
  const lookups = {
    version: readVersion().next().value as string,
    objects: readModel().next().value as string,
    temporary: catalogSql([{ kind: "temporary", name: "t" }, { kind: "any_temporary" }]),
    columns: catalogSql([{ kind: "columns", relation }]),
    cache: cacheSql([{ kind: "settings" }]),
    sessionState: sessionStateSql(everything).replace(/^SET [^;]*;/, ""),
  };
  const costly: string[] = [];
  for (const [name, sql] of Object.entries(lookups)) {
    const plan = await primary.value(`SET ${setting} = off; EXPLAIN (FORMAT JSON) ${sql}`);
    // The planner adds a cost of 10,000,000,000 for a disabled method.
    if (JSON.parse(plan ?? "")[0].Plan["Total Cost"] > 100) costly.push(name);
  }
  expect(costly).toEqual([]);
});

/** User-defined operators for each common pair of types, and some functions, that all fail. */
const traps = `
  DO $$DECLARE a text; b text; sign text; types text[] := '{oid,int4,regclass,name,text,"\\"char\\"",numeric}'; BEGIN
    FOREACH a IN ARRAY types LOOP FOREACH b IN ARRAY types LOOP
      EXECUTE format('CREATE FUNCTION trap(%s, %s) RETURNS bool LANGUAGE plpgsql AS %L', a, b, 'BEGIN RAISE ''trapped''; END');
      FOREACH sign IN ARRAY '{=,<>,<,>,>=,~,~*,!~,*}'::text[] LOOP
        EXECUTE format('CREATE OPERATOR %s (leftarg = %s, rightarg = %s, function = trap)', sign, a, b);
      END LOOP;
    END LOOP; END LOOP;
  END$$;
  CREATE FUNCTION fails(int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RAISE ''trapped''; END';
  CREATE AGGREGATE count(*) (sfunc = fails, stype = int, initcond = 0);
  CREATE TYPE "char" AS ();
  CREATE TABLE t (n serial, at timestamptz DEFAULT now()); CREATE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1';
  CREATE VIEW v AS SELECT one() FROM t;
  CREATE FUNCTION enter() RETURNS text LANGUAGE sql AS $$SELECT set_config('app.tenant', 'a', false)$$`;

test.each([
  ["cache", { memory_cache_enabled: true }],
  ["shared", { pool_mode: "transaction" }],
  ["native", native],
])("no user-defined operator or function shadows a built-in one: %s", async (name, config) => {
  await using own = new Scope();
  const database = `traps_${name}`;
  const path = `ALTER DATABASE ${database} SET search_path = public, pg_catalog`;
  const pgpool = await start(own, config, database, `${traps}; ${path}`);
  for (let visit = 0; visit < 2; visit++) {
    await pgpool.sessionAllNodes({ user: superuser, database }, async (client) => {
      await run(client, "TABLE v", "TABLE t", "SELECT abs(1)", "INSERT INTO t DEFAULT VALUES");
      await run(client, "SELECT enter()", "SELECT pg_advisory_lock(1)", "LISTEN news", "TABLE t");
      await run(client, "CREATE TEMP TABLE own ()", "TABLE own", "DISCARD ALL", "TABLE v");
    });
  }
  for (const server of [primary, standby, replica]) expect(server.log()).not.toContain("ERROR:");
});

test("with quote_all_identifiers all nodes get the same timestamp, also for the next client", async () => {
  await using own = new Scope();
  const table = `CREATE FUNCTION later(timestamptz) RETURNS timestamptz LANGUAGE sql AS 'SELECT $1';
    CREATE TABLE t (n serial, at timestamptz DEFAULT clock_timestamp(), behind timestamptz DEFAULT later(now()))`;
  const pgpool = await start(own, native, "quoted", table);
  for (const first of ["SET quote_all_identifiers = on", "SET search_path = ''"]) {
    await RawClient.session(pgpool.tcp, { user: superuser, database: "quoted" }, (client) =>
      run(client, first, "INSERT INTO public.t DEFAULT VALUES"),
    );
  }
  const rowsOn = (server: Postgres) => server.sql("TABLE t", "quoted");
  expect(await rowsOn(replica)).toEqual(await rowsOn(primary));
});

test("with quote_all_identifiers, reads see the settings made by a function", async () => {
  await using own = new Scope();
  const setter =
    "CREATE FUNCTION setter() RETURNS text RETURN set_config('work_mem', '7MB', false)";
  const pgpool = await start(own, {}, "setter", setter);
  await pgpool.sessionAllNodes({ user: superuser, database: "setter" }, async (client) => {
    await run(client, "SET quote_all_identifiers = on", "SELECT setter()");
    expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
  });
});

test("a user who cannot read function definitions can still call the functions", async () => {
  await using own = new Scope();
  const objects =
    "CREATE ROLE app LOGIN; REVOKE EXECUTE ON FUNCTION pg_get_functiondef FROM PUBLIC";
  const pgpool = await start(own, {}, "hardened", objects);
  await pgpool.sessionAllNodes({ user: "app", database: "hardened" }, (client) =>
    run(client, "SELECT abs(1)"),
  );
});
