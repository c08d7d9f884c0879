/** Statements are keyed by their full SQL or its SHA-256, so a client cannot forge a collision. */
import { expect, test } from "bun:test";
import {
  SharedStatements,
  StatementCache,
} from "../../../../proxy/session/statements/shared_statements.ts";
import { parse } from "../../../cluster/harness/messages.ts";
import { collisions } from "../../../collisions.ts";

test.each(collisions)("queries with the same %s are distinct statements", (_, one, other) => {
  const statements = new SharedStatements();
  const named = (sql: string) => statements.of(parse("s", sql), "").name;
  expect(named(one)).not.toBe(named(other));
  expect(named(one)).toBe(named(one));
});

test("the same query with different settings or parameter types is a distinct statement", () => {
  const statements = new SharedStatements();
  const typed = Buffer.from(parse("s", "SELECT $1"));
  const untyped = statements.of(typed, "").name;
  expect(statements.of(typed, "search_path=other").name).not.toBe(untyped);
  const withType = Buffer.concat([typed.subarray(0, -2), Buffer.from([0, 1, 0, 0, 0, 23])]);
  withType.writeInt32BE(withType.length - 1, 1);
  expect(statements.of(withType, "").name).not.toBe(untyped);
});

test("long statements are distinguished by their SQL and settings, not their name", () => {
  const statements = new SharedStatements();
  const of = (name: string, end: string, settings = "") =>
    statements.of(parse(name, `SELECT '${"x".repeat(5000)}${end}'`), settings);
  expect(of("a", "1")).toBe(of("other", "1"));
  expect(of("a", "1")).not.toBe(of("a", "2"));
  expect(of("a", "1")).not.toBe(of("a", "1", "search_path=other"));
  expect(JSON.stringify(of("a", "1")).length).toBeLessThan(100);
});

test("a lower limit evicts the least recently used statements", () => {
  const [statements, cache] = [new SharedStatements(), new StatementCache()];
  const select = (n: number) => statements.of(parse("s", `SELECT ${n}`), "");
  for (const n of [1, 2, 3]) expect(cache.reprepare(select(n), 3)).toEqual([]);
  cache.find(select(1));
  expect(cache.reprepare(select(4), 2)).toEqual([select(2), select(3)]);
});

test("an initial statement with a lasting copy is evicted before older statements", () => {
  const [statements, cache] = [new SharedStatements(), new StatementCache()];
  const select = (n: number) => statements.of(parse("s", `SELECT ${n}`), "");
  const lasting = statements.lastingOf(parse("s", "SELECT 2"), "", []);
  select(2).lasting = lasting;
  for (const each of [select(1), lasting, select(2)]) cache.reprepare(each, 3);
  expect(cache.reprepare(select(3), 3)).toEqual([select(2)]);
  expect(cache.reprepare(select(4), 3)).toEqual([select(1)]);
});
