/**
 * Reloadable load balancing settings with real servers: their effect on existing and new sessions,
 * according to Pgpool-II's parameter contexts.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { eventually, frame, int32s, type RawClient, Scope } from "../harness/harness.ts";
import {
  expectShares,
  LoadBalanceFixture,
  type Login,
  readT,
  type Settings,
} from "../harness/load_balance_fixture.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const port = "inet_server_port()";
const objects = [
  "CREATE TABLE t (i int); INSERT INTO t VALUES (1)",
  "CREATE TABLE u (i int); INSERT INTO u VALUES (1)",
  "CREATE VIEW v AS SELECT * FROM u",
  "CREATE TABLE m (i int); INSERT INTO m VALUES (1)",
  "CREATE UNLOGGED TABLE unlogged (i int); INSERT INTO unlogged VALUES (1)",
  "CREATE SCHEMA s",
  "CREATE FUNCTION f_vol() RETURNS int LANGUAGE sql VOLATILE AS 'SELECT 1'",
  "CREATE FUNCTION f_stable() RETURNS int LANGUAGE sql STABLE AS 'SELECT 1'",
  "CREATE FUNCTION s.f_stable() RETURNS int LANGUAGE sql STABLE AS 'SELECT 1'",
  "CREATE FUNCTION f_write() RETURNS int LANGUAGE sql AS 'INSERT INTO m VALUES (2) RETURNING 2'",
  "CREATE FUNCTION opens(refcursor) RETURNS refcursor LANGUAGE plpgsql STABLE AS 'BEGIN OPEN $1 FOR SELECT i FROM t; RETURN $1; END'",
  "CREATE FUNCTION set_tenant(text) RETURNS void LANGUAGE plpgsql AS $$BEGIN PERFORM set_config('app.tenant', $1, false); END$$",
  "CREATE FUNCTION set_own(text) RETURNS void LANGUAGE sql STABLE AS 'SELECT set_tenant($1)'",
  "CREATE ROLE u1 LOGIN; CREATE ROLE u2 LOGIN",
  "GRANT SELECT ON ALL TABLES IN SCHEMA public TO PUBLIC",
];

let scope: Scope;
let fixture: LoadBalanceFixture;
beforeAll(async () => {
  scope = new Scope();
  fixture = await LoadBalanceFixture.create(scope, objects);
  await fixture.nodes[0].sql("CREATE TABLE t (i int); INSERT INTO t VALUES (1)", "other");
  await fixture.nodes[0].sql("GRANT SELECT ON t TO PUBLIC", "other");
  await fixture.caughtUp();
}, 300_000);
afterAll(() => scope.close());

describe("weights", () => {
  test("new sessions are distributed by weight, weight 0 gets none", async () => {
    await fixture.reload({ backend_weight0: 1, backend_weight1: 3, backend_weight2: 0 });
    expectShares(await fixture.spread(120), [1, 3, 0]);
  }, 300_000);

  test("reloaded weights apply only to new sessions", async () => {
    await fixture.reload();
    await fixture.session(async (running) => {
      expect(await fixture.where(running)).toBe(1);
      await fixture.reload({ backend_weight1: 0, backend_weight2: 1 });
      expect(await fixture.where(running)).toBe(1);
      expect(await fixture.spread(3)).toEqual([0, 0, 3]);
    });
  });
});

describe("statement_level_load_balance", () => {
  const weights = { backend_weight0: 1, backend_weight1: 1, backend_weight2: 2 };

  test("balances each statement, and can be toggled by reload in existing sessions", async () => {
    await fixture.reload(weights);
    await fixture.session(async (running) => {
      const first = await fixture.where(running);
      await fixture.reload({ ...weights, statement_level_load_balance: true });
      const counts = [0, 0, 0];
      for (let i = 0; i < 400; i++) {
        const node = Number(await fixture.where(running));
        counts[node] = (counts[node] ?? 0) + 1;
      }
      expectShares(counts, [1, 1, 2]);
      await fixture.reload(weights);
      const last = await fixture.where(running);
      for (let i = 0; i < 20; i++) expect(await fixture.where(running)).toBe(last as number);
      expect([0, 1, 2]).toContain(first as number);
    });
  }, 300_000);

  test("the reads of one block find the session's settings on every node", async () => {
    await fixture.reload({ ...weights, statement_level_load_balance: true });
    await fixture.session(async (client) => {
      await client.rows("SET work_mem TO '7MB'");
      await client.rows("BEGIN");
      const seen = new Set<unknown>();
      for (let i = 0; i < 40; i++) {
        const sql = `SELECT ${port}, current_setting('work_mem')`;
        const { rows } = await client.query(sql);
        expect(rows[0]?.[1]).toBe("7MB");
        seen.add(rows[0]?.[0]);
      }
      expect(seen.size).toBe(3);
      await client.rows("COMMIT");
    });
  });
});

describe("a session on two servers behaves as on one", () => {
  beforeAll(() => fixture.reload());

  test("REPEATABLE READ is protected from concurrent updates", async () => {
    await fixture.session(async (client) => {
      for (const begin of [
        ["BEGIN ISOLATION LEVEL REPEATABLE READ"],
        ["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
        ["SET default_transaction_isolation = 'repeatable read'", "BEGIN"],
        ["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ", "BEGIN"],
      ]) {
        await client.rows("DISCARD ALL");
        for (const sql of begin) await client.rows(sql);
        expect(await fixture.where(client)).toBe(0);
        await client.rows("SELECT i FROM m");
        await fixture.nodes[0].sql("UPDATE m SET i = i + 1");
        const { errors } = await client.query("UPDATE m SET i = 0");
        expect(errors[0]?.C).toBe("40001");
        await client.rows("ROLLBACK");
      }
    });
  });

  test("a READ ONLY one has one snapshot on the primary, for its cursors too", async () => {
    await fixture.session(async (client) => {
      await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
      expect(await fixture.where(client)).toBe(0);
      const [before] = await client.rows("SELECT i FROM m");
      await fixture.nodes[0].sql("UPDATE m SET i = i + 1");
      await client.rows("DECLARE c CURSOR FOR SELECT i, inet_server_port() FROM m");
      const [fetched] = await client.rows("FETCH c");
      const { port: primary } = fixture.nodes[0];
      expect(fetched).toEqual({ ...before, inet_server_port: String(primary) });
      expect(await fixture.where(client, `SELECT ${port} FROM pg_class LIMIT 1`)).toBe(0);
      const { rows } = await client.extended("SELECT i FROM m");
      expect(rows).toEqual([Object.values(before ?? {})]);
      await client.rows("COMMIT");
    });
  });

  test("query strings and pipelines see that snapshot too", async () => {
    const primary = String(fixture.nodes[0].port);
    await fixture.session(async (client) => {
      const response = async (...messages: Buffer[]) => {
        client.send(Buffer.concat(messages));
        return await client.until("Z");
      };
      const query = (sql: string) => response(frame("Q", Buffer.from(`${sql}\0`)));
      const lastValue = (messages: Awaited<ReturnType<typeof response>>) =>
        messages.findLast(({ type }) => type === "D")?.body.toString("utf8", 6);
      await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
      expect(await fixture.where(client)).toBe(0);
      for (const sql of [
        `SAVEPOINT a; ${readT}; RELEASE a`,
        `SET LOCAL work_mem = '5MB'; ${readT}`,
        `SHOW work_mem; ${readT}`,
      ])
        expect(lastValue(await query(sql))).toBe(primary);
      const run = (sql: string) => [parse("", sql), bind(""), execute()];
      expect(lastValue(await response(...run("SHOW work_mem"), ...run(readT), sync))).toBe(primary);

      const failed = await query("SAVEPOINT a; SELECT missing; RELEASE a");
      expect(failed.map(({ type }) => type)).toEqual(["C", "E", "Z"]);
      expect(failed[1]?.body.toString()).toContain("\0P21\0");
      const last = await query(`ROLLBACK TO a; ${readT}; COMMIT`);
      expect([lastValue(last), last.at(-1)?.body.toString()]).toEqual([primary, "I"]);
    });
  });

  test("a query string sees its own local settings", async () => {
    await fixture.session(async (client) => {
      const inSnapshot = async (sql: string) => {
        await client.rows("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY");
        expect(await fixture.where(client)).toBe(0);
        return (await client.rows(`${sql}; COMMIT`)).flatMap((row) => Object.values(row)).at(-1);
      };
      const tenant = "SELECT set_config('app.t', '7', true); SELECT current_setting('app.t', true)";
      expect(await inSnapshot(tenant)).toBe("7");
    });
  });

  test("prepared statements and calls by OID see that snapshot too", async () => {
    const [{ oid } = {}] = await fixture.pgpool.sql(
      "SELECT 'inet_server_port'::regproc::oid AS oid",
    );
    // No arguments, and an answer as text.
    const call = frame("F", int32s(Number(oid)), Buffer.alloc(6));
    const called = async (client: RawClient) => {
      client.send(call);
      const response = (await client.until("Z")).find(({ type }) => type === "V");
      return response?.body.toString("utf8", 4);
    };
    await fixture.session(async (client) => {
      await client.rows(`PREPARE p AS ${readT}`);
      await client.rows("PREPARE catalogs AS SELECT inet_server_port() FROM pg_class LIMIT 1");
      await client.rows("PREPARE role AS SELECT pg_is_in_recovery()");
      const begin = "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY";
      for (const first of [readT, "EXECUTE p"]) {
        await client.rows(begin);
        expect(await fixture.where(client, first)).toBe(0);
        await client.rows("SAVEPOINT a");
        await client.rows("ROLLBACK TO a");
        for (const sql of ["EXECUTE p", "EXECUTE catalogs", readT]) {
          expect(await fixture.where(client, sql)).toBe(0);
          const { port: primary } = fixture.nodes[0];
          expect((await client.extended(sql)).rows).toEqual([[String(primary)]]);
        }
        expect(await called(client)).toBe(String(fixture.nodes[0].port));
        expect(await client.rows("EXECUTE role")).toEqual([{ pg_is_in_recovery: "f" }]);
        await client.rows("COMMIT");
      }
      await client.rows(begin);
      expect(await called(client)).toBe(String(fixture.nodes[0].port));
      expect(await fixture.where(client)).toBe(0);
      expect(await fixture.where(client, "EXECUTE p")).toBe(0);
      await client.rows("COMMIT");
    });
  });

  test("COPY and PREPARE go to the primary if no standby can run them", async () => {
    await fixture.session(async (client) => {
      for (const select of ["SELECT * FROM unlogged", "SELECT f_write()"]) {
        expect((await client.query(`COPY (${select}) TO STDOUT`)).errors).toEqual([]);
        expect((await client.query(`PREPARE p AS ${select}`)).errors).toEqual([]);
        expect((await client.query("EXECUTE p")).errors).toEqual([]);
        await client.rows("DEALLOCATE p");
      }
    });
  });

  test("EXECUTE leaves the standby when a list or a temporary table concerns its statement", async () => {
    await fixture.reload();
    await fixture.session(async (client) => {
      await client.rows(`PREPARE calls AS SELECT ${port}, f_stable()`);
      await client.rows(`PREPARE reads AS SELECT ${port} FROM m`);
      client.send(parse("parsed", `SELECT ${port} FROM m`), sync);
      await client.until("Z");
      const places = async () => [
        await fixture.where(client, "EXECUTE calls"),
        await fixture.where(client, "EXECUTE reads"),
        await fixture.where(client, "EXECUTE parsed"),
      ];
      expect(await places()).toEqual([1, 1, 1]);
      await fixture.reload({ write_function_list: "f_stable" });
      expect(await places()).toEqual([0, 1, 1]);
      await client.rows("CREATE TEMP TABLE m AS SELECT 1 AS i");
      expect(await places()).toEqual([0, 0, 0]);
    });
  });

  test("a cursor that a stable function opens can be fetched from", async () => {
    await fixture.session(async (client) => {
      await client.rows("BEGIN");
      await client.rows("SELECT opens('c')");
      expect(await client.rows("FETCH ALL FROM c")).toEqual([{ i: "1" }]);
      await client.rows("COMMIT");
    });
  });

  test.each([{}, { read_only_function_list: ".*" }])(
    "all reads see settings changed by a function, with %j",
    async (settings) => {
      await fixture.reload(settings);
      const read = `SELECT current_setting('app.tenant', true) AS tenant FROM t`;
      await fixture.session(async (client) => {
        for (const set of ["SELECT set_own($1)", "SELECT set_tenant($1)"]) {
          for (const tenant of ["a", "b"]) {
            await client.extended(set, [tenant]);
            expect(await client.rows(read)).toEqual([{ tenant }]);
            expect((await client.extended(read)).rows).toEqual([[tenant]]);
          }
        }
        for (const [set, tenant] of [
          ["DO $$BEGIN PERFORM set_own('c'); END$$", "c"],
          ["COPY (SELECT set_own('d')) TO STDOUT", "d"],
        ] as const) {
          await client.rows("DISCARD ALL");
          await client.rows(set);
          expect(await client.rows(read)).toEqual([{ tenant }]);
        }
        await client.rows("UPDATE pg_settings SET setting = '7MB' WHERE name = 'work_mem'");
        const memory = "SELECT current_setting('work_mem') AS size FROM t";
        expect(await client.rows(memory)).toEqual([{ size: "7MB" }]);
        await client.rows("UNLISTEN *; CLOSE ALL; RESET ALL; SELECT pg_advisory_unlock_all()");
        expect(await fixture.where(client)).toBe(1);
      });
      await fixture.reload();
    },
  );

  test.each([
    ["no transaction", []],
    ["a transaction", ["BEGIN", "SELECT 1 FROM t", "INSERT INTO t VALUES (-1)"]],
    ["a failed transaction", ["BEGIN", "SELECT 1 FROM t", "SELECT 1 / 0 FROM t"]],
  ])("a pool's reset that begins with ROLLBACK reaches every node, in %s", async (_, before) => {
    await fixture.session(async (client) => {
      await client.rows("SET app.tenant = 'a'");
      for (const sql of before) await client.rows(sql).catch(() => {});
      await client.rows("ROLLBACK;\nSELECT pg_advisory_unlock_all();\nCLOSE ALL;\nRESET ALL;");
      const read = "SELECT current_setting('app.tenant', true) AS tenant, pg_sleep(0) FROM t";
      expect(await client.rows(read)).toEqual([{ tenant: "", pg_sleep: "" }]);
      expect(await fixture.where(client)).toBe(1);
    });
  });

  test("role checks report a primary in both protocols", async () => {
    await fixture.session(async (client) => {
      for (const [sql, response] of [
        ["SHOW transaction_read_only", "off"],
        ["SHOW in_hot_standby", "off"],
        ["SELECT current_setting('in_hot_standby')", "off"],
        ["SELECT pg_is_in_recovery()", "f"],
        ["SELECT txid_current() IS NOT NULL", "t"],
        ["SELECT length(pg_walfile_name(pg_current_wal_lsn()))", "24"],
      ] as const) {
        expect((await client.query(sql)).rows).toEqual([[response]]);
        expect((await client.extended(sql)).rows).toEqual([[response]]);
      }
    });
  });

  test("very long query strings are routed like others", async () => {
    await fixture.session(async (client) => {
      const list = Array.from({ length: 40_000 }, (_, i) => `$${i + 1}::int`).join(", ");
      const values = Array.from({ length: 40_000 }, (_, i) => String(i));
      const read = await client.extended(`SELECT ${port} FROM t WHERE i IN (${list})`, values);
      expect(read.rows).toEqual([[String(fixture.nodes[1].port)]]);
      const readOf = (size: number) => `SELECT ${port} FROM t WHERE '${"x".repeat(size)}' <> ''`;
      expect(await fixture.where(client, readOf(900_000))).toBe(1);
      // It passes in pieces, and a write may stand at its end.
      expect(await fixture.where(client, readOf(5_000_000))).toBe(0);
      const long = "x".repeat(2_000_000);
      await client.rows(`INSERT INTO m SELECT length('${long}')`);
      expect(fixture.pgpool.log()).not.toContain("Unable to parse");
    });
  });
});

describe("redirect preferences", () => {
  const lists = {
    backend_weight0: 1,
    backend_weight1: 1,
    backend_weight2: 0,
    user_redirect_preference_list: "u1:primary,u2:2",
    database_redirect_preference_list: "other:2",
    app_name_redirect_preference_list:
      "ap1:primary,ap2:standby,ap3.*:2,never:1(0.0),half:2(0.5),third:standby(0.3),beyond:9",
  };
  const sure: readonly [what: string, login: Partial<Login>, node: number][] = [
    ["a user to the primary", { user: "u1" }, 0],
    ["a user to a node without weight", { user: "u2" }, 2],
    ["a database before the user", { user: "u1", database: "other" }, 2],
    ["an application before the database", { database: "other", app: "ap1" }, 0],
    ["an application to the standbys, by weight", { app: "ap2" }, 1],
    ["a pattern, whatever the letters' case", { app: "AP3xyz" }, 2],
    ["not at all with ratio 0, and the node is left out", { app: "never" }, 0],
    ["a node that does not exist to the main node", { app: "beyond" }, 0],
  ];
  const shared: readonly [what: string, login: Partial<Login>, shares: number[]][] = [
    ["half, the rest by weight without that node", { app: "half" }, [1, 1, 2]],
    ["three tenths to a standby, the rest to the primary", { app: "third" }, [7, 3, 0]],
    ["nobody who only contains the pattern", { app: "xap1" }, [1, 1, 0]],
  ];
  beforeAll(() => fixture.reload(lists));

  test.each(sure)("send %s", async (_, login, node) => {
    for (let i = 0; i < 6; i++) {
      expect(await fixture.session((client) => fixture.where(client), login)).toBe(node);
    }
  });

  test.each(shared)(
    "send %s",
    async (_, login, shares) => {
      expectShares(await fixture.spread(100, login), shares);
    },
    300_000,
  );

  test("a reloaded list applies only to new sessions", async () => {
    const running = await fixture.client({ user: "u2" });
    expect(await fixture.where(running)).toBe(2);
    await fixture.reload({ user_redirect_preference_list: "u2:primary" });
    expect(await fixture.where(running)).toBe(2);
    expect(await fixture.session((client) => fixture.where(client), { user: "u2" })).toBe(0);
    await running.terminate();
  });
});

type Read = readonly [sql: string, node: number];
/** Settings, and where reads of one running session go when they are in force. */
const rules: readonly [what: string, settings: Settings, reads: readonly Read[]][] = [
  [
    "as it comes",
    {},
    [
      [readT, 1],
      [`SELECT ${port}, f_vol()`, 0],
      [`SELECT ${port}, f_stable()`, 1],
      [`  \n\t${readT}`, 1],
      [`/* c */ ${readT}`, 0],
      [`SELECT ${port} FROM pg_class LIMIT 1`, 0],
      [`SELECT ${port} FROM unlogged`, 0],
      [`(${readT})`, 1],
      [`WITH a AS (SELECT 1) SELECT ${port} FROM a`, 1],
      [`${readT} FOR SHARE`, 0],
      ["SHOW port", 1],
    ],
  ],
  [
    "read_only_function_list",
    { read_only_function_list: `f_vol,s\\.f.*,inet_server_port` },
    [
      [`SELECT ${port}, f_vol()`, 1],
      [`SELECT ${port}, F_VOL()`, 1],
      [`SELECT ${port}, f_stable()`, 0],
      [`SELECT ${port}, s.f_stable()`, 1],
      [`SELECT ${port}, public.f_vol()`, 0],
    ],
  ],
  [
    "write_function_list",
    { write_function_list: "f_st.*,s\\.f_stable" },
    [
      [`SELECT ${port}, f_vol()`, 1],
      [`SELECT ${port}, f_stable()`, 0],
      [`SELECT ${port}, s.f_stable()`, 0],
      [`SELECT ${port}, public.f_stable()`, 1],
    ],
  ],
  [
    "read_only_function_list before write_function_list",
    { read_only_function_list: "inet_server_port,f_vol", write_function_list: "f_vol" },
    [[`SELECT ${port}, f_vol()`, 1]],
  ],
  [
    "primary_routing_query_pattern_list",
    { primary_routing_query_pattern_list: `.*from u;select inet_server_port\\(\\), 1\\;;show .*` },
    [
      [readT, 1],
      [`SELECT ${port} FROM u`, 0],
      [`SELECT ${port} FROM "u"`, 0],
      [`SELECT ${port} FROM u WHERE i = 1`, 1],
      [`SELECT ${port}, 1`, 1],
      [`SELECT ${port}, 1;`, 0],
      ["SHOW port", 0],
    ],
  ],
  [
    "allow_sql_comments",
    { allow_sql_comments: true },
    [
      [`/* c */ ${readT}`, 1],
      [`-- c\n${readT}`, 1],
      ["/* c */ SHOW port", 1],
      // A repeated read takes the fast path, whose pattern must not match a hint.
      ...[..."abcdef"].map((tag): [string, number] => [`/* ${tag} */ ${readT}`, 1]),
      [`/*NO LOAD BALANCE*/ ${readT}`, 0],
      [`/* c */ /* no load balance */ ${readT}`, 0],
      [`/*REPLICATION*/ ${readT}`, 0],
      [`/* g */ ${readT}`, 1],
    ],
  ],
  [
    "ignore_leading_white_space = off",
    { ignore_leading_white_space: false },
    [
      [` ${readT}`, 0],
      [readT, 1],
    ],
  ],
  [
    "ignore_leading_white_space = off with allow_sql_comments",
    { ignore_leading_white_space: false, allow_sql_comments: true },
    [[` ${readT}`, 1]],
  ],
];

describe("read classification in an existing session", () => {
  let running: RawClient;
  beforeAll(async () => {
    await fixture.reload();
    running = await fixture.client();
  });
  afterAll(() => running.terminate());

  test.each(rules)("%s", async (_, settings, reads) => {
    await fixture.reload(settings);
    const seen: [string, unknown][] = [];
    for (const [sql] of reads) seen.push([sql, await fixture.where(running, sql)]);
    expect(seen).toEqual(reads.map(([sql, node]) => [sql, node]));
  });

  /** Distinguishes a read that reached the primary only after it failed on the standby. */
  async function whereOrRetried(sql: string) {
    const retries = async () =>
      (await fixture.pgpool.show("pool_route_stats"))
        .flatMap(({ reason, count }) => (reason === "retried" ? count : []))
        .join();
    const before = await retries();
    const node = await fixture.where(running, sql);
    return node === 0 && (await retries()) !== before ? "retried" : node;
  }

  test("allow_sql_comments and check_unlogged_table can be set per session", async () => {
    await fixture.reload();
    const commented = `/* c */ ${readT}`;
    await running.rows("PGPOOL SET allow_sql_comments TO on");
    await running.rows("PGPOOL SET check_unlogged_table TO off");
    expect(await fixture.where(running, commented)).toBe(1);
    expect(await whereOrRetried(`SELECT ${port} FROM unlogged`)).toBe("retried");
    await fixture.reload({ ignore_leading_white_space: false });
    expect(await fixture.where(running, commented)).toBe(1);
    expect(await fixture.session((client) => fixture.where(client, commented))).toBe(0);
    await running.rows("PGPOOL RESET allow_sql_comments");
    await running.rows("PGPOOL RESET check_unlogged_table");
    expect(await fixture.where(running, commented)).toBe(0);
    expect(await whereOrRetried(`SELECT ${port} FROM unlogged`)).toBe(0);
  });

  test("check_unlogged_table and check_temp_table", async () => {
    const temporary = `SELECT ${port} FROM mine`;
    await running.rows("CREATE TEMP TABLE mine AS SELECT 1");
    for (const [check, node] of [
      ["catalog", 0],
      ["none", "retried"],
      ["trace", "retried"], // CREATE TABLE AS is not traced
    ] as const) {
      await fixture.reload({ check_temp_table: check, check_unlogged_table: false });
      expect(await whereOrRetried(temporary)).toBe(node);
      expect(await whereOrRetried(`SELECT ${port} FROM unlogged`)).toBe("retried");
    }
    await running.rows("CREATE TEMP TABLE traced (i int)");
    await running.rows("INSERT INTO traced VALUES (1)");
    expect(await whereOrRetried(`SELECT ${port} FROM traced`)).toBe(0);
    await running.rows("DROP TABLE mine, traced");
  });
});

const write = "INSERT INTO u VALUES (2)";
const readU = `SELECT ${port} FROM u LIMIT 1`;
const readV = `SELECT ${port} FROM v LIMIT 1`;
const readM = `SELECT ${port} FROM m LIMIT 1`;
const at = (node: number, sql = readT) => [sql, node] as const;
/** A statement, or a read and where it goes. */
type Step = string | readonly [sql: string, node: number];
const onWrite: readonly [value: string, ...steps: Step[]][] = [
  ["off", "BEGIN", write, at(1), at(1, "SHOW port"), "COMMIT", at(1)],
  ["transaction", write, at(1), "BEGIN", at(1), write, at(0), "COMMIT", at(1)],
  ["transaction", "BEGIN", write, at(0), "COMMIT", "BEGIN", at(1), "COMMIT"],
  ["trans_transaction", "BEGIN", write, at(0), "COMMIT", at(1), "BEGIN", at(0), "COMMIT", at(1)],
  ["always", at(1), write, at(0), at(0, "SHOW port"), "BEGIN", at(0), "COMMIT", at(0)],
  ["always", "SELECT f_vol()", at(0)],
  ["always", at(1), "BEGIN", at(1), "COMMIT", at(1)],
  ["dml_adaptive", write, at(1, readU)],
  ["dml_adaptive", "BEGIN", write, at(1), at(0, readU), at(0, readV), "COMMIT", at(1, readU)],
  [
    "dml_adaptive",
    "BEGIN",
    at(1, readM),
    "SELECT f_write()",
    at(0, readM),
    "ROLLBACK",
    at(1, readM),
  ],
];

describe("disable_load_balance_on_write", () => {
  test.each(onWrite)("%s", async (value, ...steps) => {
    await fixture.reload({
      disable_load_balance_on_write: value,
      dml_adaptive_object_relationship_list: "u:v,f_write():m",
    });
    await fixture.session(async (client) => {
      for (const step of steps) {
        if (typeof step === "string") await client.rows(step);
        else expect([step[0], await fixture.where(client, step[0])]).toEqual([...step]);
      }
    });
  });

  test("a reload reaches a transaction that has written", async () => {
    await fixture.reload({ disable_load_balance_on_write: "transaction" });
    await fixture.session(async (running) => {
      await running.rows("BEGIN");
      await running.rows("INSERT INTO u VALUES (3)");
      expect(await fixture.where(running)).toBe(0);
      await running.rows("ROLLBACK");
      await fixture.reload({ disable_load_balance_on_write: "off" });
      await running.rows("BEGIN");
      await running.rows("INSERT INTO u VALUES (3)");
      expect(await fixture.where(running)).toBe(1);
      // A query string sees its own write, also while a portal is open.
      running.send(parse("", readT), bind("", [], { portal: "p" }), sync);
      await running.until("Z");
      const own = "SAVEPOINT a; INSERT INTO u VALUES (44); SELECT i FROM u WHERE i = 44; RELEASE a";
      expect(await running.rows(own)).toEqual([{ i: "44" }]);
      await running.rows("ROLLBACK");
    });
  });

  test("dml_adaptive_global: recently written tables are read on the primary by all sessions", async () => {
    await fixture.reload({
      disable_load_balance_on_write: "dml_adaptive_global",
      track_table_mutation_cold_start_duration: 0,
      track_table_mutation_ttl_factor: 100,
      // Both standbys are 100 ms behind, so a write counts for ten seconds.
      replication_delay_source_cmd: "echo 100 100 #",
    });
    const delay = () => fixture.delayOf(1);
    await eventually(delay, (shown) => shown === "0.100000", { what: "the delay" });
    await fixture.session(async (writer) => {
      const reader = await fixture.client();
      await writer.rows("BEGIN");
      await writer.rows("INSERT INTO u VALUES (4)");
      expect(await fixture.where(reader, readU)).toBe(1);
      await writer.rows("COMMIT");
      expect([await fixture.where(reader, readU), await fixture.where(reader)]).toEqual([0, 1]);
      expect(await fixture.where(writer, readU)).toBe(0);
      await eventually(
        () => fixture.where(reader, readU),
        (node) => node === 1,
      );
      await reader.terminate();
    });
  }, 300_000);

  test("dml_adaptive_global: after a start reads stay on the primary for the configured time", async () => {
    await using own = new Scope();
    const settings = {
      disable_load_balance_on_write: "dml_adaptive_global",
      track_table_mutation_cold_start_duration: 60_000,
    };
    const pgpool = await fixture.another(own, settings);
    await fixture.session(
      async (client) => {
        expect(await fixture.where(client)).toBe(0);
        pgpool.reload({ ...settings, track_table_mutation_cold_start_duration: 0 });
        await eventually(
          () => fixture.where(client),
          (node) => node === 1,
        );
      },
      {},
      pgpool,
    );
  });
});
