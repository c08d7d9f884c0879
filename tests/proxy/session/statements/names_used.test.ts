import { describe, expect, spyOn, test } from "bun:test";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { namesUsed } from "../../../../proxy/session/statements/names_used.ts";
import { Fixture, parser } from "../../../golden/fixture.ts";

describe("namesUsed", () => {
  const usesOf = (sql: string) => namesUsed({ analysis: parser.analysis(sql), sql }, []);
  const named = (sql: string) => [...usesOf(sql).keys()];

  test.each([
    ["DEALLOCATE s", "name"],
    ["SELECT 1; PREPARE s AS SELECT 1; EXECUTE s", "name"],
    ["DEALLOCATE s; SELECT f()", "name"],
    ["DEALLOCATE ALL; SELECT f(s)", "name"],
    ["DEALLOCATE t; DEALLOCATE s; SELECT f()", "name"],
    ["BEGIN; PREPARE s AS SELECT f(); EXECUTE s", "name"],
    ["SELECT f(); DEALLOCATE s", "statement"],
    ["PREPARE t AS SELECT f(); EXECUTE t; DEALLOCATE s", "statement"],
    ["SELECT 1; EXECUTE s; DEALLOCATE s; SELECT f()", "statement"],
    ["EXECUTE s; DEALLOCATE s", "statement"],
    ["PREPARE t AS SELECT 1; EXECUTE s", "statement"],
  ] as const)("%s needs the %s", (sql, use) => {
    expect(usesOf(sql).get("s")).toBe(use);
  });

  test.each([
    ["EXECUTE q1", ["q1"]],
    ['EXECUTE "a b"(1)', ["a b"]],
    ["PREPARE q1 AS SELECT 1", ["q1"]],
    ["DEALLOCATE q1", ["q1"]],
    ["DEALLOCATE ALL", []],
    ["EXPLAIN EXECUTE q1", ["q1"]],
    ["SELECT q1 FROM t", []],
  ])("%s names %j", (sql, names) => expect(named(sql)).toEqual(names));

  test.each([
    ["SELECT 1; EXECUTE q1", "q1"],
    ["SELECT 1; EXECUTE Q1", "q1"],
    ['SELECT 1; EXECUTE "Get-it"', "Get-it"],
    ['SELECT 1; EXECUTE "say ""hi"""', 'say "hi"'],
    ["DO $$ BEGIN EXECUTE E'execute\\nq1'; END $$", "q1"],
    ["DO $$ BEGIN EXECUTE format('execute %I', 'a b'); END $$", "a b"],
  ])("%s may use %s", (sql, name) => expect(named(sql)).toContain(name));
});

test("PREPARE and EXECUTE look at no other statement that the session has prepared", () => {
  const fixture = new Fixture({ nodes: 2 });
  const query = (sql: string) => {
    fixture.send(encodeFrontend({ kind: "Query", sql }));
    fixture.settle();
  };
  for (let i = 0; i < 10; i++) query(`PREPARE q${i} AS SELECT ${i}`);
  const { statements } = fixture.router;
  expect(statements.names.length).toBe(10);
  const walk = spyOn(statements, "values");
  for (const sql of ["PREPARE one AS SELECT 1", "EXECUTE one", "BEGIN; EXECUTE one; COMMIT"]) {
    query(sql);
  }
  expect(walk).not.toHaveBeenCalled();
  expect(statements.names.length).toBe(11);
});
