import { beforeEach, describe, expect, test } from "bun:test";
import {
  analyzeSql,
  type DdlScope,
  type StatementAnalysis,
} from "../../../core/sql/analysis/analyze.ts";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import { catalogSql } from "../../../proxy/cache/catalog_sql.ts";
import { RelationCache } from "../../../proxy/cache/relcache.ts";
import type { SessionCatalog } from "../../../proxy/cache/session_catalog.ts";
import type { CatalogLookup } from "../../../proxy/routing/catalog_lookups.ts";

const table = qualifiedName(undefined, "t");
const called = qualifiedName(undefined, "f");
const askTable: CatalogLookup = { kind: "relation", relation: table };
const askFunction: CatalogLookup = { kind: "function", function: called };
const askTemporary: CatalogLookup = { kind: "temporary", name: "t" };

const succeeded = (redefines: DdlScope): StatementAnalysis => ({
  ...analyzeSql("", { kind: "error", message: "" }),
  ddlScope: redefines,
});

const primary = { oldSnapshot: false, standby: false };

let now = 0;
let cache: RelationCache;
let mine: SessionCatalog;
let other: SessionCatalog;
beforeEach(() => {
  now = 1000;
  cache = new RelationCache({ sizeMax: 256, expireMs: 0, clock: () => now });
  mine = cache.session("db");
  other = cache.session("db");
});

function learn(session: SessionCatalog, lookup: CatalogLookup, code: string, old = false) {
  session.beginLookup([lookup]);
  session.record([lookup], [code], { oldSnapshot: old, standby: false });
  session.endDecision();
}

describe("the relation cache", () => {
  test("is shared by all sessions of a database", () => {
    learn(mine, askTable, "u");
    learn(mine, askFunction, "v");
    expect(other.relation(table)).toEqual({
      systemCatalog: false,
      unlogged: true,
      callsVolatile: false,
      sequence: false,
    });
    expect(other.function(called)?.volatile).toBe(true);
    expect(cache.session("another").relation(table)).toBeUndefined();
  });

  test.each([
    ["expire", () => (now += 10_000)],
    ["are removed", () => cache.invalidate("db")],
  ])("keeps the columns of a decision until the next one, although they %s", (_, lose) => {
    learn(other, { kind: "columns", relation: table }, "[]");
    mine.temporariesPossible = false;
    expect(mine.columns(table)).toBeDefined();
    lose();
    expect(mine.columns(table)).toBeDefined();
    mine.beginDecision();
    expect(mine.columns(table)).toBeUndefined();
  });

  test("caches temporary tables per session", () => {
    learn(mine, askTemporary, "e");
    expect([mine.temporary("t"), other.temporary("t")]).toEqual([true, undefined]);
  });

  test("is invalidated immediately by DDL outside a transaction", () => {
    learn(mine, askFunction, "e");
    mine.onSuccess(succeeded("catalog"), false);
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      undefined,
      undefined,
    ]);
  });

  test("shares nothing from a transaction that ran DDL", () => {
    learn(mine, askFunction, "e");
    mine.onSuccess(succeeded("catalog"), true);
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      undefined,
      false,
    ]);
    learn(mine, askFunction, "v");
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      true,
      false,
    ]);
    mine.transactionEnded();
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      undefined,
      undefined,
    ]);
  });

  test("shares results from a snapshot newer than all changes for ten seconds", () => {
    cache.invalidate("db");
    learn(mine, askTable, "e", true);
    mine.transactionEnded();
    learn(mine, askFunction, "v", true);
    expect([other.relation(table), other.function(called)?.volatile]).toEqual([undefined, true]);
    now += 10_000;
    expect(other.function(called)).toBeUndefined();
  });

  test("does not share that a snapshot lacks a function", () => {
    learn(mine, askFunction, "-", true);
    expect(other.function(called)).toBeUndefined();
  });

  test.each([{ reason: "snapshot_setting" }, { multiStatement: true }])(
    "shares nothing from a snapshot that may be imported: %j",
    (info) => {
      mine.onSuccess({ ...succeeded("nothing"), ...info }, true);
      learn(mine, askFunction, "e", true);
      expect(other.function(called)).toBeUndefined();
    },
  );

  test("shares nothing from a snapshot that may lack a change, and discards it with the transaction", () => {
    cache.invalidate("db");
    mine.transactionEnded(); // in a pipeline the next transaction may have begun long before
    learn(mine, askFunction, "e", true);
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      false,
      undefined,
    ]);
    mine.transactionEnded();
    expect(mine.function(called)?.volatile).toBeUndefined();
  });

  test("does not share a result that was in flight during DDL", () => {
    mine.beginLookup([askFunction]);
    other.onSuccess(succeeded("catalog"), false);
    mine.record([askFunction], ["e"], primary);
    expect(mine.function(called)?.volatile).toBe(false);
    mine.endDecision();
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      undefined,
      undefined,
    ]);
  });

  test("is invalidated again at the Sync that commits pipelined DDL", () => {
    mine.onSuccess(succeeded("catalog"), false);
    learn(other, askFunction, "e");
    mine.transactionEnded();
    expect(other.function(called)?.volatile).toBeUndefined();
  });

  test("a further statement before that Sync does not end the transaction", () => {
    mine.onSuccess(succeeded("catalog"), false);
    mine.onSuccess(succeeded("nothing"), false);
    learn(mine, askFunction, "v");
    expect(other.function(called)).toBeUndefined();
    learn(other, askFunction, "e");
    mine.transactionEnded();
    expect(other.function(called)).toBeUndefined();
  });

  test("a temporary table that a pipeline has dropped may be back after its Sync", () => {
    mine.onSuccess(succeeded("temporary"), false);
    learn(mine, askTemporary, "-");
    mine.transactionEnded();
    expect(mine.temporary("t")).toBeUndefined();
  });

  test("is cleared when a database is created or dropped, since names can be reused", () => {
    const elsewhere = cache.session("elsewhere");
    learn(elsewhere, askTable, "e");
    mine.onSuccess(succeeded("catalog"), false);
    expect(elsewhere.relation(table)).toBeDefined();
    mine.onSuccess(succeeded("databases"), false);
    expect(elsewhere.relation(table)).toBeUndefined();
  });

  test("a new temporary table invalidates only the session's temporary entries", () => {
    learn(mine, askTemporary, "-");
    learn(mine, askTable, "e");
    learn(mine, { kind: "any_temporary" }, "-");
    expect(mine.anyTemporary()).toBe(false);
    mine.onSuccess(succeeded("temporary"), false);
    expect(mine.anyTemporary()).toBeUndefined();
    expect(mine.temporary("t")).toBeUndefined();
    expect(mine.relation(table)).toEqual({
      systemCatalog: false,
      unlogged: false,
      callsVolatile: false,
      sequence: false,
    });
  });

  test("a temporary table created in a transaction may be gone after it", () => {
    mine.onSuccess(succeeded("temporary"), true);
    learn(mine, askTemporary, "e");
    mine.transactionEnded();
    expect(mine.temporary("t")).toBeUndefined();
  });

  test("negative entries expire after ten seconds, except in pg_catalog", () => {
    const builtIn = qualifiedName("pg_catalog", "extract");
    learn(mine, askFunction, "-");
    learn(mine, { kind: "function", function: builtIn }, "-");
    now += 9_999;
    expect(mine.function(called)?.volatile).toBe(false);
    now += 1;
    expect([mine.function(called)?.volatile, mine.function(builtIn)?.volatile]).toEqual([
      undefined,
      false,
    ]);
  });

  test("obeys relcache_expire", () => {
    const brief = new RelationCache({ sizeMax: 256, expireMs: 5000, clock: () => now });
    const session = brief.session("db");
    learn(session, askTable, "e");
    now += 4_999;
    expect(session.relation(table)).toBeDefined();
    now += 1;
    expect(session.relation(table)).toBeUndefined();
  });

  test("a decision sees all its lookup results, however small the cache", () => {
    const tiny = new RelationCache({ sizeMax: 1, expireMs: 0, clock: () => now }).session("db");
    const names = Array.from({ length: 50 }, (_, i) => qualifiedName(undefined, `t${i}`));
    const lookups = names.flatMap((relation): CatalogLookup[] => [
      { kind: "relation", relation },
      { kind: "temporary", name: relation.name },
    ]);
    tiny.beginLookup(lookups);
    tiny.record(
      lookups,
      lookups.map(() => "e"),
      primary,
    );
    for (const name of names) {
      expect(tiny.relation(name)).toBeDefined();
      expect(tiny.temporary(name.name)).toBe(true);
    }
  });
});

describe("with enable_shared_relcache = off", () => {
  beforeEach(() => {
    cache = new RelationCache({ sizeMax: 256, expireMs: 0, shared: false, clock: () => now });
    mine = cache.session("db");
    other = cache.session("db");
  });

  test("each session has its own cache", () => {
    learn(mine, askTable, "u");
    expect(mine.relation(table)?.unlogged).toBe(true);
    expect(other.relation(table)).toBeUndefined();
  });

  test("DDL invalidates all of them", () => {
    learn(mine, askFunction, "e");
    learn(other, askFunction, "e");
    other.onSuccess(succeeded("catalog"), false);
    expect([mine.function(called)?.volatile, other.function(called)?.volatile]).toEqual([
      undefined,
      undefined,
    ]);
    learn(mine, askFunction, "v");
    expect(mine.function(called)?.volatile).toBe(true);
  });
});

describe("metadata from a standby", () => {
  test.each([
    [0, 10_000],
    [5000, 5000],
  ])("with relcache_expire %i ms is valid for %i ms", (expireMs, lifeMs) => {
    cache = new RelationCache({ sizeMax: 256, expireMs, clock: () => now });
    mine = cache.session("db");
    mine.beginLookup([askTable, askFunction]);
    mine.record([askTable, askFunction], ["e", "v"], { oldSnapshot: false, standby: true });
    mine.endDecision();
    now += lifeMs - 1;
    expect([mine.relation(table) !== undefined, mine.function(called)?.volatile]).toEqual([
      true,
      true,
    ]);
    now += 1;
    expect([mine.relation(table), mine.function(called)?.volatile]).toEqual([undefined, undefined]);
  });

  test("is not requested while the transaction has uncommitted DDL", () => {
    expect(mine.canUseStandby).toBe(true);
    mine.onSuccess(succeeded("catalog"), true);
    expect(mine.canUseStandby).toBe(false);
    mine.transactionEnded();
    expect(mine.canUseStandby).toBe(true);
  });
});

test.each([
  ["s", { systemCatalog: true, unlogged: false, callsVolatile: false, sequence: false }],
  ["e", { systemCatalog: false, unlogged: false, callsVolatile: false, sequence: false }],
  ["eu", { systemCatalog: false, unlogged: true, callsVolatile: false, sequence: false }],
  ["ev", { systemCatalog: false, unlogged: false, callsVolatile: true, sequence: false }],
  ["euv", { systemCatalog: false, unlogged: true, callsVolatile: true, sequence: false }],
  ["eq", { systemCatalog: false, unlogged: false, callsVolatile: false, sequence: true }],
])("the code %s of a relation is read", (code, response) => {
  learn(mine, askTable, code);
  expect(mine.relation(table)).toEqual(response);
});

describe("catalogSql", () => {
  test("returns one row with a column per lookup", () => {
    const sql = catalogSql([askTable, askFunction, askTemporary, { kind: "isolation" }]);
    const tops = sql.match(/(?:SELECT |, )(?:CASE WHEN EXISTS|\(WITH RECURSIVE calls)/g);
    expect(tops).toHaveLength(3);
    expect(sql).toContain(", pg_catalog.current_setting('transaction_read_only'))");
  });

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
