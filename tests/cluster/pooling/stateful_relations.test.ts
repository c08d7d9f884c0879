/** Only statements whose relations reach stateful code are followed by an inspection. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { untilUninspected } from "../harness/code_scan.ts";
import { Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

const sets = "set_config('work_mem', '7MB', false)";
const dynamicSet = "EXECUTE concat('S', 'ET work_mem = 7168')";
const plpgsql = (signature: string, type: string, body: string) =>
  `CREATE FUNCTION ${signature} RETURNS ${type} LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN NULL; END$$`;
const trigger = (table: string, name = "audit") =>
  `CREATE TRIGGER g AFTER INSERT OR DELETE ON ${table} FOR EACH ROW EXECUTE FUNCTION ${name}()`;
const secured = (table: string) =>
  `CREATE TABLE ${table} AS SELECT 1 AS n; ALTER TABLE ${table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY`;

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;
let a: RawClient;
let b: RawClient;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql("CREATE USER app; GRANT ALL ON SCHEMA public TO app");
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
  const connect = () => RawClient.login(pgpool.tcp, { user: "app", database: "test" });
  [a, b] = [await connect(), await connect()];
  await a.rows(`${plpgsql("audit()", "trigger", dynamicSet)}; ${plpgsql("dynamic(int, int)", "text", dynamicSet)};
    CREATE TABLE audited (n int); ${trigger("audited")}; CREATE VIEW dynamic_view AS SELECT dynamic(1, 2);
    CREATE TABLE plain (n int); CREATE VIEW plain_view AS TABLE audited; CREATE TABLE logged (n int);
    ${plpgsql("log_row()", "trigger", "RAISE DEBUG 'cannot execute'; INSERT INTO plain TABLE audited")};
    ${trigger("logged", "log_row")}; ${plpgsql("add_row()", "int", "INSERT INTO logged VALUES (1)")}`);
}, 300_000);
afterAll(async () => {
  await Promise.all([a.terminate(), b.terminate()]);
  await scope.close();
});

test.each([
  "INSERT INTO plain VALUES (1)",
  "INSERT INTO logged VALUES (1)",
  "SELECT add_row()",
  "SELECT * FROM plain_view",
])("%s needs no inspection", (sql) => expectNoInspection(sql));

const expectNoInspection = (sql: string, client = a) =>
  untilUninspected(server, async () => {
    for (let n = 0; n < 10; n++) await client.rows(sql);
  });

/** The unrelated statements share a fast-path route with `sql`. */
async function expectNoLeak(sql: string, client = a, other = b) {
  const unrelated = ["SELECT * FROM plain LIMIT 1", "INSERT INTO plain VALUES (1)"];
  for (let round = 0; round < 4; round++) {
    for (const each of ["RESET work_mem", ...unrelated, ...unrelated, sql]) await client.rows(each);
    expect(await other.rows("SHOW work_mem")).toEqual([{ work_mem: "4MB" }]);
    expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
  }
}

/** Runs each statement separately, so that the last alone must refresh the scan. */
async function recreate(definitions: readonly string[]) {
  await a.rows("DROP TABLE IF EXISTS u, t CASCADE");
  for (const sql of definitions) await a.rows(sql);
}

const table = "CREATE TABLE t (n int)";
const keyedTable = "CREATE TABLE t (n int PRIMARY KEY)";
const insert = "INSERT INTO t VALUES (1)";

test.each<[string, string[], string]>([
  ["a trigger", [], "INSERT INTO audited VALUES (1)"],
  ["a writing CTE", [], "WITH w AS (INSERT INTO audited VALUES (1)) SELECT"],
  ["an updatable view", [], "INSERT INTO plain_view VALUES (1)"],
  ["a view that a write reads", [], "INSERT INTO plain SELECT length(dynamic) FROM dynamic_view"],
  ["a nested view", ["CREATE VIEW nested AS TABLE dynamic_view"], "SELECT * FROM nested"],
  ["EXECUTE", ["PREPARE p AS INSERT INTO audited VALUES (1)"], "EXECUTE p"],
  ["a rule", [table, "CREATE RULE r AS ON INSERT TO t DO INSERT INTO audited VALUES (1)"], insert],
  [
    "a trigger's write",
    [
      table,
      plpgsql("relay()", "trigger", "INSERT INTO public.audited VALUES (1)"),
      trigger("t", "relay"),
    ],
    insert,
  ],
  [
    "a renamed table",
    ["CREATE TABLE u (n int)", trigger("u"), "ALTER TABLE u RENAME TO t"],
    insert,
  ],
  [
    "a non-ASCII name",
    ["CREATE TABLE größe (n int)", trigger("größe")],
    "INSERT INTO größe VALUES (1)",
  ],
  [
    "a partition",
    [
      `${table} PARTITION BY LIST (n)`,
      "CREATE TABLE u (n int)",
      trigger("u"),
      "ALTER TABLE t ATTACH PARTITION u DEFAULT",
    ],
    insert,
  ],
  [
    "a cascade",
    [
      keyedTable,
      "CREATE TABLE u AS SELECT generate_series(1, 9) AS n",
      "INSERT INTO t TABLE u",
      trigger("u"),
      "ALTER TABLE u ADD FOREIGN KEY (n) REFERENCES t ON DELETE CASCADE",
    ],
    "DELETE FROM t WHERE n = (SELECT min(n) FROM t)",
  ],
  [
    "a cascade to a partition",
    [
      keyedTable,
      "INSERT INTO t SELECT generate_series(1, 9)",
      "CREATE TABLE u (n int REFERENCES t ON DELETE CASCADE) PARTITION BY LIST (n)",
      "CREATE TABLE u1 PARTITION OF u DEFAULT",
      "INSERT INTO u TABLE t",
      trigger("u1"),
    ],
    "DELETE FROM t WHERE n = (SELECT min(n) FROM t)",
  ],
  [
    "TRUNCATE CASCADE",
    [
      keyedTable,
      "CREATE TABLE u (n int REFERENCES t)",
      "CREATE TRIGGER g AFTER TRUNCATE ON u EXECUTE FUNCTION audit()",
    ],
    "TRUNCATE t CASCADE",
  ],
])("a setting made through %s does not leak", async (_, definitions, sql) => {
  await recreate(definitions);
  await expectNoLeak(sql);
});

test.each<[string, string, string[]]>([
  ["set_config()", sets, []],
  ["dynamic SQL", "dynamic(1, 2)", []],
  ["query_to_xml()", `query_to_xml($$SELECT ${sets}$$, true, true, '')::text`, []],
  [
    "an operator",
    "(1 ## 2)",
    ["CREATE OPERATOR ## (function = dynamic, leftarg = int, rightarg = int)"],
  ],
])("%s in a policy, default, constraint or view does not leak", async (_, call, definitions) => {
  await recreate([...definitions, secured("t"), `CREATE POLICY p ON t USING (${call} > '')`]);
  await expectNoLeak("SELECT * FROM t");
  await recreate([table, `ALTER TABLE t ADD s text DEFAULT ${call}`]);
  await expectNoLeak(insert);
  await recreate([table, `ALTER TABLE t ADD CHECK (${call} > '')`]);
  await expectNoLeak(insert);
  await recreate([table, insert, `CREATE VIEW v AS SELECT ${call} FROM t`]);
  await expectNoLeak("SELECT * FROM v");
});

test("without stateful views, a multi-statement query is inspected only for its writes", async () => {
  await server.sql("CREATE DATABASE without_views OWNER app");
  const login = { user: "app", database: "without_views" };
  await RawClient.session(pgpool.tcp, login, (client) =>
    RawClient.session(pgpool.tcp, login, async (other) => {
      await client.rows(`${plpgsql("audit()", "trigger", dynamicSet)}; CREATE TABLE plain (n int);
        ${keyedTable}; CREATE TABLE audited (n int REFERENCES t);
        CREATE TRIGGER g AFTER DELETE OR TRUNCATE ON audited EXECUTE FUNCTION audit()`);
      await client.rows("PREPARE p AS DELETE FROM audited");
      await expectNoInspection("BEGIN; INSERT INTO plain VALUES (1); COMMIT", client);
      for (const sql of [
        "DELETE FROM plain; DELETE FROM audited",
        "DELETE FROM plain; DO 'BEGIN DELETE FROM audited; END'",
        "SELECT 1; TRUNCATE t CASCADE",
        "SELECT 1; EXECUTE p",
        "EXPLAIN ANALYZE EXECUTE p",
      ])
        await expectNoLeak(sql, client, other);
    }),
  );
});
