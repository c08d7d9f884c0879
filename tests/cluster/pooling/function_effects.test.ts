/** Which functions may leave session state. pgpool queries the server only after those. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { isolationFactsOf } from "../../../proxy/catalog/isolation_facts.ts";
import { scanThrough, untilUninspected } from "../harness/code_scan.ts";
import { Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql(`CREATE EXTENSION pg_trgm; CREATE EXTENSION pgcrypto; CREATE TABLE t (n int);
    CREATE FUNCTION "Enter"() RETURNS text RETURN set_config('app.tenant', '7', false);
    CREATE FUNCTION "größe"() RETURNS text RETURN "Enter"();
    CREATE FUNCTION upper(int) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT "Enter"()';
    CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN abs($1) * 2`);
}, 300_000);
afterAll(() => scope.close());

const bodies = {
  stateless: [
    "SET LOCAL namespace.id = 1",
    "UPDATE t SET n = twice(n) -- execute, load and listen\n",
    "PERFORM set_config('app.x', '1', true), pg_advisory_xact_lock(1); SET LOCAL work_mem = 999",
    "INSERT INTO t VALUES (length(gen_random_bytes(1))); PERFORM stateless0(), stateless3()",
    "EXECUTE 'SELECT ' || quote_literal(current_user)",
  ],
  stateful: [
    "RAISE DEBUG E'can\\'t';\n-- more\nSET work_mem = '7MB'",
    "/* off: /* old */ x */ SET work_mem = 999",
    "RAISE DEBUG $m$-- start$m$; SET work_mem = 999",
    `RAISE DEBUG 'user "%"', 1; PERFORM stateful0(); RAISE DEBUG 'key "(%)"', 1`,
    ...[
      "SET work_mem = 999",
      "IF true THEN RESET ALL; END IF",
      "/* a */ LISTEN news",
      "SET local.tenant = 7",
    ],
    ...[
      "EXECUTE current_user",
      "CREATE TEMP TABLE u ()",
      "CREATE TABLE pg_temp.u ()",
      "EXECUTE format('SELECT %I()', 'Enter')",
    ],
    ...[
      "PERFORM pg_try_advisory_lock(1)",

      "PERFORM setseed(0)",
    ],
    ...[`PERFORM "set_config"('a.b', '', false)`, "UPDATE pg_settings SET setting = 1"],
    ...[
      `PERFORM public."Enter" /* a */ ()`,
      "PERFORM STATEFUL0()",
      "PERFORM upper(1)",
      "PERFORM größe()",
    ],
    ...["PERFORM set_limit(0.5)", "PERFORM query_to_xml(current_user, true, true, '')"],
  ],
};

test("a function has the effects of all code that it can reach", async () => {
  const expected: Record<string, string> = {
    ...{ jsonb_set: "nothing", similarity: "nothing", twice: "stateless", gen_salt: "nothing" },
    upper: "stateful",
  };
  for (const effect of ["stateless", "stateful"] as const) {
    for (const [i, body] of bodies[effect].entries()) {
      await server.sql(
        `CREATE FUNCTION ${effect}${i}() RETURNS void LANGUAGE plpgsql AS $$BEGIN ${body}; END$$`,
      );
      expected[`${effect}${i}`] = effect;
    }
  }
  await RawClient.session(server, login, async (client) => {
    const { effects, kindOf } = isolationFactsOf(await scanThrough(client));
    const effectOf = (name: string) =>
      effects.calls.of(name) ? "stateful" : kindOf(name) === "computes" ? "nothing" : "stateless";
    const names = Object.keys(expected);
    expect(Object.fromEntries(names.map((name) => [name, effectOf(name)]))).toEqual(expected);
  });
}, 60_000);

test("harmless functions and triggers cost no internal query, until one is replaced", async () => {
  await server.sql(`CREATE TABLE touched (n int); CREATE PROCEDURE idle() LANGUAGE sql AS 'SELECT 1';
    CREATE FUNCTION job() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN twice(1); END';
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.n = job(); RETURN new; END';
    CREATE FUNCTION unused() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT 1'; END$$;
    CREATE TRIGGER touch BEFORE INSERT ON touched FOR EACH ROW EXECUTE FUNCTION touch()`);
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  const pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
  const [a, b] = [
    await RawClient.login(pgpool.tcp, login),
    await RawClient.login(pgpool.tcp, login),
  ];
  const calls = [
    "SELECT job()",
    "INSERT INTO touched VALUES (1)",
    "CALL idle()",
    "SELECT regexp_replace('a', 'a', 'b')",
  ];
  await untilUninspected(server, async () => {
    for (let i = 0; i < 5; i++) for (const sql of calls) await a.rows(sql);
  });

  await b.rows(`CREATE OR REPLACE FUNCTION twice(int) RETURNS int LANGUAGE sql
    AS $$SELECT set_config('app.tenant', $1::text, false)::int$$`);
  const tenant = "SELECT NULLIF(current_setting('app.tenant', true), '') AS tenant";
  for (const sql of [...calls.slice(0, 2), ...calls.slice(0, 2)]) {
    await a.rows("RESET ALL");
    await a.rows(sql);
    expect([await b.rows(tenant), await a.rows(tenant)]).toEqual([
      [{ tenant: null }],
      [{ tenant: "1" }],
    ]);
  }
  await Promise.all([a.terminate(), b.terminate()]);
}, 120_000);

const setter =
  "FUNCTION setter(int, int) RETURNS int LANGUAGE sql AS $$SELECT set_config('work_mem', '7MB', false); SELECT 1$$";
const calling = (body: string) =>
  `CREATE FUNCTION f() RETURNS void LANGUAGE plpgsql AS $$BEGIN ${body}; END$$`;

test.each(
  Object.entries({
    view: `CREATE VIEW v AS SELECT set_config('work_mem', '7MB', false) AS s; ${calling("PERFORM s FROM v")}`,
    rule: `CREATE TABLE t (n int); CREATE RULE r AS ON INSERT TO t DO ALSO INSERT INTO log SELECT set_config('work_mem', '7MB', false);
      ${calling("INSERT INTO t VALUES (1)")}`,
    operator: `CREATE ${setter}; CREATE OPERATOR ## (function = setter, leftarg = int, rightarg = int); ${calling("PERFORM 1 ## 2")}`,
    aggregate: `CREATE ${setter}; CREATE AGGREGATE a(int) (sfunc = setter, stype = int); ${calling("PERFORM a(1)")}`,
    argument: `CREATE ${setter}; CREATE FUNCTION f(n int = setter(1, 2)) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n; END'`,
    trigger: `CREATE FUNCTION g() RETURNS trigger LANGUAGE plpgsql
        AS $$BEGIN UPDATE pg_settings SET setting = '7MB' WHERE name = 'work_mem'; RETURN new; END$$;
      CREATE TRIGGER g AFTER INSERT ON log EXECUTE FUNCTION g(); ${calling("INSERT INTO log VALUES ('')")}`,
  }),
)(
  "settings that a function changes through its %s do not leak to other clients",
  async (name, definitions) => {
    await using own = new Scope();
    const database = `by_${name}`;
    await server.sql(`CREATE DATABASE ${database}`);
    await server.sql(`CREATE TABLE log (s text); ${definitions}`, database);
    const config = { pool_mode: "transaction", default_pool_size: 1 };
    const pgpool = await Pgpool.create(own, { backends: [server], config });
    await pgpool.untilServing();
    const connect = () => RawClient.login(pgpool.tcp, { ...login, database });
    const [a, b] = [await connect(), await connect()];
    for (let call = 0; call < 3; call++) {
      await a.rows("RESET work_mem");
      await a.rows("SELECT f()");
      const shown = [await b.rows("SHOW work_mem"), await a.rows("SHOW work_mem")];
      expect(shown).toEqual([[{ work_mem: "4MB" }], [{ work_mem: "7MB" }]]);
    }
    await Promise.all([a.terminate(), b.terminate()]);
  },
  60_000,
);

test("an extension's overloads and its own trigger cost no internal query", async () => {
  await using own = new Scope();
  await server.sql("CREATE DATABASE extended");
  const member = (object: string) => `ALTER EXTENSION plpgsql ADD ${object}`;
  const checking = (body: string) =>
    `CREATE OR REPLACE FUNCTION checks() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN new; END$$`;
  const definitions = [
    "CREATE FUNCTION srid(int) RETURNS int IMMUTABLE RETURN 1",
    "CREATE FUNCTION srid(point) RETURNS int LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT'; RETURN 1; END$$",
    "CREATE FUNCTION transform(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT srid($1)'",
    `CREATE TABLE plain (n int); CREATE TABLE layer (n int); ${checking("EXECUTE 'SELECT'")}`,
    "CREATE TRIGGER checks BEFORE INSERT ON layer FOR EACH ROW EXECUTE FUNCTION checks()",
    ...["FUNCTION transform", "FUNCTION checks", "TABLE layer"].map(member),
  ];
  await server.sql(definitions.join(";"), "extended");
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  const pgpool = await Pgpool.create(own, { backends: [server], config });
  await pgpool.untilServing();
  const connect = () => RawClient.login(pgpool.tcp, { ...login, database: "extended" });
  const [a, b] = [await connect(), await connect()];
  await untilUninspected(server, async () => {
    for (const sql of ["SELECT transform(1)", "INSERT INTO plain VALUES (1)", "SELECT"])
      await a.rows(sql);
  });
  const route = await a.rows("PGPOOL EXPLAIN ROUTE SELECT transform(1)");
  expect(route).toMatchObject([{ reason: "load_balanced" }]);

  await b.rows(checking("SET work_mem = '7MB'"));
  for (let write = 0; write < 3; write++) {
    for (const sql of ["RESET work_mem", "INSERT INTO layer VALUES (1)"]) await a.rows(sql);
    const shown = [await b.rows("SHOW work_mem"), await a.rows("SHOW work_mem")];
    expect(shown).toEqual([[{ work_mem: "4MB" }], [{ work_mem: "7MB" }]]);
  }
  await Promise.all([a.terminate(), b.terminate()]);
}, 120_000);
