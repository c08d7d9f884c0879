import { describe, expect, test } from "bun:test";
import { analyzeSql, type Changes } from "../../../core/sql/analysis/analyze.ts";
import { QueryCache } from "../../../proxy/query_cache/query_cache.ts";
import { TABLES_MAX } from "../../../proxy/query_cache/table_versions.ts";
import { loaded, type Schema } from "../catalog/fake_catalogs.ts";
import { cacheParams } from "./cache_params.ts";

function fixture(schema: Schema = {}) {
  const cache = new QueryCache({ params: cacheParams, clock: () => 0 });
  const { versions } = cache;
  const database = versions.database("db");
  cache.useModel(database, ...loaded(schema));
  const space = cache.space(database, "settings");
  const read = (key: string, tables: readonly string[]) => {
    const mark = versions.begin(versions.reads(database, tables));
    return { mark, keep: () => mark && cache.put(space, key, new Uint8Array(6), mark) };
  };
  const keep = (key: string, ...tables: string[]) => read(key, tables).keep();
  const has = (key: string) => cache.find(space, key) !== undefined;
  return { cache, versions, database, read, keep, has };
}

const tables = (...names: string[]): Changes => ({ kind: "tables", names });

test("a write invalidates only reads of its table", () => {
  const { versions, database, keep, has } = fixture();
  keep("a", "t");
  keep("b", "u");
  keep("c", "t", "u");
  versions.invalidate(database, tables("t"), "write");
  expect(["a", "b", "c"].map(has)).toEqual([false, true, false]);
  expect(versions.invalidated.write).toBe(2);
});

test("a read that was sent before a change is not cached after it", () => {
  const { versions, database, read, has } = fixture();
  const early = read("early", ["t"]);
  const other = read("other", ["u"]);
  versions.invalidate(database, tables("t"), "write");
  expect([early.keep(), other.keep()]).toEqual([false, true]);
  expect(["early", "other"].map(has)).toEqual([false, true]);
});

test("tables with in-flight writes are neither served nor cached until the outcome is known", () => {
  const { versions, database, read, keep, has } = fixture();
  keep("before", "t");
  const under = read("under way", ["t"]);
  const flux = versions.beginCommit(database, tables("t"));
  expect(has("before")).toBe(false);
  expect(read("meanwhile", ["t"]).mark).toBeUndefined();
  expect(read("meanwhile", ["u"]).mark).toBeDefined();
  const another = versions.beginCommit(database, tables("t"));
  versions.endCommit(database, flux);
  expect(read("still", ["t"]).mark).toBeUndefined();
  versions.endCommit(database, another);
  expect(under.keep()).toBe(false);
  expect(keep("after", "t")).toBe(true);
});

describe("tables written together with a table", () => {
  const rows: [title: string, answer: Schema, written: string, void_: string[]][] = [
    ["itself", {}, "t", ["t"]],
    [
      "its parents and children",
      {
        inheritance: [
          ["p", "t"],
          ["t", "c"],
        ],
      },
      "t",
      ["c", "p", "t"],
    ],
    [
      "siblings, through the parent",
      {
        inheritance: [
          ["p", "t"],
          ["p", "u"],
        ],
      },
      "t",
      ["p", "t", "u"],
    ],
    [
      "what follows by foreign keys",
      {
        cascades: [
          ["t", "u"],
          ["u", "p"],
        ],
      },
      "t",
      ["p", "t", "u"],
    ],
    ["not what it refers to", { cascades: [["t", "u"]] }, "u", ["u"]],
    [
      "anything, where code of a user's runs",
      { relations: { t: { kind: "f" } } },
      "t",
      ["c", "p", "t", "u"],
    ],
    [
      "anything, also further on",
      { cascades: [["t", "u"]], relations: { u: { kind: "f" } } },
      "t",
      ["c", "p", "t", "u"],
    ],
  ];
  test.each(rows)("%s", (_, response, written, void_) => {
    const { versions, database, keep, has } = fixture(response);
    const all = ["c", "p", "t", "u"];
    for (const name of all) keep(name, name);
    versions.invalidate(database, tables(written), "write");
    expect(all.filter((name) => !has(name))).toEqual(void_);
  });
});

test("before the catalog lookup, a write invalidates the whole database", () => {
  const { versions, database, keep, has } = fixture();
  versions.invalidate(database, { kind: "database", isDdl: true }, "definition");
  expect(database.catalog).toBeUndefined();
  keep("a", "u");
  versions.invalidate(database, tables("t"), "write");
  expect(has("a")).toBe(false);
});

test("changed table lists and DDL cause re-evaluation", () => {
  const { cache, versions, database } = fixture();
  const info = analyzeSql("SELECT * FROM t", { kind: "error", message: "" });
  const verdict = () => database.catalog?.cacheability.none.get(info);
  database.catalog?.cacheability.none.set(info, "never");
  expect(verdict()).toBe("never");
  cache.configure(cacheParams);
  expect(verdict()).toBeUndefined();
  database.catalog?.cacheability.none.set(info, "never");
  versions.invalidate(database, { kind: "all" }, "definition");
  cache.useModel(database, ...loaded({}));
  expect(verdict()).toBeUndefined();
});

test("after DDL the same model must be confirmed again", () => {
  const { cache, versions, database } = fixture();
  const { model, source } = cache.currentCatalog(database) ?? {};
  versions.invalidate(database, { kind: "all" }, "definition");
  expect(model && source?.isCurrent(model, 0)).toBe(false);
});

test("a new model invalidates results, since writes may have affected more tables", () => {
  const { cache, database, keep, has } = fixture();
  keep("a", "u");
  cache.useModel(database, ...loaded({ cascades: [["t", "u"]] }));
  expect(has("a")).toBe(false);
});

test("a disconnected writer's tables stay uncacheable until its process exits", () => {
  const { cache, versions, database, read } = fixture();
  cache.abandon(database, versions.beginCommit(database, tables("t")), [], 77);
  expect(read("a", ["t"]).mark).toBeUndefined();
  expect(cache.orphans()).toEqual([77]);
  cache.onOrphansExited([77]);
  expect(read("a", ["t"]).mark).toBeDefined();
  expect(cache.orphans()).toBeUndefined();
});

test("a lost writer of roles is checked from any database, per process", () => {
  const { cache, versions, read } = fixture();
  const another = versions.database("nobody's");
  cache.abandon(another, versions.beginCommit(another, { kind: "all" }), [], 77);
  cache.abandon(another, versions.beginCommit(another, tables("t")), [], 78);
  expect(read("a", ["t"]).mark).toBeUndefined();
  expect(cache.orphans()).toEqual([77, 78]);
  cache.onOrphansExited([77]);
  expect(read("a", ["t"]).mark).toBeDefined();
  expect(another.writers).toBe(1);
});

test("table names are evicted beyond a limit without making in-flight reads stale", () => {
  const { versions, database, read } = fixture();
  const early = read("early", ["t"]);
  for (let i = 0; i <= 100_001; i++) versions.reads(database, [`made up ${i}`]);
  expect(database.tables.size).toBeLessThan(100);
  expect(database.catalog).toBeUndefined(); // verdicts name the tables that are forgotten
  expect(early.keep()).toBe(false);
});

test.each(["commit", "invalidate", "targetsOf"])(
  "writes alone track a bounded number of tables: %s",
  (path) => {
    const { versions, database } = fixture();
    for (let i = 0; i < TABLES_MAX + 10; i++) {
      const changes = tables(`t${i}`);
      if (path === "commit") versions.endCommit(database, versions.beginCommit(database, changes));
      else if (path === "invalidate") versions.invalidate(database, changes, "write");
      else versions.targetsOf(database, changes);
    }
    expect(database.tables.size).toBe(path === "targetsOf" ? TABLES_MAX + 1 : 0);
  },
);
