/** A client that connects after a migration must not get what functions have cached before it. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { planChecksumOf, planChecksumSql } from "../../../proxy/catalog/plan_checksum.ts";
import { rotatedRows } from "../../runs.ts";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const scope = new Scope();
const pgpools = new Map<string, Pgpool>();
let primary: Postgres;
let standby: Postgres;
let schemaCount = 0;

const POOL_SIZE = 4;
/** Frequent logins share a check for up to 100 ms. */
const SHARED_CHECK_MS = 110;
const modes = {
  transaction: { pool_mode: "transaction", default_pool_size: POOL_SIZE },
  slot: { pool_mode: "session" },
};

beforeAll(async () => {
  primary = await Postgres.create(scope, { settings: { log_connections: "on" } });
  standby = await primary.createStandby();
  for (const [mode, settings] of Object.entries(modes)) {
    const config = { ...defaultChecks, ...settings };
    pgpools.set(mode, await Pgpool.create(scope, { backends: [primary], config }));
    const balanced = { ...config, load_balance_mode: "on", backend_weight0: 0 };
    pgpools.set(
      `${mode} standby`,
      await Pgpool.create(scope, { backends: [primary, standby], config: balanced }),
    );
  }
  for (const pgpool of pgpools.values()) await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const plpgsql = (name: string, body: string) =>
  `CREATE FUNCTION ${name} STABLE LANGUAGE plpgsql AS $$${body}$$;`;
const accounts = `CREATE TABLE accounts (id int, balance int); INSERT INTO accounts VALUES (1, 1);
  ${plpgsql("f() RETURNS text", "DECLARE v accounts.balance%TYPE := 1.4; BEGIN RETURN v; END")}`;
const toNumeric = "ALTER TABLE accounts ALTER balance TYPE numeric";

describe.each(rotatedRows(Object.keys(modes)))("%s mode", (mode) => {
  /** Names are unique to a test, or they would count as ambiguous. */
  async function application(schema: string, pgpool = pgpools.get(mode) as Pgpool) {
    const suffix = ++schemaCount;
    const own = (sql: string) =>
      sql.replace(/\b(accounts|f|g|mood|other|scratch)\b/g, `$1_${suffix}`);
    const login = { user: "postgres", database: "test" };
    const session = <T>(body: (client: RawClient) => Promise<T>) =>
      RawClient.session(pgpool.tcp, login, body);
    const value = async (client: RawClient, sql: string) =>
      Object.values((await client.rows(own(sql))).at(-1) ?? {})[0];
    const run = (sql: string) => session((client) => value(client, sql));
    // Through pgpool, since logins share a check for a second while there are no functions.
    await run(schema);
    return { own, session, value, run, direct: (sql: string) => primary.sql(own(sql)) };
  }

  type Migration = [name: string, schema: string, use: string, ddl: string, expected: string];
  const migrations: Migration[] = [
    ["%TYPE", accounts, "SELECT f()", toNumeric, "1.4"],
    [
      "%TYPE of a replaced table",
      accounts,
      "SELECT f()",
      "ALTER TABLE accounts RENAME TO scratch; CREATE TABLE accounts (balance numeric)",
      "1.4",
    ],
    [
      "a recreated type",
      `CREATE TYPE mood AS ENUM ('a'); ${plpgsql("f() RETURNS text", "DECLARE v mood; BEGIN RETURN enum_last(v); END")}`,
      "SELECT f()",
      "DROP TYPE mood; CREATE TYPE mood AS ENUM ('b')",
      "b",
    ],
    [
      "a field of NEW",
      `CREATE TABLE accounts (name varchar(9));
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.name := upper(NEW.name); RETURN NEW; END$$;
        CREATE TRIGGER t BEFORE INSERT ON accounts FOR EACH ROW EXECUTE FUNCTION f()`,
      "INSERT INTO accounts VALUES ('a') RETURNING name",
      "ALTER TABLE accounts ALTER name TYPE text",
      "A",
    ],
    [
      "a field of a record",
      `CREATE TABLE accounts AS SELECT 1 AS balance;
        ${plpgsql("f() RETURNS text", "DECLARE r record; BEGIN SELECT * INTO r FROM accounts; RETURN r.balance / 2; END")}`,
      "SELECT f()",
      "ALTER TABLE accounts ALTER balance TYPE float8",
      "0.5",
    ],
    [
      "a field of a record from dynamic SQL",
      `CREATE TABLE accounts AS SELECT 1 AS balance;
        ${plpgsql("f(name text) RETURNS text", "DECLARE r record; BEGIN EXECUTE 'TABLE ' || name INTO r; RETURN r.balance / 2; END")}`,
      "SELECT f('accounts')",
      "ALTER TABLE accounts ALTER balance TYPE float8",
      "0.5",
    ],
    ...["record", "anyelement"].map(
      (type): Migration => [
        `a field of an argument of type ${type}`,
        `CREATE TABLE accounts AS SELECT 'a'::varchar AS name;
        ${plpgsql(`f(r ${type}) RETURNS text`, "BEGIN RETURN upper(r.name); END")}`,
        "SELECT f(a) FROM accounts AS a",
        "ALTER TABLE accounts ALTER name TYPE text",
        "A",
      ],
    ),
    [
      "a cast to a recreated type",
      `CREATE TYPE mood AS ENUM ('a'); ${plpgsql("f() RETURNS text", "BEGIN RETURN enum_last('a'::mood); END")}`,
      "SELECT f()",
      "DROP TYPE mood; CREATE TYPE mood AS ENUM ('a', 'b')",
      "b",
    ],
    [
      "a renamed enum label",
      `CREATE TYPE mood AS ENUM ('a'); ${plpgsql("f() RETURNS text", "BEGIN RETURN (SELECT 'a'::mood); END")}`,
      "SELECT f()",
      "ALTER TYPE mood RENAME VALUE 'a' TO 'old'; ALTER TYPE mood ADD VALUE 'a'",
      "a",
    ],
    ...[
      [
        "recreated",
        "DROP TEXT SEARCH CONFIGURATION g; CREATE TEXT SEARCH CONFIGURATION g (COPY = english)",
      ],
      [
        "altered",
        "ALTER TEXT SEARCH CONFIGURATION g ALTER MAPPING REPLACE simple WITH english_stem",
      ],
    ].map(
      ([change, migration = ""]): Migration => [
        `text search configuration ${change}`,
        `CREATE TEXT SEARCH CONFIGURATION g (COPY = simple); ${plpgsql("f() RETURNS text", "BEGIN RETURN to_tsquery('g', 'cats'); END")}`,
        "SELECT f()",
        migration,
        "'cat'",
      ],
    ),
    [
      "an altered dictionary",
      `CREATE TEXT SEARCH DICTIONARY g (TEMPLATE = simple); ${plpgsql("f() RETURNS text", "BEGIN RETURN ts_lexize('g', 'the'); END")}`,
      "SELECT f()",
      "ALTER TEXT SEARCH DICTIONARY g (STOPWORDS = english)",
      "{}",
    ],
    [
      "a variable's recreated collation",
      `CREATE COLLATION g FROM "C"; ${plpgsql("f() RETURNS text", "DECLARE v text COLLATE g := 'a'; BEGIN RETURN pg_collation_for(v) = 'g'; END")}`,
      "SELECT f()",
      'DROP COLLATION g; CREATE COLLATION g FROM "POSIX"',
      "true",
    ],
    [
      "a new overload",
      `${plpgsql("g(numeric) RETURNS text", "BEGIN RETURN 'old'; END")} ${plpgsql("f() RETURNS text", "BEGIN RETURN g(1); END")}`,
      "SELECT f()",
      plpgsql("g(int) RETURNS text", "BEGIN RETURN 'new'; END"),
      "new",
    ],
  ];

  describe.each(["run", "direct"] as const)("migration: %s", (migrate) => {
    test.each(migrations)("%s", async (_, schema, use, migration, expected) => {
      const app = await application(schema);
      await app.run(use);
      await app[migrate](migration);
      if (migrate === "direct") await Bun.sleep(SHARED_CHECK_MS);
      expect(await app.run(use)).toBe(expected);
    });
  });

  test("a function that the migration itself has compiled", async () => {
    const app = await application("SELECT");
    await app.run(`${accounts} ${toNumeric}`);
    expect(await app.run("SELECT f()")).toBe("1.4");
  });

  test("only an extension's update replaces connections", async () => {
    const app = await application(accounts);
    await app.run("SELECT f()");
    const pgpool = pgpools.get(mode) as Pgpool;
    const logStart = pgpool.log().length;
    for (const ddl of [
      "CREATE INDEX ON accounts (id)",
      "ALTER TABLE accounts ADD note text, ALTER balance SET NOT NULL",
      "CREATE TABLE scratch (n int); ALTER TABLE scratch ALTER n TYPE text; DROP TABLE scratch",
      "CREATE TABLE scratch (n int) PARTITION BY LIST (n); CREATE TABLE g PARTITION OF scratch DEFAULT",
      `CREATE SCHEMA other; SET LOCAL search_path = other; ${accounts}`,
      "DROP SCHEMA other CASCADE",
      "CREATE EXTENSION citext VERSION '1.4'",
    ])
      await app.run(ddl);
    const updatedAt = await primary.value("SELECT now()");
    await app.run("ALTER EXTENSION citext UPDATE");
    const isNew = `SELECT backend_start > '${updatedAt}' FROM pg_stat_activity WHERE pid = pg_backend_pid()`;
    expect(await app.run(isNew)).toBe("t");
    const log = await eventually(
      () => pgpool.log().slice(logStart),
      (text) => text.includes("An extension was updated"),
    );
    expect(log.match(/replacing pooled connections/g)).toHaveLength(1);
    await app.run("DROP EXTENSION citext");
  });

  test("a standby's connections are replaced after replay", async () => {
    const app = await application(accounts, pgpools.get(`${mode} standby`));
    const call = () => app.run(`SELECT concat(current_setting('port') = '${standby.port}', f())`);
    await eventually(async () => (await call().catch(() => {})) === "t1");
    await standby.sql("SELECT pg_wal_replay_pause()");
    await eventually(
      async () => (await standby.value("SELECT pg_get_wal_replay_pause_state()")) === "paused",
    );
    await app.direct(toNumeric);
    await Bun.sleep(SHARED_CHECK_MS);
    expect(await call()).toBe("t1");
    await standby.sql("SELECT pg_wal_replay_resume()");
    await eventually(async () => (await call()) === "t1.4");
  });

  if (mode === "transaction")
    test("a full pool replaces one connection for a new client, and the rest later", async () => {
      const app = await application(accounts);
      const pids = new Set<unknown>();
      const countOld = async () =>
        Number(
          await primary.value(`SELECT count(*) FROM pg_stat_activity WHERE pid IN (${[...pids]})`),
        );
      const fill = (depth: number): Promise<void> =>
        app.session(async (client) => {
          pids.add(await app.value(client, `BEGIN; SELECT f(); SELECT ${serverPid}`));
          if (depth > 1) await fill(depth - 1);
          await client.rows("COMMIT");
        });
      await fill(POOL_SIZE);
      const startedAt = await primary.value("SELECT now()");
      await app.run(toNumeric);
      expect(await app.run("SELECT f()")).toBe("1.4");
      expect(
        await primary.value(
          `SELECT count(*) FROM pg_stat_activity WHERE backend_start > '${startedAt}' AND query ~ 'f_\\d+\\(\\)' AND pid <> pg_backend_pid()`,
        ),
      ).toBe("1");
      await eventually(async () => (await countOld()) === 0);
    });
});

describe.each(rotatedRows(Object.keys(modes), 1))("search_path in %s mode", (mode) => {
  /** Each test has its own database, and so its own pool. */
  async function application(schema: string) {
    const database = `paths_${++schemaCount}`;
    await primary.sql(`CREATE DATABASE ${database}`);
    await primary.sql(schema, database);
    const { tcp } = pgpools.get(mode) as Pgpool;
    /** Runs the statements in a new session, and returns the last value. */
    const run = (...statements: string[]) =>
      RawClient.session(tcp, { user: "postgres", database }, async (client) => {
        let value: unknown;
        for (const sql of statements)
          value = Object.values((await client.rows(sql))[0] ?? {})[0] ?? value;
        return value;
      });
    const logins = () =>
      primary.log().match(new RegExp(`connection authorized.* database=${database}\\b`, "g"))
        ?.length ?? 0;
    /** A reconnect per session would exceed the pool's size. */
    async function expectReuse(statements: (tenant: string) => string[]) {
      const before = logins();
      for (let index = 0; index < 2 * tenants.length; index++)
        await run(...statements(tenants[index % tenants.length] as string));
      expect(logins()).toBeGreaterThan(0);
      expect(logins() - before).toBeLessThanOrEqual(POOL_SIZE);
    }
    return { run, expectReuse };
  }

  const tenants = ["t0", "t1", "t2", "t3", "t4", "t5"];
  const orders = (schema: string) => `CREATE SCHEMA ${schema}; SET LOCAL search_path = ${schema};
    CREATE TYPE status AS ENUM ('a'); CREATE TABLE orders (id int, s status);`;
  const withTrigger = (schema: string) => `${orders(schema)}
    CREATE FUNCTION tg() RETURNS trigger LANGUAGE plpgsql AS $$DECLARE r orders%ROWTYPE; BEGIN RETURN NEW; END$$;
    CREATE TRIGGER t BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION tg();`;
  const insert = "INSERT INTO orders VALUES (1)";

  test("tenants with their own copy of a function reuse connections", async () => {
    const app = await application(
      `CREATE TABLE orders (id int); ${tenants.map(withTrigger).join("")}`,
    );
    await app.expectReuse((tenant) => [`SET search_path = ${tenant}, public`, insert]);
    for (const set of ["SET LOCAL", "SET"])
      await app.expectReuse((tenant) => ["BEGIN", `${set} search_path = ${tenant}`, insert, "END"]);
    const pgpool = pgpools.get(mode) as Pgpool;
    const logStart = pgpool.log().length;
    for (const ddl of [withTrigger("t6"), "DROP SCHEMA t0 CASCADE"]) {
      await app.run(ddl);
      await app.expectReuse(() => ["SET search_path = t6", insert]);
    }
    expect(pgpool.log().slice(logStart)).not.toContain("replacing pooled connections");
  });

  test("PostgREST reuses connections with auth.users beside public.users", async () => {
    const app = await application(`CREATE SCHEMA auth; CREATE TABLE auth.users (id uuid);
      CREATE TABLE users (id int); CREATE TABLE orders (id int);
      ${plpgsql("me() RETURNS int", "DECLARE u users; BEGIN RETURN 1; END")}`);
    for (const [name, value, sql] of [
      ["search_path", "public, extensions", insert],
      ["search_path", "public, extensions", "SELECT me()"],
      ["role", "postgres", "SELECT me()"],
    ] as const)
      await app.expectReuse(() => [
        "BEGIN",
        `SELECT set_config('${name}', '${value}', true)`,
        sql,
        "END",
      ]);
    await app.expectReuse(() => ["SELECT 1"]);
  });

  test("more tenants than connections reconnect only to call a shared function", async () => {
    const app = await application(`CREATE TABLE orders (id int);
      ${plpgsql("f() RETURNS int", "DECLARE r orders%ROWTYPE; BEGIN RETURN 1; END")} ${tenants.map(orders).join("")}`);
    await app.run("SELECT f()");
    await app.expectReuse((tenant) => [`SET search_path = ${tenant}, public`, insert]);
  });

  if (mode === "transaction")
    test("tenants get their own types while the pool has room", async () => {
      const app = await application(
        `${accounts} CREATE SCHEMA other; CREATE TABLE other.accounts (balance numeric)`,
      );
      const results = [];
      for (const path of ["public", "other, public", "DEFAULT", "other, public"])
        results.push(await app.run(`SET search_path = ${path}`, "SELECT f()"));
      expect(results).toEqual(["1", "1.4", "1", "1.4"]);
    });
});

test("temporary objects, indexes, partitions and maintenance keep the checksum for plans", async () => {
  await primary.sql("CREATE DATABASE jobs");
  await RawClient.session(
    { path: primary.socketPath },
    { user: "postgres", database: "jobs" },
    async (client) => {
      await client.rows(`CREATE TABLE log (n int, note text) PARTITION BY LIST (n);
        CREATE TABLE queue (note text); CREATE MATERIALIZED VIEW summary AS TABLE queue; ${accounts}`);
      const checksum = async () => {
        const { rows } = await client.query(`SELECT ${planChecksumSql}`);
        return planChecksumOf(JSON.parse(rows[0]?.[0] ?? ""), [0, null]).value;
      };
      const before = await checksum();
      for (const sql of [
        "CREATE TEMP TABLE own (id serial, note text); CREATE TYPE pg_temp.mood AS ENUM ('a')",
        "CREATE INDEX ON queue (note)",
        "CREATE TABLE log_1 PARTITION OF log FOR VALUES IN (1)",
        "DROP TABLE log_1",
        "TRUNCATE queue; REFRESH MATERIALIZED VIEW summary; GRANT SELECT ON queue TO PUBLIC",
        "VACUUM (FULL, ANALYZE) queue",
      ]) {
        await client.rows(sql);
        expect([sql, await checksum()]).toEqual([sql, before]);
      }
      await client.rows("ALTER TABLE log ALTER note TYPE varchar");
      expect(await checksum()).not.toBe(before);
    },
  );
});

test("a shared plan uses a replaced IMMUTABLE function in a database without PL/pgSQL", async () => {
  const inner = (value: number) =>
    `CREATE OR REPLACE FUNCTION g() RETURNS int IMMUTABLE RETURN ${value}`;
  await primary.sql("CREATE DATABASE folded");
  await primary.sql(`${inner(1)}; CREATE FUNCTION f() RETURNS int IMMUTABLE RETURN g()`, "folded");
  const { tcp } = pgpools.get("transaction") as Pgpool;
  const call = () =>
    RawClient.session(tcp, { user: "postgres", database: "folded" }, async (client) => {
      const values = new Set<string>();
      client.send(parse("s", "SELECT f()"));
      for (let count = 0; count < 20; count++) {
        client.send(bind("s"), execute(), sync);
        const row = (await client.until("Z")).find(({ type }) => type === "D");
        values.add(row?.body.subarray(6).toString() ?? "no row");
      }
      return [...values];
    });
  for (const value of [1, 2, 3]) {
    await primary.sql(inner(value), "folded");
    await Bun.sleep(SHARED_CHECK_MS);
    expect(await call()).toEqual([`${value}`]);
  }
});

test("auto_prepare uses a recreated collation in a database without functions", async () => {
  await using own = new Scope();
  const config = { pool_mode: "transaction", default_pool_size: 1, auto_prepare: "on" };
  const pgpool = await Pgpool.create(own, { backends: [primary], config });
  await pgpool.untilServing();
  await primary.sql("CREATE DATABASE sorted");
  const direct = (sql: string) => primary.sql(sql, "sorted");
  const create = (locale: string) => `CREATE COLLATION words FROM "${locale}"`;
  await direct(`${create("C")}; CREATE TABLE t AS SELECT 1 AS id, 'é' AS word; ANALYZE t`);
  const session = <T>(body: (client: RawClient) => Promise<T>) =>
    RawClient.session(pgpool.tcp, { user: "postgres", database: "sorted" }, body);
  const upper = async (client: RawClient) =>
    (await client.query("SELECT upper(word COLLATE words) FROM t WHERE id = 1")).rows[0]?.[0];
  const prepared = "SELECT FROM pg_prepared_statements WHERE statement ~ 'COLLATE [w]ords'";

  await session(async (client) => {
    await eventually(async () => {
      for (let count = 0; count < 20; count++) expect(await upper(client)).toBe("é");
      return (await client.rows(prepared)).length > 0;
    });
    await direct(`DROP COLLATION words; ${create("und-x-icu")}`);
    await eventually(async () => (await upper(client)) === "É");
  });
  await direct(`DROP COLLATION words; ${create("C")}`);
  await Bun.sleep(SHARED_CHECK_MS);
  expect(await session(upper)).toBe("é");
});
