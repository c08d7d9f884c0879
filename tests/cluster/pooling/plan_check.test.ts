/** The plan check on real servers, as an unprivileged user. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { ScramKeyCache } from "../../../core/auth/key_cache.ts";
import { nodeId } from "../../../core/base/state.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { type CheckedPlan, PlanChecker } from "../../../proxy/auto_prepare/plan_check.ts";
import { catalogQueryOn } from "../../../proxy/catalog/backend_read.ts";
import { runRead } from "../../../proxy/catalog/catalog_read.ts";
import { type DatabaseModel, readModel } from "../../../proxy/catalog/database_model.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { openBackend } from "../../../proxy/server/backend_login.ts";
import { queryRows } from "../../../proxy/server/backend_query.ts";
import { bunTransport } from "../../../proxy/transport/bun.ts";
import { eventually, Postgres, Scope } from "../harness/harness.ts";
import { type BoundValue, bind } from "../harness/messages.ts";
import { cases, schema } from "./plan_check_cases.ts";

const scope = new Scope();
const servers = new Map<string, Postgres>();
let primary: Postgres;
let parser: StatementParser;
let verifiedBefore: number;

beforeAll(async () => {
  primary = await Postgres.create(scope, {
    settings: { autovacuum: "off", shared_preload_libraries: "pg_stat_statements" },
  });
  for (const sql of schema) await primary.sql(sql);
  parser = await StatementParser.load();
  verifiedBefore = Number(await primary.value("SELECT txid_current()"));
  servers.set("primary", primary).set("standby", await primary.createStandby());
}, 120_000);
afterAll(() => scope.close());

async function connect(server = primary, settings: Readonly<Record<string, string>> = {}) {
  const parameters = new Map(Object.entries({ user: "app", database: "test", ...settings }));
  const startup = encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters });
  const scramKeys = new ScramKeyCache({ blindingKey: new Uint8Array(32) });
  const { host: hostname, port, socketDir } = server;
  const backend = await openBackend(
    { transport: bunTransport, tls: undefined, scramKeys, defaultSocketDir: socketDir },
    { id: nodeId(0), hostname, port, tlsProfile: "default", connectTimeoutMs: 0 },
    { startup, user: "app", secretFor: () => Promise.reject(new Error("no password")) },
  );
  return Object.assign(backend, { [Symbol.dispose]: () => backend.close() });
}

let model: DatabaseModel | undefined;

type Options = { checker?: PlanChecker; values?: readonly BoundValue[]; isSlow?: boolean };

async function check(backend: Backend, sql: string, options: Options = {}) {
  const { checker = new PlanChecker(() => 0), values, isSlow = false } = options;
  model ??= await runRead(readModel(), catalogQueryOn(backend, 10_000));
  const analysis = parser.preparable(sql, []);
  if (typeof analysis === "string") return analysis;
  const parse = encodeFrontend({ kind: "Parse", statement: "", sql, parameterTypes: [] });
  const sample = { values: values && bind("", values).subarray(7), isSlow };
  return await checker.check(backend, { parse, analysis, sample, model, verifiedBefore });
}

function summary(verdict: Awaited<ReturnType<typeof check>>): string {
  if (typeof verdict === "string") return verdict;
  return verdict.hasTenantCode ? "guarded" : "approved";
}

const outcome = async (...args: Parameters<typeof check>) => summary(await check(...args));

const sessionState = (backend: Backend) =>
  queryRows(
    backend,
    `SELECT name, setting FROM pg_catalog.pg_settings WHERE name NOT LIKE 'plpgsql.%'
     UNION ALL SELECT name, statement FROM pg_catalog.pg_prepared_statements
     UNION ALL SELECT 'in a block', (now() <> statement_timestamp())::text`,
  );

describe.each(["primary", "standby"])("on a %s", (role) => {
  test.each(Object.entries(cases))("%s statements", async (expected, statements) => {
    using backend = await connect(servers.get(role));
    const checker = new PlanChecker(() => 0);
    const before = await sessionState(backend);
    const wrong: string[] = [];
    for (const sql of statements) {
      const actual = await outcome(backend, sql, { checker });
      if (actual !== expected) wrong.push(`${actual}: ${sql}`);
    }
    expect(wrong).toEqual([]);
    expect(await sessionState(backend)).toEqual(before);
  });

  test("the client's settings do not affect the check and are preserved", async () => {
    using backend = await connect(servers.get(role), {
      client_encoding: "LATIN1",
      default_transaction_read_only: "on",
      plan_cache_mode: "force_custom_plan",
      quote_all_identifiers: "on",
      standard_conforming_strings: "off",
      statement_timeout: "1min",
      search_path: "public, shadow, pg_catalog",
    });
    const before = [await sessionState(backend), backend.parameterStatuses];
    await queryRows(backend, "SET default_transaction_isolation = serializable");
    expect(await outcome(backend, 'UPDATE "Accents" SET n = $1')).toBe("approved");
    expect(await outcome(backend, "SELECT * FROM orders WHERE owner = $1")).toBe("approved");
    await queryRows(backend, "RESET default_transaction_isolation");
    expect([await sessionState(backend), backend.parameterStatuses]).toEqual(before);
  });
});

test("the statement is not executed", async () => {
  using backend = await connect();
  expect(await outcome(backend, "INSERT INTO notes (body) VALUES ('x')")).toBe("approved");
  expect(await primary.value("SELECT is_called FROM notes_id_seq")).toBe("f");
});

test("an unqualified table must be in the first existing schema", async () => {
  const outcomeWith = async (search_path: string, table: string) => {
    using backend = await connect(primary, { search_path });
    return await outcome(backend, `SELECT * FROM ${table} WHERE id = $1`);
  };
  expect(await outcomeWith("shadow, public", "users")).toBe("search_path");
  expect(await outcomeWith("shadow, public", "public.users")).toBe("approved");
  expect(await outcomeWith("missing, pg_catalog, public, shadow", "users")).toBe("approved");
});

test("a temporary table is unsupported, also if it hides another", async () => {
  using backend = await connect();
  await queryRows(backend, "CREATE TEMP TABLE users (id int PRIMARY KEY)");
  expect(await outcome(backend, "SELECT * FROM users WHERE id = $1")).toBe("unsupported");
});

test("a locked table fails the check instead of blocking it", async () => {
  using backend = await connect();
  using migration = await connect();
  const sql = "SELECT * FROM users WHERE id = $1";
  await queryRows(migration, "BEGIN; LOCK users");
  expect(await outcome(backend, sql)).toBe("check_failed");
  await queryRows(migration, "ROLLBACK");
  expect(await outcome(backend, sql)).toBe("approved");
});

test("a sampled execution can show what no statistic does", async () => {
  using backend = await connect();
  const sql = "SELECT * FROM orders o JOIN users u ON u.id = o.owner WHERE o.id = ANY ($1)";
  const list = (length: number) => [`{${Array.from({ length }, (_, i) => i)}}`];
  expect(await outcome(backend, sql, { values: list(5), isSlow: true })).toBe("approved");
  expect(await outcome(backend, sql, { values: list(9000), isSlow: true })).toBe(
    "plan_not_bounded",
  );
});

test("a join of small tables is refused if a wide range would make it quadratic", async () => {
  using backend = await connect();
  const create = (name: string, rows: number) => `CREATE TABLE ${name} AS
    SELECT n AS id, n AS day FROM generate_series(1, ${rows}) n; ANALYZE ${name};`;
  await queryRows(backend, create("bookings", 3000) + create("rooms", 600));
  const join = (table: string) => `SELECT count(*) FROM ${table} a JOIN ${table} b USING (id)
    WHERE a.day BETWEEN $1 AND $2 AND b.day BETWEEN $1 AND $2 AND a.id BETWEEN $3 AND $4`;
  expect(await outcome(backend, join("bookings"))).toBe("plan_not_bounded");
  const slow = (last: string) => ({ values: ["1", last, "1", last], isSlow: true });
  expect(await outcome(backend, join("rooms"), slow("2"))).toBe("approved");
  expect(await outcome(backend, join("rooms"), slow("600"))).toBe("plan_not_bounded");
});

test("waiting for a row does not count as a table lock", async () => {
  using backend = await connect();
  using holder = await connect();
  using waiter = await connect();
  const lock = "BEGIN; SELECT FROM users WHERE id = 1 FOR UPDATE";
  await queryRows(holder, lock);
  const waiting = queryRows(waiter, lock);
  const tupleLocks = () => primary.value("SELECT count(*) FROM pg_locks WHERE locktype = 'tuple'");
  await eventually(tupleLocks, (count) => count === "1", { what: "a tuple lock" });
  expect(await outcome(backend, "SELECT * FROM users WHERE id = $1")).toBe("approved");
  await queryRows(holder, "ROLLBACK");
  await waiting;
});

test("no value reaches a log that omits parameters", async () => {
  await primary.sql(
    "ALTER ROLE app SET log_statement = 'all'; ALTER ROLE app SET log_parameter_max_length = 0",
  );
  using backend = await connect();
  await primary.sql(
    "ALTER ROLE app RESET log_statement; ALTER ROLE app RESET log_parameter_max_length",
  );
  const options = { values: ["987123654"], isSlow: true };
  expect(await outcome(backend, "SELECT * FROM orders WHERE owner = $1", options)).toBe("audited");
  expect(await outcome(backend, "SELECT * FROM users WHERE id = $1", options)).toBe("approved");
  expect(primary.log()).not.toContain("987123654");
});

test("no sampled value reaches the log or pg_stat_statements", async () => {
  await primary.sql(`CREATE EXTENSION pg_stat_statements SCHEMA private;
    CREATE ROLE logged LOGIN IN ROLE app;
    ALTER ROLE logged SET log_statement = 'all';
    ALTER ROLE logged SET log_min_duration_statement = 0;
    ALTER ROLE logged SET log_parameter_max_length_on_error = -1`);
  using backend = await connect(primary, { user: "logged" });
  const sql = "SELECT * FROM orders WHERE created::text <> $1 AND owner = $2 AND 1 / $3 > total";
  const outcomeWith = (...values: string[]) => outcome(backend, sql, { values });
  expect(await outcomeWith("secret", "987123654", "1")).toBe("approved");
  expect(await outcomeWith("secret", "invalid", "1")).toBe("check_failed");
  expect(await outcomeWith("secret", "987123654", "0")).toBe("check_failed");
  await eventually(async () => primary.log().includes("division by zero"));
  const statements = await primary.sql("SELECT query FROM private.pg_stat_statements");
  expect(primary.log() + JSON.stringify(statements)).not.toMatch(/secret|987123654/);
  const stored = "SELECT current_setting('pgpool_plan_check.parameters')";
  expect(await queryRows(backend, stored)).toEqual([[""]]);
});

test("a parameter without a sampled value stays unknown to the planner", async () => {
  using backend = await connect();
  const sql = `SELECT * FROM orders o JOIN users u ON u.id = o.owner
    WHERE o.id = ANY ($1) AND o.total <> ALL ($2) AND o.created > $3`;
  const outcomeWith = (length: number) =>
    outcome(backend, sql, {
      values: [`{${Array.from({ length }, (_, i) => i)}}`, null, null],
      isSlow: true,
    });
  expect(await outcomeWith(5)).toBe("approved");
  expect(await outcomeWith(9000)).toBe("plan_not_bounded");
});

test("a sampled value stays text", async () => {
  using backend = await connect();
  const sql = "SELECT * FROM orders WHERE owner = $1 AND created::text <> $2";
  expect(await outcome(backend, sql, { values: ["1", "'); --\\ $1 é"] })).toBe("approved");
});

test.each([
  ["INSERT INTO periods (plain) VALUES ($1)", 1],
  ["INSERT INTO periods (list) VALUES ($1)", 1],
  ["INSERT INTO periods (domain) VALUES ($1)", 1],
  ["INSERT INTO periods (domains) VALUES ($1)", 1],
  ["INSERT INTO logged (n) VALUES ($1)", Number.POSITIVE_INFINITY],
  ["SELECT * FROM users WHERE id = $2 LIMIT $1", 1],
  ["SELECT * FROM users WHERE id = $1", 0],
])("in %s, literals may follow parameter %d", async (sql, lastNonLiteral) => {
  using backend = await connect();
  expect(await check(backend, sql)).toMatchObject({ lastNonLiteral });
});

test("an approval ends when a table has grown or shrunk, and lapses while it is locked", async () => {
  using backend = await connect();
  using other = await connect();
  let now = 0;
  const checker = new PlanChecker(() => now);
  const sql = "SELECT * FROM growing WHERE n = $1";
  await queryRows(backend, "CREATE TABLE growing AS SELECT 1 AS n; ANALYZE growing");
  const approve = async (text = sql) => (await check(backend, text, { checker })) as CheckedPlan;
  const stateAfter = async (change: string, ...plans: CheckedPlan[]) => {
    await queryRows(other, change);
    now += 11_000;
    for (const plan of plans) expect(checker.tableSizes.stateOf(plan, now)).toBe("unknown");
    await checker.pollSizes(backend);
    return plans.map((plan) => checker.tableSizes.stateOf(plan, now));
  };
  const [small, unrelated] = [await approve(), await approve("SELECT * FROM users WHERE id = $1")];
  expect(await stateAfter("INSERT INTO growing VALUES (2)", small)).toEqual(["same"]);
  expect(await stateAfter("BEGIN; LOCK growing", small, unrelated)).toEqual(["unknown", "same"]);
  const load = "ROLLBACK; BEGIN; INSERT INTO growing SELECT generate_series(3, 9000)";
  expect(await stateAfter(load, small)).toEqual(["changed"]);
  expect(await outcome(backend, sql, { checker })).toBe("plan_not_bounded");

  await queryRows(other, "CREATE UNIQUE INDEX ON growing (n); COMMIT");
  checker.clear();
  const large = await approve();
  expect(large.plan).not.toBe(small.plan);
  expect(await stateAfter("TRUNCATE growing", large)).toEqual(["changed"]);
});

test("a trigger needs literals only if some function mentions current_query", async () => {
  using backend = await connect();
  const sql = "UPDATE audited SET n = $1 WHERE id = $2";
  const needsLiterals = async (text: string) =>
    ((await check(backend, text)) as CheckedPlan).lastNonLiteral > 0;
  expect(await needsLiterals(sql)).toBe(false);
  await queryRows(
    backend,
    "CREATE FUNCTION audit() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN CURRENT_QUERY(); END'",
  );
  model = undefined;
  try {
    expect(await needsLiterals(sql)).toBe(true);
    expect(await needsLiterals("SELECT * FROM audited WHERE id = $1")).toBe(false);
    expect(await needsLiterals("INSERT INTO notes (body) VALUES ($1)")).toBe(false);
  } finally {
    await queryRows(backend, "DROP FUNCTION audit");
  }
});

test("a lost connection rejects", async () => {
  using backend = await connect();
  await primary.sql(`SELECT pg_terminate_backend(${backend.processId})`);
  await expect(check(backend, "SELECT * FROM users WHERE id = $1")).rejects.toThrow();
});
