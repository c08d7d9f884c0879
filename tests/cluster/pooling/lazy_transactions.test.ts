/** `lazy_transactions`: which blocks hold a connection, and what the others survive. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";

let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;

const schema = `
  CREATE TABLE notes (tenant int, body text);
  INSERT INTO notes VALUES (1, 'one'), (2, 'two');
  ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON notes USING (tenant::text = current_setting('app.tenant', true));
  CREATE TABLE t (n int);
  INSERT INTO t VALUES (1);
  CREATE VIEW plain AS TABLE t;
  CREATE VIEW recent AS SELECT n, CURRENT_TIMESTAMP AS at FROM t;
  CREATE VIEW locked AS SELECT n FROM t FOR UPDATE;
  CREATE TABLE expiring (until timestamptz);
  ALTER TABLE expiring ENABLE ROW LEVEL SECURITY;
  CREATE POLICY valid ON expiring USING (until > now());
  CREATE FUNCTION total() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT sum(n) FROM t';
  CREATE FUNCTION started() RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT now()';
  CREATE FUNCTION append(int, int) RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (3) RETURNING n';
  CREATE AGGREGATE appending(int) (SFUNC = append, STYPE = int);
  CREATE VIEW writing AS SELECT append(1, 1);
  CREATE ROLE app LOGIN;
  CREATE ROLE eager LOGIN;
  CREATE ROLE repeatable LOGIN;
  CREATE ROLE impatient LOGIN;
  ALTER ROLE repeatable SET default_transaction_isolation = 'repeatable read';
  ALTER ROLE impatient SET idle_in_transaction_session_timeout = '200ms';
  GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC`;

const config = { ...defaultChecks, pool_mode: "transaction", default_pool_size: 1 };

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql(schema);
  pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { ...config, pools_file: "pools.ini", admin_users: "postgres" },
    hba: ["host all all 127.0.0.1/32 trust"],
    files: {
      "pools.ini":
        "[databases]\ntest = lazy_transactions=on\n[users]\neager = lazy_transactions=off",
    },
  });
  await pgpool.untilServing();
  // Nothing can move before the database's catalogs are read.
  const isReleased = () =>
    eventually(openBlocks, (count) => count === "0", { deadlineMs: 200 }).catch(() => false);
  await eventually(() => inBlock("app", ["TABLE t"], isReleased), Boolean);
}, 300_000);
afterAll(() => scope.close());

const openBlocks = () =>
  primary.value(
    "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in%' AND usename <> 'postgres'",
  );
const untilReleased = () => eventually(openBlocks, (count) => count === "0");

function inBlock<T>(user: string, sqls: string[], body: (client: RawClient) => Promise<T>) {
  return RawClient.session(pgpool.tcp, { user, database: "test" }, async (client) => {
    for (const sql of ["BEGIN", ...sqls]) expect((await client.query(sql)).status).toBe("T");
    const result = await body(client);
    await client.query("ROLLBACK");
    return result;
  });
}

test.each(["TABLE t", "TABLE plain", "SELECT total()", "SET LOCAL ROLE app"])(
  "another client uses the only connection after %s",
  (sql) =>
    inBlock("app", [sql], async (client) => {
      await inBlock("app", ["INSERT INTO t VALUES (2)"], async () => {});
      expect(await client.query("TABLE t")).toMatchObject({ rows: [["1"]], status: "T" });
    }),
);

test.each([
  ["app", "INSERT INTO t VALUES (2)"],
  ["app", "SELECT n FROM t FOR SHARE"],
  ["app", "TABLE locked"],
  ["app", "LOCK t"],
  ["app", "SELECT pg_advisory_xact_lock(1)"],
  ["app", "DECLARE c CURSOR FOR TABLE t"],
  ["app", "SELECT now()"],
  ["app", "TABLE recent"],
  ["app", "TABLE expiring"],
  ["app", "SELECT started()"],
  ["app", "SELECT appending(n) FROM t"],
  ["app", "SELECT table_to_xml('writing', true, true, '')"],
  ["repeatable", "TABLE t"],
  ["eager", "TABLE t"],
])("a block of %s stays in its transaction after %s", (user, sql) =>
  inBlock(user, [sql], async (client) => {
    const before = await primary.value("SELECT clock_timestamp()");
    expect(await client.rows(`SELECT now() < '${before}' AS began`)).toEqual([{ began: "t" }]);
  }),
);

test("tenants that share a connection keep their local settings", () => {
  const enter = (tenant: number) => [`SELECT set_config('app.tenant', '${tenant}', true)`];
  const read = (client: RawClient) => client.rows("SELECT body FROM notes");
  return inBlock("app", enter(1), (first) =>
    inBlock("app", enter(2), async (second) => {
      for (const _ of [1, 2, 3]) {
        expect(await read(first)).toEqual([{ body: "one" }]);
        expect(await inBlock("app", [], read)).toEqual([]);
        expect(await read(second)).toEqual([{ body: "two" }]);
      }
    }),
  );
});

test("a failed read leaves a failed block that holds no connection", () =>
  inBlock("app", [], async (client) => {
    expect((await client.query("SELECT 1 / (n - 1) FROM t")).status).toBe("E");
    await untilReleased();
    expect((await client.query("INSERT INTO t VALUES (2)")).errors[0]?.C).toBe("25P02");
    expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
  }));

test("a write through a view that pgpool does not know yet is not committed", async () => {
  await inBlock("app", ["TABLE t"], async (client) => {
    await primary.sql(
      "CREATE VIEW recently_added AS TABLE writing; GRANT ALL ON recently_added TO app",
    );
    await client.query("TABLE recently_added");
  });
  expect(await primary.value("SELECT count(*) FROM t")).toBe("1");
});

test("the isolation level cannot change after a read", () =>
  inBlock("app", ["TABLE t"], async (client) => {
    const { errors } = await client.query("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
    expect(errors[0]?.C).toBe("25001");
  }));

test("the server's idle timeout ends a block that no server has", async () => {
  const client = await RawClient.login(pgpool.tcp, { user: "impatient", database: "test" });
  await client.rows("BEGIN");
  await client.rows("TABLE t");
  expect(gatherResult(await client.closed()).errors).toMatchObject([{ S: "FATAL", C: "25P03" }]);
});

test("PAUSE does not wait for a block that has only read", () =>
  inBlock("app", ["SET LOCAL app.tenant = 1", "TABLE t"], (client) =>
    RawClient.session(pgpool.tcp, { user: "postgres", database: "pgbouncer" }, async (operator) => {
      await operator.rows("PAUSE");
      await untilReleased();
      const read = client.rows("SELECT body FROM notes");
      await operator.rows("RESUME");
      expect(await read).toEqual([{ body: "one" }]);
    }),
  ));

test("a block reads on a standby, and writes there after its promotion", async () => {
  await using own = new Scope();
  const first = await Postgres.create(own);
  await first.sql("CREATE TABLE t (port text)");
  const second = await first.createStandby();
  const pooler = await Pgpool.create(own, {
    backends: [first, second].map(({ host, port }, weight) => ({ host, port, weight })),
    config: { ...config, lazy_transactions: "on", load_balance_transactions: "read_only" },
  });
  await pooler.untilServing();
  const client = await RawClient.login(pooler.tcp, { user: "postgres", database: "test" }, 60_000);
  const scans = "SELECT seq_scan > 0 FROM pg_stat_user_tables";
  await eventually(
    async () => {
      for (const sql of ["ROLLBACK", "BEGIN", "TABLE t"]) await client.rows(sql);
      return await second.value(scans);
    },
    (wasRead) => wasRead === "t",
  );
  await client.rows("SET LOCAL app.name = 'kept'");
  const open = "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in%'";
  await eventually(
    () => first.value(open),
    (count) => count === "0",
  );

  await first.stop();
  await second.promote();
  await pooler.pcp(["detach_node", "0"]);
  await eventually(
    () => pooler.show("pool_nodes"),
    (nodes) => nodes[1]?.["role"] === "primary",
  );
  await client.rows("INSERT INTO t VALUES (current_setting('app.name'))");
  expect(await second.value("SELECT count(*) FROM t")).toBe("0");
  await client.rows("COMMIT");
  expect(await second.value("TABLE t")).toBe("kept");
  await client.terminate();
}, 120_000);
