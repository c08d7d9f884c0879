/** A REPEATABLE READ READ ONLY transaction whose snapshot is on a standby, with statements that also concern the primary. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  mustRun,
  type Pgpool,
  type QueryResult,
  type RawClient,
  Scope,
  superuser,
} from "../harness/harness.ts";
import { LoadBalanceFixture, readT } from "../harness/load_balance_fixture.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const objects = [
  "CREATE TABLE t (i int); INSERT INTO t VALUES (1)",
  "CREATE UNLOGGED TABLE unlogged (i int); INSERT INTO unlogged VALUES (1)",
  "CREATE TABLE orders (tenant text); INSERT INTO orders VALUES ('a'), ('b')",
  "ALTER TABLE orders ENABLE ROW LEVEL SECURITY",
  "CREATE POLICY own ON orders USING (tenant = current_setting('app.tenant'))",
  "CREATE ROLE web; GRANT SELECT ON ALL TABLES IN SCHEMA public TO web",
  "CREATE TABLE events (i int)",
  `CREATE FUNCTION serialize() RETURNS void LANGUAGE plpgsql
     AS $$ BEGIN SET default_transaction_isolation = serializable; END $$`,
];

let scope: Scope;
let fixture: LoadBalanceFixture;
let pools: { session: Pgpool; transaction: Pgpool };
beforeAll(async () => {
  scope = new Scope();
  fixture = await LoadBalanceFixture.create(scope, objects);
  const transaction = await fixture.another(scope, { pool_mode: "transaction" });
  pools = { session: fixture.pgpool, transaction };
}, 300_000);
afterAll(() => scope.close());

const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);

/** The ways to send several statements. The last row of each result is that of the last statement. */
const variants: Record<string, (client: RawClient, sql: string[]) => Promise<QueryResult>> = {
  "one Query each": async (client, statements) => {
    for (const sql of statements.slice(0, -1)) await client.query(sql);
    return client.query(statements.at(-1) ?? "");
  },
  "one query string": (client, statements) => client.query(statements.join("; ")),
  "a pipeline": async (client, statements) => {
    client.send(...statements.map(run), sync);
    return gatherResult(await client.until("Z"));
  },
};

describe.each(["session", "transaction"] as const)("pool_mode = %s", (mode) => {
  const inSnapshot = (body: (client: RawClient) => Promise<void>, before: string[] = []) =>
    fixture.session(
      async (client) => {
        for (const sql of before) await client.rows(sql);
        await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
        expect(await fixture.where(client)).toBe(1);
        await body(client);
      },
      { user: superuser },
      pools[mode],
    );
  const tenants = "SELECT string_agg(tenant, ','), inet_server_port() FROM orders";
  const onStandby = (value: string) => [value, String(fixture.nodes[1].port)];
  const asTenant = "SELECT set_config('role', 'web', true), set_config('app.tenant', 'b', true)";

  test("the client receives the parameters reverted by an error on the standby", () =>
    inSnapshot(
      async (client) => {
        const reported: string[] = [];
        for (const sql of ["SET LOCAL application_name = 'new'", "SELECT 1/0", "ROLLBACK"]) {
          client.send(frame("Q", cString(sql)));
          for (const { type, body } of await client.until("Z"))
            if (type === "S") reported.push(body.toString().split("\0")[1] ?? "");
        }
        expect(reported).toEqual(["new", "old"]);
      },
      ["SET application_name = 'old'"],
    ));

  test.each([
    "SET default_transaction_isolation = serializable",
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    "SELECT set_config('default_transaction_isolation', 'serializable', false)",
    "BEGIN; SET default_transaction_isolation = 'SERIALIZABLE'; COMMIT",
    "SELECT serialize()",
    "DO 'BEGIN PERFORM serialize(); END'",
  ])("autocommit reads are serializable after %s", (set) =>
    fixture.session(
      async (client) => {
        const level = "SELECT current_setting('transaction_isolation') FROM t";
        // Repeated statements take the fast path.
        for (let round = 0; round < 3; round++)
          for (const [sql, expected] of [
            [set, "serializable"],
            ["RESET ALL", "read committed"],
          ] as const) {
            await client.rows(sql);
            for (let repeat = 0; repeat < 25; repeat++)
              for (const protocol of ["query", "extended"] as const)
                expect((await client[protocol](level)).rows).toEqual([[expected]]);
          }
        expect(await fixture.where(client)).toBe(1);
      },
      { user: superuser },
      pools[mode],
    ),
  );

  test("a read that is pipelined after a function's SERIALIZABLE default is serializable", () =>
    fixture.session(
      async (client) => {
        const level = "SELECT current_setting('transaction_isolation') FROM t";
        for (let repeat = 0; repeat < 25; repeat++) await client.extended(level);
        client.send(run("SELECT serialize()"), sync, run(level), sync);
        await client.until("Z");
        expect(gatherResult(await client.until("Z")).rows).toEqual([["serializable"]]);
      },
      { user: superuser },
      pools[mode],
    ));

  test("pg_dump writes the same dump as on the primary", async () => {
    const [primary] = fixture.nodes;
    if (primary.install.kind === "container") throw new Error("pg_dump is not installed");
    const pgDump = `${primary.install.bin}/pg_dump`;
    const dump = async (port: number) => {
      const sql = await mustRun([pgDump, `postgres://${superuser}@127.0.0.1:${port}/test`]);
      return sql.replace(/^\\(?:un)?restrict .*$/gm, ""); // the key is random
    };
    expect(await dump(pools[mode].port)).toBe(await dump(primary.port));
  });

  test("successive clients make a custom setting with EXECUTE", async () => {
    for (let clients = 0; clients < 5; clients++) {
      await inSnapshot(async (client) => {
        for (const sql of [asTenant, "COMMIT"]) await client.rows(sql);
      });
      await inSnapshot(
        async (client) => {
          for (const sql of ["EXECUTE s", "COMMIT"]) await client.rows(sql);
        },
        [`PREPARE s AS ${asTenant}`],
      );
    }
  });

  describe.each(Object.entries(variants))("%s", (_name, send) => {
    test("row security follows set_config()", () =>
      inSnapshot(async (client) => {
        expect((await send(client, [asTenant, tenants])).rows.at(-1)).toEqual(onStandby("b"));
        expect((await client.query("SHOW app.tenant")).rows).toEqual([["b"]]);
        await client.rows("COMMIT");
        expect((await client.query(tenants)).rows).toEqual([onStandby("a,b")]);
      }));

    test("row security follows set_config() called by EXECUTE", () =>
      inSnapshot(
        async (client) => {
          expect((await send(client, ["EXECUTE s", tenants])).rows.at(-1)).toEqual(onStandby("b"));
        },
        [`PREPARE s AS ${asTenant}`],
      ));

    test("session-level advisory locks use the primary", () =>
      inSnapshot(async (client) => {
        const locks = ["lock(1)", "lock(2)", "unlock(2)"].map((f) => `SELECT pg_advisory_${f}`);
        const { rows, errors } = await send(client, [...locks, readT]);
        // Only a whole request can run outside the block.
        if (send === variants["a pipeline"]) return expect(errors).toMatchObject([{ C: "0A000" }]);
        expect([errors, rows.at(-1)]).toEqual([[], [String(fixture.nodes[1].port)]]);
        const held =
          "SELECT string_agg(objid::text, ',') FROM pg_locks WHERE locktype = 'advisory'";
        expect(await fixture.nodes[0].value(held)).toBe("1");
        await client.rows("COMMIT");
      }));

    test.each([
      "pg_is_in_recovery()",
      "pg_current_snapshot()",
      "txid_current_snapshot()",
      "txid_current_if_assigned()",
      "current_setting('transaction_read_only')",
    ])("a query with %s reads the transaction's snapshot", (call) =>
      inSnapshot(async (client) => {
        const count = (await client.query("SELECT count(*) FROM events")).rows[0]?.[0];
        await fixture.nodes[0].sql("INSERT INTO events VALUES (1)");
        const sql = `SELECT count(*), inet_server_port(), ${call} FROM events`;
        const { rows, errors } = await send(client, [readT, sql]);
        expect([errors, rows.at(-1)?.slice(0, 2)]).toEqual([[], onStandby(String(count))]);
        await client.rows("COMMIT");
      }),
    );

    test("a query that makes a local custom setting reads the transaction's snapshot", () =>
      inSnapshot(async (client) => {
        const count = (await client.query("SELECT count(*) FROM events")).rows[0]?.[0];
        await fixture.nodes[0].sql("INSERT INTO events VALUES (1)");
        const sql =
          "SELECT set_config('app.n', count(*)::text, true), inet_server_port() FROM events";
        const { rows, errors } = await send(client, [readT, sql, "SHOW app.n"]);
        expect([errors, rows.at(-1)]).toEqual([[], [String(count)]]);
        const setting = "SELECT current_setting('app.n', true), inet_server_port()";
        expect((await client.query(setting)).rows).toEqual([onStandby(String(count))]);
        await client.rows("COMMIT");
        expect((await client.query(setting)).rows[0]?.[0] ?? "").toBe("");
      }));

    test.each([
      "SELECT i, txid_current() FROM t",
      "SELECT i, pg_stat_get_live_tuples(tableoid) FROM t",
      "SELECT i, pg_is_in_recovery(), pg_advisory_xact_lock(3) FROM t",
      "SELECT now(), txid_current()",
      "DECLARE h CURSOR WITH HOLD FOR SELECT 1",
      "SET work_mem = '5MB'",
      "SELECT pg_notify('c', '')",
      "SELECT pg_advisory_xact_lock(3)",
      "SELECT i, set_config('app.t', '1', false) FROM t",
      "SELECT i, pg_advisory_xact_lock(3) FROM t",
    ])("%s is rejected, since it needs the block on the primary", (sql) =>
      inSnapshot(async (client) => {
        const { errors, status } = await send(client, [readT, sql]);
        expect([errors.map(({ C }) => C), status]).toEqual([["0A000"], "E"]);
        expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
        expect(await fixture.where(client)).toBeNumber();
      }),
    );

    test("the transaction fails when the standby alone refuses a setting", () =>
      inSnapshot(async (client) => {
        const setting = `SELECT set_config('app.t', (1 / (current_setting('port')::int - ${fixture.nodes[1].port}))::text, true)`;
        const { errors, status } = await send(client, [setting, readT]);
        expect([errors.length, status]).toEqual([1, "E"]);
        expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
        expect(await fixture.where(client)).toBeNumber();
      }));
  });
});

describe.each(["session", "transaction"] as const)(
  "with an unfinished portal, pool_mode = %s",
  (mode) => {
    const withPortal = (check: (client: RawClient) => Promise<void>) =>
      pools[mode].sessionAllNodes({ user: superuser, database: "test" }, async (client) => {
        for (const sql of ["BEGIN READ ONLY", "SET LOCAL app.tenant = 'b'", "SET LOCAL ROLE web"])
          await client.rows(sql);
        client.send(
          parse("", "SELECT inet_server_port() FROM generate_series(1, 3)"),
          bind("", [], { portal: "p" }),
        );
        const fetch = async () => {
          client.send(execute("p", 1), sync);
          const { rows, status } = gatherResult(await client.until("Z"));
          expect([rows, status]).toEqual([[[String(fixture.nodes[1].port)]], "T"]);
        };
        await fetch();
        await check(client);
        await fetch();
        expect((await client.query("COMMIT")).tags).toEqual(["COMMIT"]);
      });

    test("a volatile function runs on the primary, read-only and with the local settings", () =>
      withPortal(async (client) => {
        const sql =
          "SELECT tenant, inet_server_port(), current_setting('transaction_read_only') FROM orders WHERE random() < 2";
        for (const protocol of ["query", "extended"] as const)
          expect(await client[protocol](sql)).toMatchObject({
            rows: [["b", String(fixture.nodes[0].port), "on"]],
            status: "T",
          });
        const open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
        await eventually(
          () => fixture.nodes[0].value(open),
          (count) => count === "0",
        );
      }));

    test("asyncpg can turn jit off for a type lookup", () =>
      withPortal(async (client) => {
        const [{ jit } = {}] = await client.rows(
          "SELECT current_setting('jit') AS jit, set_config('jit', 'off', false)",
        );
        await client.rows(`SELECT set_config('jit', '${jit}', false)`);
      }));
  },
);
