import { beforeEach, describe, expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import {
  analyzeSql,
  type DdlScope,
  type StatementAnalysis,
} from "../../../../core/sql/analysis/analyze.ts";
import { qualifiedName } from "../../../../core/sql/syntax/parse_tree.ts";
import { accessCodes } from "../../../../proxy/catalog/lookups/catalog_access.ts";
import { catalogSql } from "../../../../proxy/catalog/lookups/catalog_sql.ts";
import { RelationCache } from "../../../../proxy/catalog/lookups/relcache.ts";
import type { SessionCatalog } from "../../../../proxy/catalog/lookups/session_catalog.ts";
import type { CatalogLookup } from "../../../../proxy/routing/catalog_lookups.ts";
import { catalogValue, type Schema } from "../fake_catalogs.ts";

const table = qualifiedName(undefined, "t");
const called = qualifiedName(undefined, "f");
const askTable: CatalogLookup = { kind: "relation", relation: table };
const askFunction: CatalogLookup = { kind: "function", function: called };
const askTemporary: CatalogLookup = { kind: "temporary", name: "t" };

const succeeded = (redefines: DdlScope): StatementAnalysis => ({
  ...analyzeSql("", { kind: "error", message: "" }),
  ddlScope: redefines,
});

const [primary, standby] = [nodeId(0), nodeId(1)];
const stable: Schema = { relations: { t: {} }, functions: { f: { volatility: "s" } } };
const volatile: Schema = { relations: { t: { unlogged: true } }, functions: { f: {} } };

let now = 0;
let cache: RelationCache;
let mine: SessionCatalog;
let other: SessionCatalog;
/** Applies to `mine`. */
let hasOldSnapshot = false;

function newSession(database = "db", isOld = () => false, needsModel = false): SessionCatalog {
  const session = cache.session(database, {
    ...{ encoding: "UTF8", modelNode: primary, needsModel, routesByCatalog: true },
    get snapshotIsOld() {
      return isOld();
    },
  });
  session.catalogAccess.record(accessCodes.all);
  return session;
}

function start(options = {}): void {
  now = 1000;
  hasOldSnapshot = false;
  cache = new RelationCache({ sizeMax: 256, expireMs: 0, clock: () => now, ...options });
  mine = newSession("db", () => hasOldSnapshot);
  other = newSession();
}
beforeEach(() => start());

function beginDecision({ columns, model }: SessionCatalog): void {
  columns.beginDecision();
  model.isDeciding = true;
}

function learn(session: SessionCatalog, lookup: CatalogLookup, code: string) {
  session.queries.begin([lookup], primary);
  session.queries.record([lookup], [code], { oldSnapshot: false, standby: false });
  session.temporaries.endDecision();
  session.columns.endDecision();
}

/** Runs one query of the model on a server with this schema. `meanwhile` runs before its response. */
function step(session: SessionCatalog, schema: Schema, node = primary, meanwhile = () => {}): void {
  const lookups = [askTable, askFunction];
  const { sql } = session.queries.begin(lookups, node);
  meanwhile();
  session.queries.record(lookups, [catalogValue(sql, schema) ?? ""], {
    oldSnapshot: false,
    standby: false,
  });
}

/** Decides on a statement that calls f, and sends it. Returns whether f is volatile, and the number of queries. */
function call(session: SessionCatalog, schema: Schema, meanwhile = () => {}) {
  let queries = 0;
  beginDecision(session);
  for (; session.function(called) === undefined; queries++) {
    expect(queries).toBeLessThan(10);
    step(session, schema, primary, meanwhile);
  }
  const result = [session.function(called)?.volatile, queries];
  session.invalidation.onSent(succeeded("nothing"));
  return result;
}

const known = () => [mine.function(called)?.volatile, other.function(called)?.volatile];

describe("the model", () => {
  test("is shared by all sessions of a database", () => {
    expect(call(mine, volatile)).toEqual([true, 3]);
    expect(other.relation(table)).toEqual({
      systemCatalog: false,
      unlogged: true,
      callsVolatile: false,
      sequence: false,
    });
    expect(call(other, volatile)).toEqual([true, 0]);
    expect(newSession("another").relation(table)).toBeUndefined();
  });

  test("is checked after DDL, and read again only if it has changed", () => {
    call(mine, stable);
    mine.invalidation.onSuccess(succeeded("catalog"), false);
    mine.invalidation.transactionEnded();
    expect(known()).toEqual([undefined, undefined]);
    expect(call(other, stable)).toEqual([false, 1]);
    cache.invalidate("db");
    expect(call(other, volatile)).toEqual([true, 3]);
  });

  test("is checked once a second, by one session", () => {
    call(mine, stable);
    now += 999;
    expect(known()).toEqual([false, false]);
    now += 1;
    for (const session of [mine, other]) beginDecision(session);
    expect(known()).toEqual([undefined, undefined]);
    step(mine, stable, primary, () => expect(other.function(called)?.volatile).toBe(false));
    now += 1000;
    const { generation } = mine.database;
    expect(call(mine, volatile)).toEqual([true, 4]);
    expect(mine.database.generation).toBe(generation + 1);
  });

  test("a check that starts with a comparison of snapshots is finished", () => {
    call(mine, { ...stable, snapshot: "7:7:" });
    now += 1000;
    expect(call(mine, { ...volatile, snapshot: "8:8:" })).toEqual([true, 5]);
  });

  test("does not expire for a statement that has run", () => {
    call(mine, stable);
    now += 60_000;
    expect(known()).toEqual([false, undefined]);
  });

  test("is polled on a standby, and read on the primary if they differ", () => {
    call(mine, stable);
    now += 60_000;
    beginDecision(mine);
    expect(mine.model.isOnlyDue([askFunction])).toBe(true);
    step(mine, stable, standby);
    expect(known()).toEqual([false, false]);
    now += 60_000;
    for (let query = 0; query < 2; query++) step(mine, volatile, standby);
    expect([...known(), mine.model.isOnlyDue([askFunction])]).toEqual([
      undefined,
      undefined,
      false,
    ]);
  });

  test("is checked at the first use of an unknown name, which may be new", () => {
    expect(call(mine, {})).toEqual([false, 2]);
    expect(call(other, {})).toEqual([false, 0]);
    expect(other.relation(qualifiedName(undefined, "new"))).toBeUndefined();
  });

  test("is private in a transaction that ran DDL", () => {
    call(mine, stable);
    mine.invalidation.onSuccess(succeeded("catalog"), true);
    expect([...known(), !mine.visibility.ranDdl]).toEqual([undefined, false, false]);
    call(mine, volatile);
    expect(known()).toEqual([true, false]);
    mine.invalidation.transactionEnded();
    expect([...known(), !mine.visibility.ranDdl]).toEqual([undefined, undefined, true]);
  });

  test("is private in a snapshot that may lack DDL, and shared from the next one", () => {
    hasOldSnapshot = true;
    cache.invalidate("db");
    mine.invalidation.transactionEnded(); // in a pipeline the next transaction may have begun long before
    call(mine, stable);
    expect(known()).toEqual([false, undefined]);
    mine.invalidation.transactionEnded();
    call(mine, volatile);
    expect(known()).toEqual([true, true]);
  });

  test.each([{ reason: "snapshot_setting" }, { multiStatement: true }])(
    "is private in a snapshot that may be imported: %j",
    (info) => {
      hasOldSnapshot = true;
      mine.invalidation.onSuccess({ ...succeeded("nothing"), ...info }, true);
      call(mine, stable);
      expect(known()).toEqual([false, undefined]);
    },
  );

  test("serves only the waiting statement if DDL overlaps each query", () => {
    expect(call(mine, stable, () => cache.invalidate("db"))).toEqual([false, 3]);
    expect(known()).toEqual([undefined, undefined]);
  });

  test("is not replaced by a read that started earlier", () => {
    step(mine, stable);
    step(mine, stable);
    cache.invalidate("db");
    call(other, volatile);
    step(mine, stable);
    expect(known()).toEqual([true, true]);
  });

  test("is invalidated again at the Sync that commits pipelined DDL", () => {
    mine.invalidation.onSuccess(succeeded("catalog"), false);
    mine.invalidation.onSuccess(succeeded("nothing"), false);
    call(mine, volatile);
    expect(other.function(called)).toBeUndefined();
    call(other, stable);
    mine.invalidation.transactionEnded();
    expect(other.function(called)).toBeUndefined();
  });

  test("is invalidated when any database is created or dropped, since names can be reused", () => {
    const elsewhere = newSession("elsewhere");
    call(elsewhere, stable);
    mine.invalidation.onSuccess(succeeded("catalog"), false);
    expect(elsewhere.relation(table)).toBeDefined();
    mine.invalidation.onSuccess(succeeded("databases"), false);
    expect(elsewhere.relation(table)).toBeUndefined();
  });

  test("of a large database is read by one session, while the others assume the worst", () => {
    const large = { ...stable, size: 50_000 };
    step(mine, large);
    expect([other.relation(table)?.isUnreadable, other.function(called)?.volatile]).toEqual([
      true,
      true,
    ]);
    expect(other.usedEntries.takeExpiry()).toBeLessThan(now);
    expect(newSession("db", undefined, true).function(called)).toBeUndefined();
    call(mine, large);
    expect(known()).toEqual([false, false]);
  });
});

describe("a session's own entries", () => {
  const askColumns: CatalogLookup = { kind: "columns", relation: table };

  test.each([
    ["expire", () => (now += 10_000)],
    ["are removed", () => cache.invalidate("db")],
  ])("keep the columns of a decision until the next one, although they %s", (_, lose) => {
    learn(other, askColumns, "[]");
    mine.temporaries.arePossible = false;
    expect(mine.columns.of(table)).toBeDefined();
    lose();
    expect(mine.columns.of(table)).toBeDefined();
    beginDecision(mine);
    expect(mine.columns.of(table)).toBeUndefined();
  });

  test("include the columns with enable_shared_relcache = off, until any DDL", () => {
    start({ shared: false });
    mine.temporaries.arePossible = other.temporaries.arePossible = false;
    learn(mine, askColumns, "[]");
    expect([mine.columns.of(table) !== undefined, other.columns.of(table)]).toEqual([
      true,
      undefined,
    ]);
    other.invalidation.onSuccess(succeeded("catalog"), false);
    beginDecision(mine);
    expect(mine.columns.of(table)).toBeUndefined();
  });

  test("include temporary tables", () => {
    learn(mine, askTemporary, "e");
    expect([mine.temporaries.has("t"), other.temporaries.has("t")]).toEqual([true, undefined]);
  });

  test.each([
    ["dropped in a pipeline may be back after its Sync", false, "-"],
    ["created in a transaction may be gone after it", true, "e"],
  ])("a temporary table %s", (_, inTransaction, code) => {
    mine.invalidation.onSuccess(succeeded("temporary"), inTransaction);
    learn(mine, askTemporary, code);
    mine.invalidation.transactionEnded();
    expect(mine.temporaries.has("t")).toBeUndefined();
  });

  test("a new temporary table does not invalidate the model", () => {
    learn(mine, askTemporary, "-");
    call(mine, stable);
    learn(mine, { kind: "any_temporary" }, "-");
    expect(mine.temporaries.hasAny()).toBe(false);
    mine.invalidation.onSuccess(succeeded("temporary"), false);
    expect([mine.temporaries.hasAny(), mine.temporaries.has("t")]).toEqual([undefined, undefined]);
    expect(mine.relation(table)).toBeDefined();
  });

  test("a decision sees all its lookup results, however small the cache", () => {
    start({ sizeMax: 1 });
    const names = Array.from({ length: 50 }, (_, i) => `t${i}`);
    const lookups = names.map((name): CatalogLookup => ({ kind: "temporary", name }));
    mine.queries.begin(lookups, primary);
    mine.queries.record(
      lookups,
      lookups.map(() => "e"),
      { oldSnapshot: false, standby: false },
    );
    for (const name of names) expect(mine.temporaries.has(name)).toBe(true);
  });
});

describe("catalogSql", () => {
  test("takes no snapshot for the level alone, which the client may still be about to set", () => {
    expect(catalogSql([{ kind: "isolation" }])).toBe("SHOW transaction_isolation");
    expect(catalogSql([{ kind: "isolation" }], true)).toStartWith("SELECT ");
  });

  test("schema-qualifies every operator, table and function", () => {
    const bare = catalogSql([askTable, askFunction, askTemporary])
      .replaceAll(/OPERATOR\(pg_catalog\.[=~*<>]+\)/g, "")
      .replaceAll(/'[^']*'/g, "");
    expect(bare).not.toMatch(/[=~<>]/);
    expect(bare).not.toMatch(/(?:FROM|JOIN) (?!pg_catalog\.|below\b|calls\b|\(SELECT )/);
  });

  test("quotes names independently of standard_conforming_strings", () => {
    const sql = (name: string) =>
      catalogSql([{ kind: "temporary", name: qualifiedName(undefined, name).name }]);
    expect(sql("o'clock")).toContain("'o''clock'");
    expect(sql("back\\slash'")).toContain("E'back\\\\slash'''");
  });
});
