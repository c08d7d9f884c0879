/** Implicitly invoked code must not leak settings between clients. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { untilUninspected } from "../harness/code_scan.ts";
import { gatherResult, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;
let databases = 0;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** Two clients share one connection to a new database with these definitions. */
async function sharing(
  definitions: string,
  body: (a: RawClient, b: RawClient) => Promise<void>,
  user = "postgres",
) {
  const login = { user, database: `d${++databases}` };
  await server.sql(`CREATE DATABASE ${login.database}`);
  await server.sql(definitions, login.database);
  await RawClient.session(pgpool.tcp, login, (a) =>
    RawClient.session(pgpool.tcp, login, (b) => body(a, b)),
  );
}

const sets = "set_config('work_mem', '7MB', false)";
const functions = `CREATE FUNCTION standard() RETURNS text RETURN ${sets};
  CREATE FUNCTION inner_one() RETURNS text LANGUAGE sql AS $$SELECT ${sets}$$;
  CREATE FUNCTION outer_one() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN inner_one(); END'`;
const policy = (call: string) =>
  `CREATE TABLE t AS SELECT 1; ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (${call} > '');
   CREATE VIEW v AS TABLE t; ALTER VIEW v OWNER TO pg_read_all_data`;

test.each([
  ["a view itself", `CREATE VIEW v AS SELECT ${sets}`, "TABLE v"],
  [
    "a view with a computed argument",
    "CREATE VIEW v AS SELECT set_config('work_mem', '7MB', false AND true)",
    "TABLE v",
  ],
  ["a view's function with RETURN", "CREATE VIEW v AS SELECT standard()", "TABLE v"],
  [
    "a function that one with RETURN calls",
    "CREATE FUNCTION f() RETURNS text RETURN outer_one(); CREATE VIEW v AS SELECT f()",
    "TABLE v",
  ],
  [
    "a function that a string calls",
    "CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS $$BEGIN DO 'BEGIN PERFORM inner_one(); END'; RETURN 1; END$$; CREATE VIEW v AS SELECT f()",
    "TABLE v",
  ],
  ["a view in a second statement", `CREATE VIEW v AS SELECT ${sets}`, "BEGIN; TABLE v; COMMIT"],
  [
    "a rule",
    `CREATE TABLE t (); CREATE RULE r AS ON DELETE TO t DO INSTEAD SELECT ${sets}`,
    "DELETE FROM t",
  ],
  [
    "an extension's function in a rule",
    "ALTER EXTENSION plpgsql ADD FUNCTION outer_one(); CREATE TABLE t (); CREATE RULE r AS ON DELETE TO t DO INSTEAD SELECT outer_one()",
    "DELETE FROM t",
  ],
  [
    "a parameter's default",
    "CREATE FUNCTION f(text = inner_one()) RETURNS text LANGUAGE sql AS 'SELECT $1'; CREATE VIEW v AS SELECT f()",
    "TABLE v",
  ],
  ["a policy's second function", policy("outer_one()"), "TABLE v"],
  [
    "a default's second function",
    "CREATE TABLE t (s text DEFAULT outer_one())",
    "INSERT INTO t DEFAULT VALUES",
  ],
  [
    "a domain's default",
    "CREATE DOMAIN d text DEFAULT inner_one(); CREATE TABLE t (s d)",
    "INSERT INTO t DEFAULT VALUES",
  ],
])("settings changed by %s do not leak to other clients", (_, definitions, sql) =>
  sharing(`${functions}; ${definitions}`, async (a, b) => {
    for (let round = 0; round < 3; round++) {
      for (const each of ["RESET work_mem", sql, sql, sql]) await a.rows(each);
      expect(await b.rows("SHOW work_mem")).toEqual([{ work_mem: "4MB" }]);
      expect(await a.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
    }
  }),
);

const setsTenant = "set_config('App.Tenant', '7', false)";

test.each([
  ["RETURN", `CREATE FUNCTION f() RETURNS text RETURN ${setsTenant}`, "SELECT f()"],
  [
    "BEGIN ATOMIC",
    `CREATE FUNCTION f() RETURNS text BEGIN ATOMIC SELECT ${sets}; SELECT ${setsTenant}; END; CREATE VIEW v AS SELECT f()`,
    "TABLE v",
  ],
  ["a view", `CREATE VIEW v AS SELECT ${setsTenant}`, "TABLE v"],
])("a custom parameter set in %s follows its client", (_, definitions, sql) =>
  sharing(definitions, async (a, b) => {
    const tenant = "SELECT NULLIF(current_setting('app.tenant', true), '') AS tenant";
    await a.rows(sql);
    expect(await b.rows(tenant)).toEqual([{ tenant: null }]);
    expect(await a.rows(tenant)).toEqual([{ tenant: "7" }]);
  }),
);

test("a first read in the extended protocol also triggers the code scan", () =>
  sharing(`CREATE VIEW v AS SELECT ${sets}`, async (a, b) => {
    await a.extended("TABLE v", []);
    expect(await b.rows("SHOW work_mem")).toEqual([{ work_mem: "4MB" }]);
  }));

test("a view's advisory lock pins the connection", () =>
  sharing('CREATE VIEW v AS SELECT pg_try_advisory_lock(1, 2) AS "{ä"', async (a) => {
    for (const sql of ["SELECT FROM pg_am", "TABLE v"]) await a.rows(sql);
    await pgpool.logged(/is pinned to DB node 0: advisory lock/);
  }));

test("a user without access to all catalogs keeps the settings made by a view's function", () =>
  sharing(
    `${functions}; CREATE VIEW v AS SELECT inner_one(); CREATE USER limited; GRANT ALL ON v TO limited;
     REVOKE ALL ON pg_trigger FROM public`,
    async (a, b) => {
      for (const sql of ["TABLE v", "RESET ALL", "TABLE v"]) await a.rows(sql);
      expect(await b.rows("SHOW work_mem")).toEqual([{ work_mem: "4MB" }]);
      await pgpool.logged(/user "limited" lacks privileges on pg_trigger in database "d\d+"/);
    },
    "limited",
  ));

const readWithoutLookup = (a: RawClient, b: RawClient) =>
  untilUninspected(server, async () => {
    for (const client of [a, b, a, b]) await client.rows("TABLE v");
  });

test("views with local settings add no internal query to reads", () =>
  sharing(
    `CREATE FUNCTION tenant() RETURNS text STABLE RETURN current_setting('app.tenant', true);
     CREATE VIEW v AS SELECT set_config('app.tenant', '1', true), coalesce(NULL, false), tenant()`,
    readWithoutLookup,
  ));

const getter = (
  body: string,
) => `${functions}; CREATE FUNCTION tenant(int) RETURNS text RETURN ${sets};
  CREATE FUNCTION tenant() RETURNS text ${body}; ${policy("tenant()")}`;

test.each([
  ["an overload of a policy's function", getter("RETURN 'a'")],
  [
    "a function that a message names",
    getter("LANGUAGE plpgsql AS $$BEGIN RAISE DEBUG 'execute inner_one()'; RETURN 'a'; END$$"),
  ],
  [
    "a rule for writes",
    `${functions}; CREATE TABLE v (); CREATE RULE r AS ON INSERT TO v DO SELECT ${sets}, outer_one()`,
  ],
])("settings changed by %s add no internal query to reads", (_, definitions) =>
  sharing(definitions, readWithoutLookup),
);

test("another session's temporary view adds no internal query to reads", () =>
  sharing("CREATE TABLE v ()", (a, b) =>
    RawClient.session(
      { host: "127.0.0.1", port: server.port },
      { user: "postgres", database: `d${databases}` },
      async (direct) => {
        await direct.rows(`CREATE TEMP VIEW own AS SELECT ${sets}`);
        await readWithoutLookup(a, b);
      },
    ),
  ));

test.each([
  ["a prepared statement", "RETURN current_setting('app.tenant')", "SELECT tenant()"],
  ["an indirect call", "LANGUAGE sql AS $$SELECT claim('tenant')$$", "SELECT tenant()"],
  ["PL/pgSQL", "LANGUAGE sql AS $$SELECT current_setting('app.tenant')$$", "SELECT planned()"],
])("an IMMUTABLE function leaves no other client's tenant in the plan of %s", (_, body, sql) =>
  sharing(
    `CREATE FUNCTION claim(text) RETURNS text STABLE RETURN current_setting('app.' || $1);
     CREATE FUNCTION tenant() RETURNS text IMMUTABLE ${body};
     CREATE FUNCTION planned() RETURNS text STABLE LANGUAGE plpgsql AS 'BEGIN RETURN tenant(); END'`,
    async (...clients) => {
      for (const [tenant, client] of clients.entries())
        await client.rows(`SET app.tenant = ${tenant}`);
      for (let round = 0; round < 8; round++) {
        for (const [tenant, client] of clients.entries()) {
          client.send(...(round === 0 ? [parse("s", sql)] : []), bind("s"), execute(), sync);
          expect(gatherResult(await client.until("Z")).rows).toEqual([[`${tenant}`]]);
        }
      }
      await pgpool.logged(new RegExp(`plans in database "d${databases}" may embed settings`));
      await pgpool.logged(/function public.tenant is declared IMMUTABLE/);
    },
  ),
);
