/** A request matches a cached one if their bytes differ only in constants or parameter values. */
import { describe, expect, test } from "bun:test";
import { StatementParser } from "../../../../../proxy/parser/parser.ts";
import { statementRequestAt } from "../../../../../proxy/protocol/statement_request.ts";
import {
  FastPathCache,
  FastPathRequest,
  SharedFastPathCache,
} from "../../../../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import { Prepared } from "../../../../../proxy/session/statements/statements.ts";
import {
  bind,
  closeOf,
  describeOf,
  execute,
  parse,
  query,
  sync,
} from "../../../../golden/model/model_scripts.ts";

const parser = await StatementParser.load();
const byId = "SELECT n FROM t WHERE id = ";

function withQuery(sql: string, table = new FastPathCache(100_000)) {
  const pattern = parser.patternOf(sql);
  if (pattern)
    table.add(new FastPathRequest(query(sql), parser.analysis(sql), pattern, "UTF8"), query(sql));
  return table;
}

function unitOf(bytes: Uint8Array, sql: string, encoding = "UTF8") {
  const request = statementRequestAt(bytes, 0);
  if (request === undefined) throw new Error("not a request");
  const analysis = parser.analysis(sql);
  const statement = new Prepared({
    name: "",
    sql,
    analysis,
    message: parse("", sql),
    links: [],
    why: "read",
  });
  return new FastPathRequest(bytes, analysis, { request, statement }, encoding);
}

describe("a similar Query matches", () => {
  test.each([
    [`${byId}1`, `${byId}1`, true],
    [`${byId}1`, `${byId}23456`, true],
    [`${byId}1;`, `${byId}23456;`, true],
    ["SELECT now()", "SELECT now()", true],
    [`${byId}1`, `${byId}1234567890`, false], // is it an int4?
    [`${byId}1`, `${byId}`, false],
    [`${byId}1`, `${byId}1 `, false],
    [`${byId}1`, `${byId}x`, false],
    [`${byId}1`, `${byId}1; DELETE FROM t`, false],
    ["SELECT now()", "SELECT now(", false],
    ["SELECT 'é'", "SELECT 'ü'", true],
    ["SELECT é", "SELECT é", false], // in which encoding?
    [`SELECT ${"a, ".repeat(5000)}1`, `SELECT ${"a, ".repeat(5000)}23`, true],
    [`SELECT '${"x".repeat(40_000)}'`, `SELECT '${"x".repeat(40_000)}'`, false], // comparing it takes longer
  ])("after %s: %s: %p", (before, sql, isKnown) => {
    expect(withQuery(before).find(query(sql)) !== undefined).toBe(isKnown);
  });

  test("but not two of them, nor a part of one", () => {
    const table = withQuery("SELECT 1");
    const one = query("SELECT 1");
    expect(table.find(Buffer.concat([one, one]))).toBeUndefined();
    for (let size = 0; size < one.length; size++)
      expect(table.find(one.subarray(0, size))).toBeUndefined();
  });
});

describe("a similar extended protocol request matches", () => {
  const sql = `${byId}$1`;
  const of = (...messages: readonly Uint8Array[]) => Buffer.concat(messages);
  const parsed = (value: string) => of(parse("", sql), bind("", "", [value]), execute(""), sync);
  const prepared = (name: string, value: string) => of(bind("", name, [value]), execute(""), sync);
  test.each([
    ["another value", prepared("s1", "1"), prepared("s1", "234"), true],
    ["an empty value", prepared("s1", "1"), prepared("s1", ""), true],
    ["the same Parse", parsed("1"), parsed("234"), true],
    ["another statement", prepared("s1", "1"), prepared("s2", "1"), false],
    ["another portal", prepared("s1", "1"), of(bind("p", "s1", ["1"]), execute("p"), sync), false],
    ["without its Parse", parsed("1"), prepared("", "1"), false],
    [
      "a limit of rows",
      prepared("s1", "1"),
      of(bind("", "s1", ["1"]), execute("", 1), sync),
      false,
    ],
    [
      "a Describe",
      prepared("s1", "1"),
      of(bind("", "s1"), describeOf("P", ""), execute(""), sync),
      false,
    ],
    [
      "a Close",
      prepared("s1", "1"),
      of(closeOf("S", "s1"), bind("", "s1"), execute(""), sync),
      false,
    ],
    ["two of them", prepared("s1", "1"), of(prepared("s1", "1"), prepared("s1", "1")), false],
    ["a part of it", prepared("s1", "1"), prepared("s1", "1").subarray(0, -3), false],
    ["a beginning alone", prepared("s1", "1"), prepared("s1", "1").subarray(0, 6), false],
  ])("with %s: %p", (_, before, bytes, isKnown) => {
    const table = new FastPathCache(100_000);
    table.add(unitOf(before, sql), before);
    expect(table.find(bytes) !== undefined).toBe(isKnown);
  });

  test.each([
    ["SELECT a", true],
    ["SELECT é", false],
  ])("%s is the same statement in another encoding: %p", (text, isSame) => {
    const known = unitOf(of(parse("", text), bind("", ""), execute(""), sync), text, "LATIN1");
    expect([known.matchesEncoding("LATIN1"), known.matchesEncoding("UTF8")]).toEqual([
      true,
      isSame,
    ]);
  });
});

test("a full cache is cleared", () => {
  const table = new FastPathCache(10_000);
  const texts = Array.from({ length: 100 }, (_, at) => `SELECT a${at}`);
  for (const sql of texts) withQuery(sql, table);
  const known = texts.filter((sql) => table.find(query(sql)));
  expect(known).toContain("SELECT a99");
  expect(known.length).toBeLessThan(20);
});

describe("the shared cache", () => {
  const wants = (table: SharedFastPathCache, sql: string) => table.shouldAdd(query(sql), sql);

  test.each(["SELECT 1234567890123", "SELECT 0.25"])("admits %s only if frequent", (sql) => {
    const table = new SharedFastPathCache();
    expect(Array.from({ length: 100 }, () => wants(table, sql)).indexOf(true)).toBe(63);
  });

  test("admits no one-off query, and rarely one without a pattern", () => {
    const table = new SharedFastPathCache();
    const times = Array.from({ length: 100 }, (_, at) => at + 1);
    expect(times.filter((time) => wants(table, `SELECT a${time}`))).toEqual([]);
    expect(times.filter((time) => wants(table, `SELECT é, ${time}`))).toEqual([
      2, 4, 8, 16, 32, 64,
    ]);
  });

  /** The texts that are known after each has come once. */
  function knownOf(texts: readonly string[]) {
    const table = new SharedFastPathCache();
    for (const sql of texts)
      if (!table.find(query(sql)) && wants(table, sql)) withQuery(sql, table);
    return texts.filter((sql) => table.find(query(sql)));
  }
  const hundred = (textOf: (at: number) => string) =>
    Array.from({ length: 100 }, (_, at) => textOf(at));

  test("admits only a few queries that differ in the strings of line comments", () => {
    expect(knownOf(hundred((at) => `SELECT 1 -- id='a${at}'`))).toHaveLength(4);
  });

  test("long numbers leave room for the same query with an integer", () => {
    const texts = [...hundred((at) => `SELECT ${1e12 + at}`), "SELECT 1", "SELECT 23"];
    expect(knownOf(texts)).toEqual(["SELECT 1", "SELECT 23"]);
  });
});
