/** The plan check on real servers, as an unprivileged user. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { ScramKeyCache } from "../../../core/auth/key_cache.ts";
import { nodeId } from "../../../core/base/state.ts";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import type { Backend } from "../../../proxy/backend/backend.ts";
import { openBackend } from "../../../proxy/backend/backend_login.ts";
import { queryRows } from "../../../proxy/backend/backend_query.ts";
import { catalogQueryOn } from "../../../proxy/catalog/backend_read.ts";
import { runRead } from "../../../proxy/catalog/catalog_read.ts";
import { type DatabaseModel, readModel } from "../../../proxy/catalog/database_model.ts";
import {
  PlanChecker,
  type PlanVerdict,
} from "../../../proxy/client_state/auto_prepare/plan_check.ts";
import { bunTransport } from "../../../proxy/transport/bun.ts";
import { Postgres, Scope } from "../harness/harness.ts";
import { cases, schema } from "./plan_check_cases.ts";

const scope = new Scope();
const servers = new Map<string, Postgres>();
let primary: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope, { settings: { autovacuum: "off" } });
  for (const sql of schema) await primary.sql(sql);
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

async function check(backend: Backend, sql: string, checker = new PlanChecker(() => 0)) {
  model ??= await runRead(readModel(), catalogQueryOn(backend, 10_000));
  const names = sql.matchAll(/\b(?:FROM|JOIN|INTO|UPDATE) (?:(\w+)\.)?(?:(\w+)|"(\w+)")/g);
  const tables = [...names].map(([, schema, name, quoted = ""]) =>
    qualifiedName(schema, name ?? quoted),
  );
  const parse = encodeFrontend({ kind: "Parse", statement: "", sql, parameterTypes: [] });
  return await checker.check(backend, { parse, tables, access: "read", assignments: [], model });
}

function summary(verdict: PlanVerdict): string {
  if (verdict.kind === "refused") return verdict.reason;
  if (verdict.needsLiterals) return "needs_literals";
  return verdict.dependsOnSize ? "small" : "bounded";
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
      const actual = await outcome(backend, sql, checker);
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
    // The escape is the LATIN1 byte of the "é" in the column's name.
    expect(await outcome(backend, 'UPDATE "Accents" SET n = 1 WHERE "cl\udce9" = $1')).toBe(
      "bounded",
    );
    expect(await outcome(backend, "SELECT * FROM orders WHERE owner = $1")).toBe("bounded");
    await queryRows(backend, "RESET default_transaction_isolation");
    expect([await sessionState(backend), backend.parameterStatuses]).toEqual(before);
  });
});

test("the statement is not executed", async () => {
  using backend = await connect();
  expect(await outcome(backend, "INSERT INTO notes (body) VALUES ('x')")).toBe("bounded");
  expect(await primary.value("SELECT is_called FROM notes_id_seq")).toBe("f");
});

test("an unqualified table must be in the first existing schema", async () => {
  const outcomeWith = async (search_path: string, table: string) => {
    using backend = await connect(primary, { search_path });
    return await outcome(backend, `SELECT * FROM ${table} WHERE id = $1`);
  };
  expect(await outcomeWith("shadow, public", "users")).toBe("search_path");
  expect(await outcomeWith("shadow, public", "public.users")).toBe("bounded");
  expect(await outcomeWith("missing, pg_catalog, public, shadow", "users")).toBe("bounded");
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
  expect(await outcome(backend, sql)).toBe("bounded");
});

test("a table's growth is noticed without ANALYZE once its facts expire", async () => {
  using backend = await connect();
  let now = 0;
  const checker = new PlanChecker(() => now);
  const sql = "SELECT * FROM growing WHERE n = $1";
  await queryRows(backend, "CREATE TABLE growing AS SELECT 1 AS n; ANALYZE growing");
  expect(await outcome(backend, sql, checker)).toBe("small");
  await queryRows(backend, "INSERT INTO growing SELECT generate_series(1, 5000)");
  expect(await outcome(backend, sql, checker)).toBe("small");
  now += 5000;
  expect(await outcome(backend, sql, checker)).toBe("plan_not_bounded");
});

test("a new index changes the plan's key", async () => {
  using backend = await connect();
  const checker = new PlanChecker(() => 0);
  const sql = "SELECT * FROM indexed WHERE n = $1";
  await queryRows(backend, "CREATE TABLE indexed AS SELECT 1 AS n");
  const before = await check(backend, sql, checker);
  expect(await check(backend, sql, checker)).toEqual(before);
  await queryRows(
    backend,
    "INSERT INTO indexed SELECT generate_series(2, 5000); CREATE UNIQUE INDEX ON indexed (n)",
  );
  checker.clear();
  const after = await check(backend, sql, checker);
  expect([before, after].map(summary)).toEqual(["small", "bounded"]);
  expect({ ...after, dependsOnSize: true }).not.toEqual(before);
});

test("a trigger needs literals only if some function mentions current_query", async () => {
  using backend = await connect();
  const sql = "UPDATE audited SET n = $1 WHERE id = $2";
  expect(await outcome(backend, sql)).toBe("bounded");
  await queryRows(
    backend,
    "CREATE FUNCTION audit() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN CURRENT_QUERY(); END'",
  );
  model = undefined;
  try {
    expect(await outcome(backend, sql)).toBe("needs_literals");
    expect(await outcome(backend, "SELECT * FROM audited WHERE id = $1")).toBe("bounded");
    expect(await outcome(backend, "INSERT INTO notes (body) VALUES ($1)")).toBe("bounded");
  } finally {
    await queryRows(backend, "DROP FUNCTION audit");
  }
});

test("a lost connection rejects", async () => {
  using backend = await connect();
  await primary.sql(`SELECT pg_terminate_backend(${backend.processId})`);
  await expect(check(backend, "SELECT * FROM users WHERE id = $1")).rejects.toThrow();
});
