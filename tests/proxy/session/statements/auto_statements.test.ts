import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { AutoStatements } from "../../../../proxy/session/statements/auto_statements.ts";
import { mayDependOnParseTime } from "../../../../proxy/session/statements/statement_usage.ts";
import { parse } from "../../../cluster/harness/messages.ts";
import { Fixture } from "../../../golden/fixture.ts";

const analysis = new Fixture({ nodes: 1 }).session.router.analysis("SELECT 1");

function use(statements: AutoStatements, sql: string, times: number) {
  const unnamed = { sql, analysis, message: parse("", sql) };
  return Array.from({ length: times }, () => statements.use(unnamed, "", nodeId(0))).at(-1);
}

test("distinct statements are not retained, and do not displace a repeated one", () => {
  const statements = new AutoStatements();
  const hot = use(statements, "SELECT 'hot'", 4);
  use(statements, "SELECT 'cold'", 2);
  for (let i = 0; i < 20_000; i++) use(statements, `SELECT ${i}`, 1);
  expect(hot).toBeDefined();
  expect(use(statements, "SELECT 'hot'", 1)).toBe(hot);
  expect(use(statements, "SELECT 'cold'", 2)).toBeUndefined();
});

test("the size of the repeated statements is bounded", () => {
  const statements = new AutoStatements();
  use(statements, "SELECT 'first'", 4);
  for (let i = 0; i < 1000; i++) use(statements, `SELECT ${i}`.padEnd(3000), 4);
  expect(use(statements, "SELECT 'first'", 1)).toBeUndefined();
});

test("a validation lasts for a second or until DDL, and copies expire after a minute", () => {
  const statement = use(new AutoStatements(), "SELECT 1", 4);
  const versionAt = (now: number) => {
    statement?.validate({ response: Uint8Array.of(1), generation: 0 }, now);
    return statement?.version;
  };
  const first = versionAt(0);
  expect(statement?.needsValidation(0, 999)).toBe(false);
  expect(statement?.needsValidation(1, 999)).toBe(true);
  expect(statement?.needsValidation(0, 1000)).toBe(true);
  expect(versionAt(1000)).toBe(first);
  expect(versionAt(60_000)).not.toBe(first);
});

test.each([
  ["SELECT timestamp ' NOW '", true],
  ["SELECT $x$today$x$::date", true],
  ["SELECT '[yesterday,)'::daterange", true],
  ["SELECT E'\\x6eow'::date", true],
  ["SELECT 'no'\n'w'::date", true],
  ["SELECT now(), 'unknown'", false],
  ["SELECT today FROM t WHERE a = $1", false],
])("%j may depend on the time of its Parse: %p", (sql, expected) => {
  expect(mayDependOnParseTime(sql)).toBe(expected);
});
