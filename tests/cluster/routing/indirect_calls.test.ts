/** A read uses the primary if it reaches code that needs it, however it is called, and not for a homonym. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  type RawClient,
  Scope,
} from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
const plpgsql = (signature: string, body: string) =>
  `CREATE FUNCTION ${signature} RETURNS int STABLE LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN 1; END$$`;
const LOCK = "PERFORM pg_advisory_xact_lock(1)";

let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE TABLE t AS SELECT 1 AS n; ${plpgsql("claim(t)", LOCK)}; ${plpgsql("label(t)", "NULL")};
    ${plpgsql("pick(t)", "NULL")}; ALTER FUNCTION pick VOLATILE;
    ${plpgsql("enter(t)", "PERFORM set_config('app.tenant', '7', false)")};
    CREATE TABLE orders AS SELECT 1 AS pick, 1 AS claim, 1 AS record_visit;
    CREATE TABLE parent (n int); ${plpgsql("hold(parent)", LOCK)};
    CREATE TABLE child () INHERITS (parent); INSERT INTO child VALUES (1); CREATE VIEW nested AS SELECT t AS r FROM t;
    CREATE FUNCTION all_rows() RETURNS SETOF t STABLE LANGUAGE sql AS 'TABLE t';
    ${plpgsql("claim_any(anyelement)", LOCK)};
    CREATE TABLE log (n int); ${plpgsql("record_visit(t)", "INSERT INTO log VALUES (1)")}; ALTER FUNCTION record_visit VOLATILE;
    ${plpgsql("claims()", "PERFORM t.claim FROM t")}; CREATE VIEW claiming AS SELECT claims();
    ${plpgsql("op(int, int)", LOCK)}; CREATE OPERATOR ## (function = op, leftarg = int, rightarg = int);
    ${plpgsql("is_free(int)", LOCK)}; CREATE DOMAIN free int CHECK (is_free(VALUE) = 1);
    CREATE SCHEMA a; CREATE SCHEMA b; ${plpgsql("a.f()", LOCK)}; ${plpgsql("b.f()", "NULL")};
    CREATE VIEW a.v AS SELECT a.f(); CREATE VIEW b.v AS SELECT b.f();
    ${plpgsql("in_a()", "PERFORM a.f()")}; ${plpgsql("in_any()", "PERFORM FROM v")} SET search_path = a;
    ${plpgsql("in_b()", "PERFORM b.f() FROM b.v")};
    ${plpgsql("a.g()", "PERFORM set_config('app.g', '7', false)")}; ${plpgsql("b.g()", "NULL")}`);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

describe.each(["transaction", "session"])("in %s pooling", (mode) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    const backends = [{ host: primary.host, port: primary.port, weight: 0 }, standby];
    pgpool = await Pgpool.create(scope, {
      backends,
      config: { ...defaultChecks, pool_mode: mode },
    });
    await pgpool.untilServing();
  }, 300_000);

  const isOnStandby = async (client: RawClient, rest: string) =>
    (await client.rows(`SELECT current_setting('port') AS port, ${rest}`))[0]?.["port"] ===
    String(standby.port);

  test("an operator is looked up before its first use", () =>
    pgpool.sessionAllNodes(login, async (client) => {
      const standbyReads = async () => (await client.rows("SHOW pool_nodes"))[1]?.["select_cnt"];
      const before = await standbyReads();
      await client.rows("SELECT 1 ## 2");
      expect(await standbyReads()).toBe(before);
    }));

  test.each([
    ...["t.claim FROM t", "(t).claim FROM t", "t.pick FROM t", "claims()", "* FROM claiming"],
    ...["c.hold FROM child c", "(r).claim FROM nested", "r.claim FROM all_rows() r"],
    ...["(ROW(1)::t).claim FROM orders", "o.claim_any FROM orders o", "s.claim FROM (SELECT 1) s"],
    ...["1 ## 2", "1::free", "a.f()", "* FROM a.v", "in_a()", "in_any()"],
  ])("SELECT %s uses the primary", (rest) =>
    pgpool.sessionAllNodes(login, async (client) => {
      await eventually(() => isOnStandby(client, "n FROM t"), Boolean);
      // The repetitions reach the fast path.
      for (let i = 0; i < 5; i++) expect(await isOnStandby(client, rest)).toBe(false);
    }),
  );

  test.each([
    ...["t.n FROM t", "t.label FROM t", "b.f()", "b.g()", "* FROM b.v", "in_b()"],
    ...["orders.pick FROM orders", "o.claim FROM orders o"],
  ])("SELECT %s uses the standby", (rest) =>
    pgpool.sessionAllNodes(login, async (client) => {
      await eventually(() => isOnStandby(client, "n FROM t"), Boolean);
      for (let i = 0; i < 5; i++) expect(await isOnStandby(client, rest)).toBe(true);
    }),
  );

  test("a prepared row.f uses the primary", () =>
    pgpool.sessionAllNodes(login, async (client) => {
      await eventually(() => isOnStandby(client, "n FROM t"), Boolean);
      await client.rows("PREPARE p AS SELECT current_setting('port') AS port, t.claim FROM t");
      for (let i = 0; i < 3; i++)
        expect(await client.rows("EXECUTE p")).toMatchObject([{ port: String(primary.port) }]);
    }));

  test("row.f uses the primary after its table is renamed", () =>
    pgpool.sessionAllNodes(login, async (client) => {
      const table = `${mode}_jobs`;
      await client.rows(
        `CREATE TABLE ${table} AS SELECT 1 AS n; ${plpgsql(`take(${table})`, LOCK)}`,
      );
      await eventually(() => isOnStandby(client, `n FROM ${table}`), Boolean);
      await client.rows(`ALTER TABLE ${table} RENAME TO new_${table}`);
      await eventually(() => isOnStandby(client, `n FROM new_${table}`), Boolean);
      expect(await isOnStandby(client, `j.take FROM new_${table} j`)).toBe(false);
    }));

  test("later reads see a setting that row.f has made", () =>
    pgpool.sessionAllNodes(login, async (client) => {
      const read = "SELECT current_setting('app.tenant', true) AS tenant FROM t";
      for (let i = 0; i < 5; i++) {
        for (const sql of ["RESET ALL", read, read, "SELECT t.enter FROM t"])
          await client.rows(sql);
        expect(await client.rows(read)).toEqual([{ tenant: "7" }]);
      }
    }));
});

test("a write by row.f invalidates the query cache", async () => {
  const config = { ...defaultChecks, memory_cache_enabled: "on" };
  const pgpool = await Pgpool.create(scope, { backends: [primary], config });
  await pgpool.untilServing();
  await pgpool.sessionAllNodes(login, async (client) => {
    for (let visits = 0; visits < 4; visits++) {
      for (let i = 0; i < 3; i++) expect(await client.rows("TABLE log")).toHaveLength(visits);
      await client.rows("SELECT t.record_visit FROM t");
    }
    expect((await client.rows("SHOW pool_cache"))[0]?.["num_cache_hits"]).not.toBe("0");
  });
});

test("a column that is named like a row function does not invalidate the query cache", async () => {
  const config = { ...defaultChecks, memory_cache_enabled: "on" };
  const pgpool = await Pgpool.create(scope, { backends: [primary], config });
  await pgpool.untilServing();
  await pgpool.sessionAllNodes(login, async (client) => {
    const hitsAfterRead = async () => {
      await client.rows("SELECT o.record_visit FROM orders o");
      await client.rows("TABLE log");
      return (await client.rows("SHOW pool_cache"))[0]?.["num_cache_hits"];
    };
    await eventually(hitsAfterRead, (hits) => Number(hits) > 0);
  });
});
