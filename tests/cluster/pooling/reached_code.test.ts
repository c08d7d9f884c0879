/** A function that sets a computed name pins the clients whose statements can reach it, and no others. */
import { beforeAll, expect, test } from "bun:test";
import { eventually, RawClient } from "../harness/harness.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ default_pool_size: 2 });

const plpgsql = (signature: string, body: string, returns = "void") =>
  `CREATE FUNCTION ${signature} RETURNS ${returns} LANGUAGE plpgsql AS $f$BEGIN ${body}; END$f$`;
const SET = "PERFORM set_config(lower('APP.' || 'k'), '7', false)";
const trigger = (event: string, table: string, each = "STATEMENT") =>
  `CREATE TRIGGER t AFTER ${event} ON ${table} FOR EACH ${each} EXECUTE FUNCTION fire()`;

const dynamicSql = `CREATE TABLE plain (n int);
  ${plpgsql("dispatch(f text)", "EXECUTE format('SELECT %I()', f)")};
  ${plpgsql("append(t text)", "EXECUTE format('INSERT INTO %I VALUES (1)', t)")};
  ${plpgsql("run(query text)", "EXECUTE query")};
  ${plpgsql("add_table()", "CREATE TABLE added (); DROP TABLE added")}`;

const schema = `${dynamicSql}; ${plpgsql("put()", SET)}; ${plpgsql("fire()", `${SET}; RETURN NULL`, "trigger")};
  CREATE PROCEDURE put_all() LANGUAGE sql AS 'SELECT put()'; ${plpgsql("invoke(p text)", "EXECUTE 'CALL ' || p")};
  ${plpgsql("sorted(c text, d text)", "EXECUTE format('SELECT n::text FROM plain ORDER BY %I %s', c, d)")};
  ${plpgsql("of_extension(f text)", "EXECUTE format('SELECT %I()', f)")};
  CREATE EXTENSION tcn; ALTER EXTENSION tcn ADD FUNCTION of_extension;
  CREATE TABLE on_insert (n int); ${trigger("INSERT", "on_insert")};
  CREATE TABLE on_update (n int UNIQUE); ${trigger("UPDATE", "on_update")};
  CREATE TABLE on_truncate (n int); ${trigger("TRUNCATE", "on_truncate")};
  CREATE VIEW updatable AS TABLE on_update;
  CREATE TABLE parted (n int) PARTITION BY LIST (n); CREATE TABLE part1 PARTITION OF parted FOR VALUES IN (1);
  CREATE TABLE part2 PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (1); ${trigger("DELETE", "part1", "ROW")};
  CREATE TABLE parent (n int PRIMARY KEY); CREATE TABLE child (n int REFERENCES parent ON DELETE SET NULL);
  INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1); ${trigger("UPDATE", "child")};
  CREATE TABLE soft AS SELECT 1 AS n; ${trigger("UPDATE", "soft", "ROW")};
  CREATE RULE r AS ON DELETE TO soft DO INSTEAD UPDATE soft SET n = 0;
  CREATE TABLE referenced (n int PRIMARY KEY); ALTER TABLE on_truncate ADD FOREIGN KEY (n) REFERENCES referenced;
  CREATE TABLE ruled (n int); CREATE RULE r AS ON INSERT TO ruled DO ALSO UPDATE on_update SET n = n;
  ${plpgsql("clear(t text)", "EXECUTE format('TRUNCATE %I', t)")};
  ${plpgsql("inserts()", "INSERT INTO on_update VALUES (NULL)")};
  ${plpgsql("upserts()", "INSERT INTO on_update VALUES (1) ON CONFLICT (n) DO UPDATE SET n = 1")};
  CREATE SCHEMA other; CREATE TABLE other.on_insert (n int); ${plpgsql("other.put()", "NULL")};
  ${plpgsql("in_other()", "PERFORM other.put(); INSERT INTO other.on_insert VALUES (1)")};
  ${plpgsql("in_schema(s text)", "EXECUTE format('INSERT INTO %I.on_insert VALUES (1)', s)")};
  CREATE VIEW calling AS SELECT put()::text; CREATE VIEW other.calling AS SELECT other.put()::text;
  ${plpgsql("設定()", SET)}; ${plpgsql("取得()", "NULL")}; CREATE TABLE 注文 (n int); CREATE TABLE 顧客 (n int);
  ${trigger("INSERT", "注文")}; ${plpgsql("GrÖße()", SET)}; ${plpgsql("folds()", "PERFORM GRÖßE()")};
  ${plpgsql("escaped()", String.raw`PERFORM U&"\8A2D\5B9A"()`)};
  ${plpgsql("quoted()", `PERFORM "取得"(); INSERT INTO "顧客" VALUES (1)`)};
  ${plpgsql("unquoted()", "PERFORM 取得(); INSERT INTO 顧客 VALUES (1)")}`;

const eventTrigger = (body: string) =>
  `${plpgsql("on_ddl()", body, "event_trigger")}; CREATE EVENT TRIGGER e ON ddl_command_end EXECUTE FUNCTION on_ddl()`;

beforeAll(async () => {
  const { primary } = servers;
  await primary.sql(schema);
  for (const [database, sql] of Object.entries({
    harmless: `${dynamicSql}; CREATE EXTENSION dblink; ${plpgsql("seed()", "PERFORM setseed(0)")};
      ${plpgsql("put()", "NULL")}; ${eventTrigger("NOTIFY ddl")}`,
    events: `${dynamicSql}; ${eventTrigger(SET)}`,
    later: `${dynamicSql}; CREATE SCHEMA a; CREATE SCHEMA b; ${plpgsql("a.f()", "NULL")}; ${plpgsql("b.f()", SET)};
      ${plpgsql("via_a()", "PERFORM a.f()")}`,
  })) {
    await primary.sql(`CREATE DATABASE ${database}`);
    await primary.sql(sql, database);
  }
});

/** Runs the statements in a new session, and returns whether it is pinned and has the setting. */
const outcomeOf = (database: string, ...statements: readonly string[]) =>
  RawClient.session(servers.pgpool.tcp, { ...login, database }, async (client) => {
    const pins = async () =>
      (await client.rows("SHOW pool_clients")).filter((row) => row["keeps_connection_for"]);
    await eventually(pins, (found) => found.length === 0);
    for (const sql of statements) await client.rows(sql);
    // Waits for the inspection.
    const [row] = await client.rows("SELECT current_setting('app.k', true) AS k");
    return { isPinned: (await pins()).length > 0, hasSetting: row?.["k"] === "7" };
  });

const pinned = { isPinned: true, hasSetting: true };
const unaffected = { isPinned: false, hasSetting: false };

test.each([
  "SELECT dispatch('put')",
  "SELECT append('on_insert')",
  "SELECT invoke('put_all()')",
  "SELECT in_schema('public')",
  "DO $$BEGIN EXECUTE format('SELECT %I()', lower('PUT')); END$$",
  "DO $$BEGIN PERFORM put(); END$$",
  "SELECT public.put()",
  "TABLE public.calling",
  "UPDATE on_update SET n = n",
  "INSERT INTO on_update VALUES (1) ON CONFLICT (n) DO UPDATE SET n = 1",
  "WITH u AS (UPDATE on_update SET n = n) INSERT INTO on_update VALUES (NULL)",
  "MERGE INTO on_update USING plain ON false WHEN MATCHED THEN UPDATE SET n = 1",
  "SELECT upserts()",
  "TRUNCATE on_truncate",
  "SELECT clear('on_truncate')",
  "UPDATE parted SET n = 2",
  "DELETE FROM parent",
  "INSERT INTO ruled VALUES (1)",
  "DELETE FROM soft",
  "TRUNCATE referenced CASCADE",
  "SELECT 設定()",
  "INSERT INTO 注文 VALUES (1)",
  "SELECT folds()",
  "SELECT escaped()",
])("%s pins the client", async (sql) => expect(await outcomeOf("test", sql)).toEqual(pinned));

test.each([
  "INSERT INTO on_update VALUES (NULL)",
  "INSERT INTO on_update VALUES (1) ON CONFLICT DO NOTHING",
  "BEGIN; DELETE FROM on_update; INSERT INTO on_truncate VALUES (NULL); COMMIT",
  "EXPLAIN ANALYZE INSERT INTO updatable VALUES (NULL)",
  "INSERT INTO parted VALUES (1)",
  "INSERT INTO parent VALUES (2)",
  "SELECT inserts()",
  "SELECT run('TABLE plain')",
  "SELECT sorted('n', 'DESC')",
  "SELECT query_to_xml('TABLE plain', true, true, '')",
  "SELECT of_extension('now')",
  "SELECT other.put()",
  "INSERT INTO other.on_insert VALUES (1)",
  "TABLE other.calling",
  "SELECT in_other()",
  "DO $$BEGIN PERFORM other.put(); END$$",
  "SELECT 取得()",
  "INSERT INTO 顧客 VALUES (1)",
  "SELECT quoted()",
  "SELECT unquoted()",
])("%s does not", async (sql) => expect(await outcomeOf("test", sql)).toEqual(unaffected));

test("dynamic SQL and DDL do not pin in a database without such a function", async () => {
  const calls = "SELECT dispatch('put'), append('plain'), run('TABLE plain'), add_table()";
  expect(await outcomeOf("harmless", calls, "CREATE TABLE t ()")).toEqual(unaffected);
});

test.each([
  "CREATE TABLE t ()",
  "DROP TABLE t",
  "CREATE INDEX ON plain (n)",
  "GRANT SELECT ON plain TO PUBLIC",
  "SELECT 1; COMMENT ON TABLE plain IS 'a'",
  "SELECT add_table()",
])("an event trigger pins the client after %s", async (sql) =>
  expect(await outcomeOf("events", sql)).toEqual(pinned),
);

test("an event trigger does not affect other statements", async () => {
  const statements = [
    "INSERT INTO plain VALUES (1)",
    "TRUNCATE plain",
    "SELECT append('plain')",
    "DISCARD ALL",
    "VACUUM plain",
  ];
  expect(await outcomeOf("events", ...statements)).toEqual(unaffected);
});

test.each([SET, "PERFORM put()", "INSERT INTO on_insert VALUES (1)"])(
  "the pin of a temporary function with %s outlasts it",
  async (body) => {
    const statements = [
      plpgsql("pg_temp.f()", body),
      "SELECT pg_temp.f()",
      "DROP FUNCTION pg_temp.f",
    ];
    expect(await outcomeOf("test", ...statements)).toEqual(pinned);
    expect(await outcomeOf("test", statements.join("; "))).toEqual(pinned);
  },
);

test("the pin of a write through a temporary view outlasts it", async () => {
  const create = "CREATE TEMP VIEW v AS SELECT * FROM on_insert";
  expect(await outcomeOf("test", create, "INSERT INTO v VALUES (1)", "DROP VIEW v")).toEqual(
    pinned,
  );
});

test("a constant name in a temporary function follows the client", async () => {
  const create = plpgsql("pg_temp.f()", "PERFORM set_config('app.k', '7', false)");
  const outcome = await outcomeOf("test", create, "SELECT pg_temp.f()", "DROP FUNCTION pg_temp.f");
  expect(outcome).toEqual({ isPinned: false, hasSetting: true });
});

test("names that are not ASCII match in a database with another encoding", async () => {
  const { primary } = servers;
  await primary.sql("CREATE DATABASE latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0");
  const utf8 = "SET client_encoding = UTF8";
  await outcomeOf("latin", utf8, plpgsql("größe()", SET), plpgsql("calls()", "PERFORM größe()"));
  for (const sql of ["SELECT größe()", "SELECT calls()"])
    expect(await outcomeOf("latin", utf8, sql)).toEqual(pinned);
});

test("DDL takes effect at once", async () => {
  expect(await outcomeOf("later", "SELECT via_a()")).toEqual(unaffected);
  const swap = "ALTER SCHEMA a RENAME TO old; ALTER SCHEMA b RENAME TO a";
  expect(await outcomeOf("later", swap, "SELECT via_a()")).toEqual(pinned);
  const create = `CREATE TABLE t (n int); ${plpgsql("fire()", `${SET}; RETURN NULL`, "trigger")}; ${trigger("INSERT", "t")}`;
  await outcomeOf("later", create);
  expect(await outcomeOf("later", "SELECT append('t')")).toEqual(pinned);
  await outcomeOf("later", eventTrigger(SET));
  expect(await outcomeOf("later", "COMMENT ON TABLE t IS 'a'")).toEqual(pinned);
});
