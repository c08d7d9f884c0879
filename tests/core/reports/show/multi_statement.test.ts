import { describe, expect, test } from "bun:test";
import { PgpoolError } from "../../../../core/base/errors.ts";
import {
  rewriteForServers,
  splitAdminQuery,
} from "../../../../core/reports/show/multi_statement.ts";
import { parser } from "../../../golden/fixture.ts";

const readerOf = (standardStrings: boolean) => ({
  standardStrings,
  analysis: (sql: string) => parser.analysis(sql, standardStrings),
});
const partsOf = (sql: string, reader = readerOf(true)) =>
  splitAdminQuery(sql, reader.analysis(sql), reader)?.map(
    (part) => `${part.isInternal ? "pgpool" : "servers"}: ${part.sql}`,
  );

describe("partsWithOwn", () => {
  test.each([
    ["SHOW pool_nodes", undefined],
    ["SHOW pool_nodes;", undefined],
    ["SELECT 1; SELECT 'SHOW pool_nodes; PGPOOL SHOW port'", undefined],
    [
      "SELECT 1 /* ; */ ; show POOL_NODES ;",
      ["servers: SELECT 1 /* ; */", "pgpool: show POOL_NODES"],
    ],
    ["PGPOOL SHOW port; SELECT ';'", ["pgpool: PGPOOL SHOW port", "servers: SELECT ';'"]],
    [
      "DO $$ BEGIN; PERFORM 1; END $$; PGPOOL RESET ALL",
      ["servers: DO $$ BEGIN; PERFORM 1; END $$", "pgpool: PGPOOL RESET ALL"],
    ],
    ["PGPOOL EXPLAIN ROUTE SELECT 1; SHOW pool_nodes", undefined],
    ["SELECT pool_id FROM pgpool_log; SELECT 1", undefined],
  ])("%s", (sql, parts) => expect(partsOf(sql)).toEqual(parts as string[] | undefined));

  test.each([
    ["CREATE PROCEDURE p() BEGIN ATOMIC SELECT t.end FROM t; SELECT 2; END", true],
    ["CREATE RULE r AS ON INSERT TO t DO (NOTIFY a; NOTIFY b)", true],
    ["SELECT 'a\\'; SHOW pool_nodes; \\''", false],
  ])("%s is not split", (sql, standardStrings) => {
    const parts = partsOf(`${sql}; SHOW pool_nodes`, readerOf(standardStrings));
    expect(parts).toEqual([`servers: ${sql}`, "pgpool: SHOW pool_nodes"]);
  });
});

test("servers get equivalent replacement statements", () => {
  const sql = "SELECT 1; SHOW pool_nodes; SHOW pool_cache; PGPOOL SHOW nosuch";
  const parts = splitAdminQuery(sql, parser.analysis(sql), readerOf(true)) ?? [];
  const text = rewriteForServers(parts, [
    undefined,
    { kind: "table", table: { columns: ["a", 'b"'], rows: [["it's", "C:\\"]] } },
    { kind: "table", table: { columns: ["a"], rows: [] } },
    { kind: "error", error: new PgpoolError("no such thing", { detail: "look" }) },
  ]);
  expect(text.split(";\n")).toEqual([
    "SELECT 1",
    `SELECT * FROM (VALUES ('it''s', E'C:\\\\')) AS pgpool ("a", "b""")`,
    `SELECT * FROM (VALUES ('')) AS pgpool ("a") WHERE false`,
    "DO 'BEGIN RAISE EXCEPTION USING MESSAGE = ''no such thing'', ERRCODE = ''XX000'', DETAIL = ''look''; END'",
  ]);
  expect(parser.analysis(text).statement.kind).toBe("select");
});
