/** Settings in transaction pooling behave as on a dedicated connection. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  cString,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  type Target,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;
const login = { user: "postgres", database: "test" };

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql('CREATE ROLE limited; CREATE ROLE "app-none"; CREATE ROLE admin SUPERUSER');
  await primary.sql("CREATE DATABASE bytes ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0");
  await primary.sql("CREATE DATABASE japanese ENCODING EUC_JP LOCALE 'C' TEMPLATE template0");
  await primary.sql("CREATE DATABASE hardened");
  const owner = await RawClient.login(primary, { ...login, database: "hardened" });
  await owner.rows("REVOKE SELECT ON pg_proc FROM public");
  await owner.terminate();
  for (const name of ["functions", "older"]) await primary.sql(`CREATE DATABASE ${name}`);
  await RawClient.session(primary, { ...login, database: "older" }, (client) =>
    client.rows(`
      CREATE FUNCTION enter(t text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.tenant', t, false)$$;
      CREATE FUNCTION idle() RETURNS void LANGUAGE plpgsql
        AS $$BEGIN IF false THEN SET plpgsql.variable_conflict = use_column; END IF; END$$`),
  );
  const standby = await primary.createSynchronousStandby();
  pgpool = await Pgpool.create(scope, {
    backends: [primary, standby].map(({ host, port }, id) => ({ host, port, weight: id })),
    config: { pool_mode: "transaction", default_pool_size: 1 },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

test("startup parameters apply again right after a RESET, in a pipeline, a transaction and on a pinned connection", async () => {
  const parameters = {
    search_path: 'app, "Odd, ""name""", public',
    TimeZone: "Asia/Tokyo",
    "app.tenant": "it's 5",
    options: "-c role=limited",
  };
  const query = (sql: string) => frame("Q", cString(sql));
  const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);
  const names = ["search_path", "TimeZone", "app.tenant", "role"];
  const shown = `SELECT ${names.map((name) => `current_setting('${name}')`).join()}`;
  const looks = [query(shown), query(`/*NO LOAD BALANCE*/ ${shown}`)];
  const responsesTo = async (target: Target, messages: readonly Buffer[]) => {
    const client = await RawClient.login(target, { ...login, parameters });
    client.send(...messages, ...looks, frame("X"));
    const responses = await client.closed();
    const lines = responses.map(({ type, body }) => (type === "E" ? type : `${type}${body}`));
    // The client is also told that it is a superuser between the RESET of its role and pgpool's SET.
    return lines.filter((line) => !line.startsWith("Sis_superuser"));
  };
  for (const messages of [
    [query("DISCARD ALL")],
    [run("DISCARD ALL"), sync],
    [run("DISCARD ALL"), run("SELECT 1/0"), sync],
    [query("SET TIME ZONE 'Europe/Rome'"), query("RESET ROLE"), run("RESET ALL"), sync],
    [query("SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL")],
    [query("RESET ALL; SET search_path = other")],
    [parse("reset", "RESET TimeZone"), sync, query("LISTEN news"), query("EXECUTE reset")],
    [
      parse("discard", "DISCARD ALL"),
      sync,
      query("SET TimeZone = 'CET'"),
      query("EXECUTE discard"),
    ],
    [parse("reset", "RESET ALL"), sync, query("BEGIN"), run("EXECUTE reset"), sync],
    [query("SET SESSION AUTHORIZATION DEFAULT")],
    ["BEGIN", "RESET ALL", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"].map(query),
    ["SET search_path = a", "BEGIN", "SET LOCAL search_path TO DEFAULT", shown, "END"].map(query),
    ["SET search_path = a", "BEGIN", "RESET search_path", "ROLLBACK"].map(query),
    ["SET search_path = a", "BEGIN", "SELECT 1/0", "RESET ALL", "ROLLBACK"].map(query),
    ["SET TimeZone = 'CET'", "BEGIN", "SET TimeZone = 'EET'", "DISCARD ALL", "END"].map(query),
  ])
    expect(await responsesTo(pgpool.tcp, messages)).toEqual(await responsesTo(primary, messages));

  const keeper = await RawClient.login(pgpool.tcp, { ...login, parameters });
  await keeper.rows("DECLARE pin CURSOR WITH HOLD FOR SELECT 1");
  await keeper.rows("SELECT set_config('TimeZone', NULL, false)");
  expect(String((await keeper.until("S")).at(-1)?.body)).toBe("TimeZone\0Asia/Tokyo\0");
  const zone = await keeper.rows("/*NO LOAD BALANCE*/ SELECT current_setting('TimeZone') AS zone");
  expect(zone).toEqual([{ zone: "Asia/Tokyo" }]);
  await keeper.terminate();
}, 120_000);

type Conversation = {
  /** SQL for the server. `$USER` is the user of both clients. */
  readonly setUp?: string;
  readonly database?: string;
  /** The start-up parameters of the two clients. */
  readonly a?: Record<string, string>;
  readonly b?: Record<string, string>;
  /** A's queries. B sends those that begin with `B:`, and logs in with the first of them. */
  readonly queries: readonly string[];
};

const tenant = "SELECT NULLIF(current_setting('app.tenant', true), '')";
const startsAsTenant = { "app.tenant": "5" };
const longColumns = Array.from({ length: 1500 }, (_, i) => `1 AS c${i}_${"a".repeat(50)}`);
const tooLongToAnalyse = `(SELECT count(*) FROM (SELECT ${longColumns}) AS long)`;
const conversations: Record<string, Conversation> = {
  "a setting by a write that is too long to be analysed": {
    setUp: "CREATE TABLE imports (n int, note text); GRANT ALL ON imports TO $USER",
    queries: [
      ...Array<string>(2).fill("INSERT INTO imports VALUES (1)"),
      `INSERT INTO imports SELECT ${tooLongToAnalyse}, set_config('app.tenant', '7', false)`,
      `B: /*NO LOAD BALANCE*/ ${tenant}`,
      tenant,
    ],
  },
  "a setting that only the primary gets again behind the reset of a driver": {
    queries: [
      ...["SET app.tenant = 2", "BEGIN", "SELECT pg_advisory_unlock_all(); RESET ALL"],
      ...["SET app.tenant = 2; COMMIT", tenant, tenant],
    ],
  },
  "a setting that the user itself may not reset": {
    queries: [
      "B: SELECT 1",
      ...["SET ROLE admin", "SET session_replication_role = replica", "RESET ROLE"],
      "B: SHOW session_replication_role",
      "B: /*NO LOAD BALANCE*/ SHOW session_replication_role",
    ],
  },
  "settings that a library rejects when it is loaded": {
    setUp: "CREATE EXTENSION pg_trgm",
    queries: [
      ...["BEGIN", "SET pg_trgm.misspelt = 1", "SET pg_trgm.similarity_threshold = 50"],
      ...["SELECT 'a' % 'b'", "COMMIT", "B: /*NO LOAD BALANCE*/ SELECT 1"],
      "SHOW pg_trgm.similarity_threshold",
    ],
  },
  "a setting that a library rejects without a warning": {
    setUp: "CREATE EXTENSION IF NOT EXISTS pg_trgm",
    queries: [
      ...["SET client_min_messages = error", "BEGIN", "SET pg_trgm.similarity_threshold = 50"],
      ...["SELECT 'a' % 'b'", "COMMIT", "B: /*NO LOAD BALANCE*/ SELECT 1", "B: SELECT 1"],
      "SHOW pg_trgm.similarity_threshold",
    ],
  },
  "SET ROLE NONE of a user with a role": {
    setUp: "ALTER ROLE $USER SET role = limited",
    b: { application_name: "b" },
    queries: [
      "SET ROLE NONE",
      "SELECT current_user",
      "B: SELECT current_user",
      "SELECT current_user",
    ],
  },
  "SET ROLE NONE of a client that has started with a role": {
    a: { options: "-c role=limited" },
    queries: [
      "SET ROLE NONE",
      "B: SELECT 1",
      "SELECT current_user",
      "RESET ROLE",
      "SELECT current_user",
    ],
  },
  "a setting that needs the rights of the client's role": {
    queries: [
      "SET ROLE admin",
      "SET session_replication_role = replica",
      "SHOW session_replication_role",
      "B: SHOW session_replication_role",
      "SHOW session_replication_role",
    ],
  },
  "RESET ALL by a role that may not set a start-up parameter": {
    setUp: "ALTER ROLE $USER SUPERUSER",
    a: { log_min_duration_statement: "5s", search_path: "b" },
    queries: ["SET ROLE limited", "BEGIN", "RESET ALL", "SHOW search_path", "COMMIT"],
  },
  "a DateStyle without an order": {
    a: { DateStyle: "SQL, DMY" },
    b: { DateStyle: "ISO" },
    queries: ["SELECT 1", "SET work_mem = 999", "BEGIN; END", "B: SELECT '01/02/2020'::date"],
  },
  "a quoted name with a dot": {
    a: startsAsTenant,
    queries: [`SET "app.tenant" = 1`, `B: ${tenant}`, tenant],
  },
  "an empty value": {
    a: startsAsTenant,
    queries: ["SET app.tenant = ''", tenant, "SET work_mem = 999", tenant, "RESET ALL", tenant],
  },
  "a RESET within code returns to the start-up role": {
    a: { options: "-c role=limited" },
    queries: [
      "SET ROLE admin",
      "DO $$BEGIN RESET ROLE; END$$",
      "SELECT current_user",
      "SET ROLE admin; DO $$BEGIN RESET ROLE; END$$",
      "SELECT current_user",
    ],
  },
  "a role whose name has the word none in it": {
    a: { options: "-c role=limited" },
    queries: [
      ...["BEGIN", 'SET ROLE "app-none"', "DO $$BEGIN RESET ROLE; END$$", "COMMIT"],
      "SELECT current_user",
    ],
  },
  "a set_config() in a string that a later statement of a text runs": {
    queries: [
      "SELECT 1; SELECT FROM query_to_xml($$SELECT set_config('app.tenant', '3', false)$$, true, true, '')",
      tenant,
    ],
  },
  "a RESET within code returns to a start-up parameter": {
    a: startsAsTenant,
    queries: [
      "SET app.tenant = 7",
      "DO $$BEGIN RESET ALL; END$$",
      tenant,
      "SELECT FROM set_config('app.tenant', NULL::text, false)",
      tenant,
    ],
  },
  "an empty value for a computed name": {
    a: startsAsTenant,
    queries: ["SELECT set_config(lower('APP.TENANT'), '', false)", tenant],
  },
  "texts that only seem to need their connection": {
    queries: [
      "SELECT set_config('app.' || 'x', '1', true::boolean)",
      "SET work_mem = 999; SELECT 'Das Set enthält.Alles'",
      "B: /*NO LOAD BALANCE*/ SELECT 1",
    ],
  },
  "an advisory lock that a COPY or a later statement of a text releases": {
    queries: [
      "SELECT pg_advisory_lock(1)",
      "COPY (SELECT WHERE NOT pg_advisory_unlock(1)) TO STDOUT",
      "B: /*NO LOAD BALANCE*/ SELECT 1",
      "LISTEN news",
      "BEGIN; UNLISTEN news; COMMIT",
      "B: /*NO LOAD BALANCE*/ SELECT 1",
    ],
  },
  "an application_name that is not valid in the database's encoding": {
    database: "japanese",
    a: { application_name: "日本語アプリ" },
    queries: ["SELECT 1"],
  },
  "a user who may not read the code of functions": {
    database: "hardened",
    queries: ["SET work_mem = 999", "B: SHOW work_mem", "SHOW work_mem"],
  },
  "sixty names": {
    queries: [
      Array.from({ length: 60 }, (_, n) => `SET app.n${n} = ${n}`).join(";"),
      "SHOW app.n59",
    ],
  },
  "letters beyond ASCII in a database without an encoding": {
    database: "bytes",
    a: { application_name: "café" },
    queries: ["SET app.tenant = 'é'", `B: ${tenant}`, tenant],
  },
  "a setting that only a new connection can have": {
    a: { options: "-c ignore_system_indexes=off" },
    queries: ["SHOW ignore_system_indexes"],
  },
  "a PREPARE in a text that fails": {
    queries: [
      "PREPARE z AS SELECT 1; SELECT 1/0",
      "B: PREPARE z AS SELECT 2",
      "B: /*NO LOAD BALANCE*/ EXECUTE z",
      "EXECUTE z",
      "DEALLOCATE z",
    ],
  },
  "a text that prepares a statement and deallocates it": {
    queries: Array<string>(2).fill("PREPARE z AS SELECT 1; EXECUTE z; DEALLOCATE z"),
  },
  "a role behind a PREPARE in one text": {
    queries: [
      "PREPARE z AS SELECT 1; SET ROLE limited",
      "B: /*NO LOAD BALANCE*/ SELECT current_user",
      "SELECT current_user",
    ],
  },
  "a setting by an EXECUTE that is not the text's first statement": {
    queries: [
      "PREPARE z AS SELECT set_config('app.tenant', $1, false)",
      "BEGIN; EXECUTE z('7'); COMMIT",
      `B: /*NO LOAD BALANCE*/ ${tenant}`,
      tenant,
    ],
  },
  "a setting by code that stands in a string": {
    queries: [
      "DO 'BEGIN PERFORM set_config(''app.tenant'', ''7'', false); END'",
      "B: /*NO LOAD BALANCE*/ SELECT 1",
      tenant,
    ],
  },
  "a setting by a function, a procedure and a trigger": {
    database: "functions",
    setUp: "ALTER ROLE $USER SUPERUSER",
    queries: [
      "CREATE FUNCTION enter(t text) RETURNS text LANGUAGE sql AS $$SELECT set_config('App.Tenant', t, false)$$",
      `CREATE PROCEDURE shift() LANGUAGE plpgsql AS 'BEGIN SET SESSION "app".shift = ''night''; END'`,
      `CREATE FUNCTION entering() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM enter(new.n); RETURN new; END$$;
       CREATE TABLE entered (n text); CREATE TRIGGER entering AFTER INSERT ON entered FOR EACH ROW EXECUTE FUNCTION entering()`,
      ...["SELECT enter('1')", "CALL shift()", "INSERT INTO entered VALUES ('2')"].flatMap(
        (sql) => [
          `B: ${sql}`,
          `/*NO LOAD BALANCE*/ ${tenant}`,
          `B: ${tenant}, NULLIF(current_setting('app.shift', true), '')`,
        ],
      ),
      ...["B: BEGIN", "B: SELECT enter('3')", "B: ROLLBACK", `B: ${tenant}`],
      ...["DROP FUNCTION enter", "B: SET work_mem = 999", `B: ${tenant}`],
      ...["B: RESET ALL", `B: ${tenant}`, "DROP TABLE entered; DROP ROUTINE shift, entering"],
    ],
  },
  "a setting by a function that is older than the pool": {
    database: "older",
    queries: ["SELECT enter('1')", `B: /*NO LOAD BALANCE*/ ${tenant}`, tenant],
  },
  "a function whose names are a default of the role, and a setting that needs a superuser": {
    database: "older",
    setUp: "ALTER ROLE $USER SET app.tenant = 4",
    queries: [
      ...["SELECT idle()", "B: SELECT enter('1')", tenant, `B: ${tenant}`],
      ...["B: SELECT enter('4')", `B: ${tenant}`],
    ],
  },
  "a SET on all nodes, and another one in the text that commits": {
    queries: [
      "BEGIN",
      "SET work_mem = 800",
      "SET work_mem = 900; COMMIT; SELECT 1/0",
      "B: SHOW work_mem",
      "SHOW work_mem",
    ],
  },
  "a computed PREPARE within code": {
    queries: [
      "DO $$BEGIN EXECUTE translate('PREPARE_z_AS_SELECT_42', '_', ' '); END$$",
      "B: EXECUTE z",
    ],
  },
  "a policy that calls a function with a setting": {
    setUp: `CREATE FUNCTION enter() RETURNS bool LANGUAGE sql AS $$SELECT set_config('app.tenant', '9', false) > ''$$;
      CREATE TABLE rows (n int); INSERT INTO rows VALUES (1);
      ALTER TABLE rows ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON rows USING (enter()); GRANT ALL ON rows TO $USER`,
    queries: [
      "SELECT n FROM rows",
      `B: ${tenant}`,
      "/*NO LOAD BALANCE*/ SELECT n FROM rows",
      `B: /*NO LOAD BALANCE*/ ${tenant}`,
      "SELECT 1; SELECT n FROM rows",
      `B: /*NO LOAD BALANCE*/ ${tenant}`,
      ...["BEGIN", "DECLARE c CURSOR FOR SELECT n FROM rows", "FETCH ALL c", "COMMIT"],
      `B: ${tenant}`,
      `B: /*NO LOAD BALANCE*/ ${tenant}`,
    ],
  },
};

/** The rows or the error of each query. */
async function responsesIn(conversation: Conversation, target: Target, user: string) {
  const { database = "test", a = {}, b = {}, queries } = conversation;
  const clients = new Map<boolean, RawClient>();
  const responses: unknown[] = [];
  for (const query of queries) {
    const isB = query.startsWith("B:");
    const parameters = isB ? b : a;
    const client =
      clients.get(isB) ?? (await RawClient.login(target, { user, database, parameters }));
    clients.set(isB, client);
    const { rows, errors } = await client.query(isB ? query.slice(2).trim() : query);
    responses.push([query, errors[0]?.C ?? rows]);
  }
  for (const client of clients.values()) await client.terminate();
  return responses;
}

test.each(Object.entries(conversations).map((each, number) => [...each, `user${number}`] as const))(
  "%s",
  async (_, conversation, user) => {
    const { setUp = "" } = conversation;
    await primary.sql(
      `CREATE ROLE ${user} LOGIN IN ROLE limited, "app-none", admin; ${setUp.replaceAll("$USER", user)}`,
    );
    const expected = await responsesIn(conversation, primary, user);
    expect(await responsesIn(conversation, pgpool.tcp, user)).toEqual(expected);
  },
);

test("a failed catalog lookup does not affect the next client", async () => {
  await primary.sql("CREATE ROLE refused LOGIN");
  await primary.sql("CREATE DATABASE refusing");
  await primary.sql(
    "REVOKE ALL ON FUNCTION ltrim(text, text) FROM public; CREATE TABLE t (); GRANT ALL ON t TO public",
    "refusing",
  );
  const connect = () => RawClient.login(pgpool.tcp, { user: "refused", database: "refusing" });
  const [a, b] = [await connect(), await connect()];
  expect(await a.rows("SELECT initcap('a')")).toEqual([{ initcap: "A" }]);
  expect(await b.rows("SELECT FROM t")).toEqual([]);
  await Promise.all([a.terminate(), b.terminate()]);
});

test("a policy created by one user applies to another's reads", async () => {
  await primary.sql("CREATE ROLE reader LOGIN");
  await primary.sql("CREATE DATABASE policies");
  const [owner, a, b] = (await Promise.all(
    ["postgres", "reader", "reader"].map((user) =>
      RawClient.login(pgpool.tcp, { user, database: "policies" }),
    ),
  )) as [RawClient, RawClient, RawClient];
  await owner.rows(`
    CREATE FUNCTION enter() RETURNS bool LANGUAGE sql AS $$SELECT set_config('app.tenant', '9', false) > ''$$;
    CREATE TABLE rows AS SELECT 1 AS n; GRANT ALL ON rows TO reader;
    ALTER TABLE rows ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON rows USING (enter())`);
  await owner.rows("/*NO LOAD BALANCE*/ SELECT 1"); // this waits until its connection is examined
  await a.rows("/*NO LOAD BALANCE*/ SELECT n FROM rows");
  expect(await b.rows(`/*NO LOAD BALANCE*/ ${tenant} AS tenant`)).toEqual([{ tenant: null }]);
  for (const client of [owner, a, b]) await client.terminate();
});

test("a BEGIN that only a server can refuse begins no transaction", async () => {
  const int4 = 23;
  const begins = [
    [parse("", "BEGIN", [int4]), bind("", ["no number"]), execute(), sync],
    [parse("", "BEGIN", [0]), bind("", ["1"]), execute(), sync],
    [frame("Q", Buffer.from("BEGIN /* caf\xe9 */\0", "latin1"))],
  ];
  const responsesTo = async (target: Target, messages: readonly Buffer[]) => {
    const client = await RawClient.login(target, login);
    client.send(...messages, frame("Q", cString("SELECT 1")), frame("X"));
    return (await client.closed()).map(({ type, body }) => `${type}${body}`);
  };
  for (const messages of begins)
    expect(await responsesTo(pgpool.tcp, messages)).toEqual(await responsesTo(primary, messages));
});

test("what a DO block prepares in place of a shared statement reaches no other client", async () => {
  const a = await RawClient.login(pgpool.tcp, login);
  const b = await RawClient.login(pgpool.tcp, login);
  const onPrimary = "/*NO LOAD BALANCE*/ SELECT";
  await a.rows("DO $$BEGIN EXECUTE 'DEALLOCATE ALL'; END$$");
  const responseTo = async (...messages: Buffer[]) => {
    b.send(...messages, bind("shared"), execute(), sync);
    return (await b.until("Z")).map(({ type }) => type).join("");
  };
  expect(await responseTo(parse("shared", `${onPrimary} 1`))).toBe("12DCZ");
  // A visible PREPARE would pin the client.
  const prepare = "translate('PREPARE_mine_AS_SELECT_2', '_', ' ')";
  await a.rows(`DO $$BEGIN EXECUTE 'DEALLOCATE ALL'; EXECUTE ${prepare}; END$$`);
  expect(await b.rows(`${onPrimary} name FROM pg_prepared_statements WHERE from_sql`)).toEqual([]);
  expect(await responseTo()).toBe("2DCZ");
  for (const client of [a, b]) await client.terminate();
});

test("a wrong startup parameter is rejected with FATAL", async () => {
  for (const parameters of [{ work_mem: "much" }, { options: "-c no_such=1" }, { port: "1" }]) {
    const refusalOf = async (target: Target) => {
      const client = await RawClient.connect(target);
      const { error: { S, V, C, M } = {} } = await client.login({ ...login, parameters });
      await client.closed();
      return { S, V, C, M };
    };
    expect(await refusalOf(pgpool.tcp)).toEqual(await refusalOf(primary));
  }
});

test("a client has its temp_buffers although another one has used a temporary table", async () => {
  const use = ["CREATE TEMP TABLE used AS SELECT 1", "DROP TABLE used"];
  const shown = "SELECT current_setting('temp_buffers') AS size, txid_current()";
  const other = await RawClient.login(pgpool.tcp, login);
  for (const sql of use) await other.rows(sql);
  const parameters = { temp_buffers: "32MB" };
  const client = await RawClient.login(pgpool.tcp, { ...login, parameters });
  for (const sql of use) await client.rows(sql);
  expect(await client.rows(shown)).toMatchObject([{ size: "32MB" }]);
  await RawClient.session(pgpool.tcp, { ...login, parameters: { temp_buffers: "16MB" } }, (third) =>
    third.rows(use.join("; ")),
  );
  expect(await client.rows(shown)).toMatchObject([{ size: "32MB" }]);
  // A view leaves the value open, which the other client's table then fixes.
  await client.rows("CREATE TEMP VIEW used AS SELECT 1; DROP VIEW used");
  for (const sql of use) await other.rows(sql);
  expect(await client.rows(shown)).toMatchObject([{ size: "32MB" }]);
  expect(await other.rows(shown)).toMatchObject([{ size: "8MB" }]);
  for (const each of [client, other]) await each.terminate();
});
