/** Statements are keyed by their full SQL or its SHA-256, so a client cannot forge a collision. */
import { expect, test } from "bun:test";
import { StatementTable } from "../../../../proxy/session/statements/statement_table.ts";
import { parse } from "../../../cluster/harness/messages.ts";
import { collisions } from "../../../collisions.ts";

test.each(collisions)("queries with the same %s are distinct statements", (_, one, other) => {
  const statements = new StatementTable();
  const named = (sql: string) => statements.of(parse("s", sql), "").shared.name;
  expect(named(one)).not.toBe(named(other));
  expect(named(one)).toBe(named(one));
});

test("the same query with different settings or parameter types is a distinct statement", () => {
  const statements = new StatementTable();
  const typed = Buffer.from(parse("s", "SELECT $1"));
  const untyped = statements.of(typed, "").shared.name;
  expect(statements.of(typed, "search_path=other").shared.name).not.toBe(untyped);
  const withType = Buffer.concat([typed.subarray(0, -2), Buffer.from([0, 1, 0, 0, 0, 23])]);
  withType.writeInt32BE(withType.length - 1, 1);
  expect(statements.of(withType, "").shared.name).not.toBe(untyped);
});

test("long statements are distinguished by their SQL and settings, not their name", () => {
  const statements = new StatementTable();
  const of = (name: string, end: string, settings = "") =>
    statements.of(parse(name, `SELECT '${"x".repeat(50_000)}${end}'`), settings);
  expect(of("a", "1")).toBe(of("other", "1"));
  expect(of("a", "1")).not.toBe(of("a", "2"));
  expect(of("a", "1")).not.toBe(of("a", "1", "search_path=other"));
  expect(of("a", "1").parse).toBeUndefined();
});

test("an unnamed statement gets an entry once it repeats, the same as a named one", () => {
  const statements = new StatementTable();
  const use = () => statements.repeated(parse("", "SELECT 1"), "");
  expect([use(), use()]).toEqual([undefined, undefined]);
  expect(use()).toBe(statements.of(parse("s", "SELECT 1"), ""));
});

test("a statement in use survives any number of others", () => {
  const statements = new StatementTable();
  const of = (n: number) => statements.of(parse("s", `SELECT ${n} /* ${"x".repeat(2000)} */`), "");
  const [hot, cold] = [of(0), of(1)];
  for (let n = 2; n < 5000; n++) expect(of(n % 100 === 0 ? 0 : n) === hot).toBe(n % 100 === 0);
  expect(of(1)).not.toBe(cold);
});
