/** A read-only block uses a standby only while it can still move to the primary. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  frame,
  gatherResult,
  mustRun,
  Pgpool,
  type QueryResult,
  RawClient,
  Scope,
  superuser,
} from "../harness/harness.ts";
import { LoadBalanceFixture, readT } from "../harness/load_balance_fixture.ts";
import { bind, execute, flush, parse, sync } from "../harness/messages.ts";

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

/** Runs one Execute of the portal `p`, after these messages. */
async function fetch(client: RawClient, ...before: Buffer[]): Promise<QueryResult> {
  client.send(...before, execute("p", 1), sync);
  return gatherResult(await client.until("Z"));
}

/** Statements that a standby rejects, or whose effect must be on the primary. */
const needingPrimary = [
  ["SELECT i, txid_current() > 0 FROM t"],
  ["SELECT i, pg_stat_get_live_tuples(tableoid) >= 0 FROM t"],
  ["SELECT i, pg_is_in_recovery(), pg_advisory_xact_lock(3) FROM t"],
  ["SELECT now() <= clock_timestamp(), txid_current() > 0"],
  ["DECLARE h CURSOR WITH HOLD FOR SELECT 1", "FETCH h"],
  ["SET work_mem = '5MB'", "SHOW work_mem"],
  ["SELECT i, set_config('app.t', '1', false) FROM t", "SELECT current_setting('app.t') FROM t"],
  // asyncpg does this for a type lookup.
  ["SELECT current_setting('jit'), set_config('jit', 'off', false)", "SHOW jit"],
  ["SELECT pg_notify('c', '')", "LISTEN d"],
  ["LOCK t IN SHARE MODE", "TABLE unlogged"],
];

const snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY";
const ports = "SELECT inet_server_port(), generate_series(1, 3)";

describe.each(["session", "transaction"] as const)("pool_mode = %s", (mode) => {
  const inSession = <T>(body: (client: RawClient) => Promise<T>) =>
    fixture.session(body, { user: superuser }, pools[mode]);
  const inBlock =
    (begin: string, node: number) =>
    (body: (client: RawClient) => Promise<void>, before: string[] = []) =>
      inSession(async (client) => {
        for (const sql of [...before, begin]) await client.rows(sql);
        expect(await fixture.where(client)).toBe(node);
        await body(client);
      });
  const inSnapshot = inBlock(snapshot, 0);
  const onStandby = inBlock("BEGIN READ ONLY", 1);
  const tenants = "SELECT string_agg(tenant, ','), inet_server_port() FROM orders";
  const withPort = (value: string, node: 0 | 1 = 0) => [value, String(fixture.nodes[node].port)];
  const asTenant = "SELECT set_config('role', 'web', true), set_config('app.tenant', 'b', true)";

  test("the client receives the parameters reverted by an error on the standby", () =>
    onStandby(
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
        expect((await send(client, [asTenant, tenants])).rows.at(-1)).toEqual(withPort("b"));
        expect((await client.query("SHOW app.tenant")).rows).toEqual([["b"]]);
        await client.rows("COMMIT");
        expect((await client.query(tenants)).rows).toEqual([withPort("a,b", 1)]);
      }));

    test("row security follows set_config() called by EXECUTE", () =>
      inSnapshot(
        async (client) => {
          expect((await send(client, ["EXECUTE s", tenants])).rows.at(-1)).toEqual(withPort("b"));
        },
        [`PREPARE s AS ${asTenant}`],
      ));

    test("session-level advisory locks use the primary", () =>
      inSnapshot(async (client) => {
        const locks = ["lock(1)", "lock(2)", "unlock(2)"].map((f) => `SELECT pg_advisory_${f}`);
        const { rows, errors } = await send(client, [...locks, readT]);
        expect([errors, rows.at(-1)]).toEqual([[], [String(fixture.nodes[0].port)]]);
        const held =
          "SELECT string_agg(objid::text, ',') FROM pg_locks WHERE locktype = 'advisory'";
        expect(await fixture.nodes[0].value(held)).toBe("1");
        for (const sql of ["COMMIT", "SELECT pg_advisory_unlock(1)"]) await client.rows(sql);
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
        expect([errors, rows.at(-1)?.slice(0, 2)]).toEqual([[], withPort(String(count))]);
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
        expect((await client.query(setting)).rows).toEqual([withPort(String(count))]);
        await client.rows("COMMIT");
        expect((await client.query(setting)).rows[0]?.[0] ?? "").toBe("");
      }));

    test("pg_current_snapshot() is the snapshot of the first read", () =>
      inSnapshot(async (client) => {
        const insert = "INSERT INTO events VALUES (1) RETURNING pg_current_xact_id()";
        const xid = await fixture.nodes[0].value(insert);
        const isVisible = `SELECT pg_visible_in_snapshot('${xid}', pg_current_snapshot())`;
        expect((await send(client, [readT, isVisible])).rows.at(-1)).toEqual(["f"]);
      }));

    test("a transaction-level advisory lock is held until the block ends", () =>
      inSnapshot(async (client) => {
        const isFree = () => fixture.nodes[0].value("SELECT pg_try_advisory_xact_lock(4)");
        const { errors } = await send(client, ["SELECT pg_advisory_xact_lock(4)", readT]);
        expect([errors, await isFree()]).toEqual([[], "f"]);
        await client.rows("COMMIT");
        expect(await isFree()).toBe("t");
      }));

    test.each([snapshot, "BEGIN READ ONLY"])(
      "after %s, statements between two fetches have the results of a direct connection",
      async (begin) => {
        const play = async (client: RawClient) => {
          const results = [];
          for (const statements of needingPrimary) {
            for (const sql of [begin, readT]) await client.rows(sql);
            results.push(await fetch(client, parse("", ports), bind("", [], { portal: "p" })));
            const result = await send(client, statements);
            expect(result.errors, statements[0]).toEqual([]);
            results.push(result, await fetch(client), await client.query("COMMIT"));
            await client.rows("DISCARD ALL");
          }
          return results;
        };
        const login = { user: superuser, database: "test" };
        expect(await inSession(play)).toEqual(
          await RawClient.session(fixture.nodes[0], login, play),
        );
      },
    );
  });

  test.each([snapshot, "BEGIN READ ONLY"])("after %s, a notification is sent at COMMIT", (begin) =>
    RawClient.session(fixture.nodes[0], { user: superuser, database: "test" }, async (listener) => {
      await listener.rows("LISTEN reports");
      await inSession(async (client) => {
        for (const end of ["ROLLBACK", "COMMIT"]) {
          for (const sql of [begin, readT]) await client.rows(sql);
          await fetch(client, parse("", ports), bind("", [], { portal: "p" }));
          for (const sql of [`NOTIFY reports, '${end}'`, end]) await client.rows(sql);
        }
      });
      const notification = (await listener.until("A")).at(-1);
      expect(notification?.body.toString("utf8", 4)).toBe("reports\0COMMIT\0");
    }),
  );

  test.each(["with its Bind", "before a Flush", "before a Sync"])(
    "a portal moves its block from the standby to the primary, if the Parse is sent %s",
    (when) =>
      onStandby(async (client) => {
        for (const sql of ["SET LOCAL app.tenant = 'b'", "SET LOCAL ROLE web"])
          await client.rows(sql);
        expect((await client.query(tenants)).rows).toEqual([withPort("b", 1)]);
        client.send(
          parse("s", "SELECT tenant, inet_server_port() FROM orders, generate_series(1, 2)"),
        );
        if (when !== "with its Bind") {
          client.send(when === "before a Flush" ? flush : sync);
          await client.until(when === "before a Flush" ? "1" : "Z");
        }
        const fetched = { rows: [withPort("b")], errors: [], status: "T" };
        expect(await fetch(client, bind("s", [], { portal: "p" }))).toMatchObject(fetched);
        for (const protocol of ["query", "extended"] as const)
          expect(await client[protocol](tenants)).toMatchObject(fetched);
        expect(await fetch(client)).toMatchObject(fetched);
        expect((await client.query("COMMIT")).tags).toEqual(["COMMIT"]);
      }),
  );

  test("with target=standby, a report keeps its snapshot and its portal on a standby", async () => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: fixture.nodes.slice(0, 2),
      files: { "pools.ini": "[databases]\nreports = dbname=test target=standby\n* =" },
      config: { pool_mode: mode, pools_file: "pools.ini" },
    });
    await pgpool.untilServing();
    const report = (database: string) =>
      RawClient.session(pgpool.tcp, { user: superuser, database }, async (client) => {
        await client.rows(snapshot);
        const first = await fetch(client, parse("", ports), bind("", [], { portal: "p" }));
        const node = await fixture.where(client);
        return [node, ...first.rows, ...(await fetch(client)).rows];
      });
    for (const [database, node] of [
      ["reports", 1],
      ["test", 0],
    ] as const) {
      const port = String(fixture.nodes[node].port);
      expect(await report(database)).toEqual([node, [port, "1"], [port, "2"]]);
    }
  });
});
