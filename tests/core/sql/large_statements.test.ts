/** SQL beyond the parser's limits is classified by its outline, and its code is scanned in abridged form. */
import { describe, expect, test } from "bun:test";
import { redactPasswords } from "../../../core/log/redact.ts";
import { analyzeCode } from "../../../core/sql/analysis/code_analysis.ts";
import { analyzeStatementCode } from "../../../core/sql/analysis/statement_code.ts";
import { outlineOf, SqlOutline } from "../../../core/sql/syntax/outline.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import { queryMessage } from "../../../proxy/protocol/messages.ts";
import { StreamedSql } from "../../../proxy/session/forwarding/send/streamed_sql.ts";

const parser = await StatementParser.load();
const many = (count: number, part: (i: number) => string, separator = ",") =>
  Array.from({ length: count }, (_, i) => part(i)).join(separator);
const rows = many(20_000, (i) => `(-${i}, NULL, 'a; drop table t; set x = 1')`);
const insert = `/* app */ INSERT INTO "T"(a, b, c) VALUES ${rows}`;
const script = many(10_000, (i) => `INSERT INTO t VALUES (${i}, f(${i}))`, ";");

describe("the outline", () => {
  test.each([
    ["SELECT ';', \"a;b\", $x$;$$;$x$ /* ; /* ; */ ; */ -- ;\n;;", 1, true],
    ["SELECT E'\\';DROP TABLE t'", 1, true],
    ["SELECT E'a''\\';', E'a'\n'\\';'", 1, true],
    ["SELECT E'\\\\'; DROP TABLE t", 2, false],
    ["SELECT E'a', '\\'; DROP TABLE t", 2, false],
    ["SELECT a$x$; DROP TABLE t; SELECT b$x$", 3, false],
    ["BEGIN; (SELECT 1); WITH a AS (SELECT 1) INSERT INTO t TABLE a; COMMIT", 4, true],
    ["SELECT 1 INTO t", 1, false],
    ["SELECT \"set_config\"('a.b', '', false)", 1, false],
    ["UPDATE pg_settings SET setting = ''", 1, false],
    ["ROLLBACK TO a", 1, false],
    ["COMMIT PREPARED 'a'", 1, false],
  ])("of %j is the same wherever the text is cut", (sql, statementCount, hasOnlyQueries) => {
    expect(outlineOf(sql)).toMatchObject({ statementCount, hasOnlyQueries });
    const padded = `${" ".repeat(300)}${sql}\n${" ".repeat(300)}`;
    for (let cut = 0; cut < padded.length; cut++) {
      const outline = new SqlOutline()
        .add(padded.slice(0, cut), false)
        .add(padded.slice(cut), true);
      expect([outline.statementCount, outline.hasOnlyQueries]).toEqual([
        statementCount,
        hasOnlyQueries,
      ]);
    }
  });
});

describe("an unparsed statement", () => {
  test("is a plain write if it is a bulk INSERT", () => {
    expect(parser.analysis(`${insert},${rows},${rows}`)).toMatchObject({
      isAnalysed: false,
      destination: "primary",
      multiStatement: false,
      changedTables: ["T"],
      ddlScope: "nothing",
      stateLevel: "nothing",
      cache: { changes: { kind: "database", isDdl: false } },
    });
  });

  test.each([
    ["", { ddlScope: "nothing", stateLevel: "nothing" }],
    ["SELECT pg_advisory_lock(1)", { stateLevel: "state" }],
    ["SET app.tenant = 1", { nodeSettingScope: "session" }],
    ["DROP TABLE t", { ddlScope: "catalog" }],
  ])("has the effects of %j after a script", (last, effects) => {
    expect(parser.analysis(`${script};${last}`)).toMatchObject({ laterWrites: true, ...effects });
  });

  test.each([
    ["", "nothing"],
    ["; DROP TABLE t", "catalog"],
    [",('\\'')", "catalog"],
  ])("that is streamed and ends with %j has the DDL scope %s", (end, ddlScope) => {
    const message = queryMessage(insert + end);
    const streamed = new StreamedSql(parser.analyzePrefix(insert.slice(0, 16_000)));
    for (let at = 0; at < message.length; at += 50_001)
      streamed.scan(message.subarray(at, at + 50_001), at + 50_001 >= message.length);
    expect<string>(streamed.analysis.ddlScope).toBe(ddlScope);
  });

  test("includes a read of more functions than the catalog caches hold", () => {
    const sql = `SELECT 1 WHERE ${many(5500, (i) => `f${i}()`, " OR ")}`;
    expect(parser.analysis(sql)).toMatchObject({ isAnalysed: false, destination: "primary" });
  });
});

describe("the code of a long text", () => {
  test.each([
    ["a bulk INSERT", insert],
    ["a script", script],
    ["a DO block", `DO $$BEGIN ${script}; END$$`],
    ["a cursor", `DECLARE c CURSOR FOR SELECT FROM t WHERE a IN (${many(50_000, String)})`],
  ])("has no untracked state in %s", (_name, sql) => {
    expect(analyzeStatementCode(sql).untrackedState.size).toBe(0);
  });

  test.each([
    "SELECT setseed(0)",
    "LOAD 'auto_explain'",
    "SELECT set_config(name, '', false) FROM u",
  ])("keeps its calls, its tables and the state of %s", (last) => {
    const code = analyzeStatementCode(`${script};${last}`);
    expect(code.untrackedState.size).toBeGreaterThan(0);
    expect(code.untrackedState).toEqual(analyzeCode(last).untrackedState);
    expect([code.calls.has("f"), code.writtenTables.has("t")]).toEqual([true, true]);
  });

  test("is unknown if it cannot be abridged", () => {
    const code = analyzeStatementCode(many(10_000, (i) => `CREATE TABLE t${i} ()`, ";"));
    expect([code.dynamicSql, code.untrackedState.size > 0]).toEqual(["statement", true]);
  });
});

test("a long statement with a password is truncated for the log", () => {
  const redacted = redactPasswords(many(20_000, () => "ALTER ROLE a PASSWORD 'top secret'", ";"));
  expect(redacted).not.toMatch(/top|secret/);
  expect(redacted.length).toBeLessThan(300_000);
});

test("the savepoints of a long script are not unknown code", () => {
  const row = (_: unknown, n: number) =>
    `SAVEPOINT s${n}; INSERT INTO t VALUES (${n}); RELEASE s${n}`;
  expect(
    analyzeStatementCode(Array.from({ length: 6000 }, row).join(";")).untrackedState.size,
  ).toBe(0);
});
