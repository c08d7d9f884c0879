/** Statement analysis. Routing is tested in tests/proxy/routing. */

import { beforeAll, describe, expect, test } from "bun:test";
import type {
  DdlScope,
  NodeSettingScope,
  SessionStateLevel,
  StatementAnalysis,
} from "../../../../core/sql/analysis/analyze.ts";
import { noChanges } from "../../../../core/sql/analysis/cache_analysis.ts";
import { isPoolShow, type Statement } from "../../../../core/sql/syntax/statement.ts";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

const begin = {
  kind: "begin",
  isStart: false,
  readWrite: false,
  readOnly: false,
  isolation: undefined,
} as const;

describe("the statement", () => {
  const cases: [sql: string, statement: Statement][] = [
    ["", { kind: "empty" }],
    ["-- nothing", { kind: "empty" }],
    ["foo", { kind: "unparsable" }],
    ["TABLE t", { kind: "select" }],
    ["MERGE INTO a USING b ON true WHEN MATCHED THEN DELETE", { kind: "write", verb: "merge" }],
    ["BEGIN", { kind: "transaction", control: begin }],
    [
      "START TRANSACTION READ ONLY, ISOLATION LEVEL REPEATABLE READ",
      {
        kind: "transaction",
        control: { ...begin, isStart: true, readOnly: true, isolation: "repeatable read" },
      },
    ],
    ["END AND CHAIN", { kind: "transaction", control: { kind: "commit", chain: true } }],
    ["ABORT", { kind: "transaction", control: { kind: "rollback", chain: false } }],
    ["ROLLBACK TO a", { kind: "transaction", control: { kind: "rollback_to", name: "a" } }],
    [
      "ROLLBACK PREPARED 'x'",
      { kind: "transaction", control: { kind: "two_phase", step: "rollback_prepared", gid: "x" } },
    ],
    [
      "SET LOCAL Work_Mem TO 1",
      {
        kind: "set",
        name: "work_mem",
        form: "value",
        local: true,
        effect: "none",
        isolation: undefined,
      },
    ],
    [
      "RESET ALL",
      {
        kind: "set",
        name: "",
        form: "reset_all",
        local: false,
        effect: "none",
        isolation: undefined,
      },
    ],
    [
      "SET transaction_read_only TO FALSE",
      {
        kind: "set",
        name: "transaction_read_only",
        form: "value",
        local: false,
        effect: "read_write",
        isolation: undefined,
      },
    ],
    ["EXECUTE p(1)", { kind: "execute", name: "p" }],
    ["DEALLOCATE ALL", { kind: "deallocate", name: undefined }],
    ["DEALLOCATE PREPARE p", { kind: "deallocate", name: "p" }],
    ["DISCARD TEMPORARY", { kind: "discard", target: "temp" }],
    ["SHOW TIME ZONE", { kind: "show", name: "timezone" }],
    ["EXPLAIN (VERBOSE, ANALYZE) SELECT 1", { kind: "explain", analyze: true, ofSelect: true }],
    ["EXPLAIN DELETE FROM t", { kind: "explain", analyze: false, ofSelect: false }],
    ["CREATE TEMP TABLE tmp(a int)", { kind: "create_temp_table", name: "tmp" }],
    ["DROP TABLE s.a, b", { kind: "drop_table", names: ["a", "b"] }],
    ["UNLISTEN *", { kind: "listen", listens: false }],
    ["CREATE TABLE t(a int)", { kind: "other", tag: "CreateStmt" }],
    ["DROP VIEW v", { kind: "other", tag: "DropStmt" }],
  ];
  test.each(cases)("of %j", (sql, statement) => {
    expect(parser.analysis(sql).statement).toEqual(statement);
  });

  const copies: [sql: string, from: boolean, through: boolean, to: boolean, reads: boolean][] = [
    ["COPY t FROM STDIN", true, true, false, false],
    ["COPY t FROM '/f'", true, false, false, false],
    ["COPY t TO STDOUT", false, true, true, true],
    ["COPY t TO PROGRAM 'x'", false, false, false, false],
    ["COPY (SELECT 1) TO STDOUT", false, true, true, true],
    ["COPY (DELETE FROM t RETURNING 1) TO STDOUT", false, true, true, false],
  ];
  test.each(copies)("%s", (sql, fromClient, throughClient, toClient, reads) => {
    const statement = { kind: "copy", fromClient, throughClient, toClient, reads };
    expect(parser.analysis(sql).statement).toEqual(statement as Statement);
  });

  test.each([
    ["SHOW pool_nodes", true],
    ["show POOL_nodes", true],
    ['SHOW "POOL_nodes"', false],
    ["SHOW port", false],
  ])("%s is answered by pgpool: %p", (sql, answered) => {
    expect(isPoolShow(parser.analysis(sql).statement)).toBe(answered);
  });
});

describe("names referenced by a statement", () => {
  const namesOf = (names: StatementAnalysis["readTables"]) =>
    names.map(({ schema, name }) => (schema === undefined ? name : `${schema}.${name}`)).sort();

  const tables: [sql: string, read: string[], written: string[]][] = [
    ["SELECT 1 FROM a JOIN s.b ON true, (SELECT 1 FROM c) x", ["a", "c", "s.b"], []],
    ["SELECT 1 FROM a UNION SELECT (SELECT 2 FROM b) FROM db.s.c", ["a", "b", "s.c"], []],
    ["WITH w AS (SELECT 1 FROM a) SELECT 1 FROM w TABLESAMPLE system(1)", ["a", "w"], []],
    ["SELECT 1 FROM a FOR UPDATE", ["a"], ["a"]],
    ["UPDATE a SET x = 1 FROM b WHERE EXISTS (SELECT 1 FROM c)", [], ["a", "b", "c"]],
    ["INSERT INTO a SELECT 1 FROM b", [], ["a", "b"]],
    ["TRUNCATE a", [], []],
    ["COPY a TO STDOUT", ["a"], []],
    ["COPY (SELECT * FROM a) TO STDOUT", ["a"], []],
    ["PREPARE p AS SELECT * FROM a", ["a"], []],
    ["COPY a FROM STDIN", [], []],
  ];
  test.each(tables)("tables of %s", (sql, read, written) => {
    const analysis = parser.analysis(sql);
    expect([namesOf(analysis.readTables), namesOf(analysis.writtenTables)]).toEqual([
      read,
      written,
    ]);
  });

  const functions: [sql: string, called: string[]][] = [
    ["SELECT f(g(1)) OVER (PARTITION BY h()) FROM s.i(), LATERAL j()", ["f", "g", "h", "j", "s.i"]],
    ["SELECT extract(year FROM now()), x::text, coalesce(a, b)", ["now", "pg_catalog.extract"]],
    ["SELECT 1 FROM xmltable('/a' PASSING d COLUMNS b int DEFAULT f())", ["f"]],
    ["PREPARE p AS SELECT f()", ["f"]],
    ["EXPLAIN ANALYZE SELECT f()", ["f"]],
    ["EXPLAIN SELECT f()", []],
    ["INSERT INTO t VALUES (f())", []],
    ["COPY (SELECT f()) TO STDOUT", ["f"]],
  ];
  test.each(functions)("functions of %s", (sql, called) => {
    expect(namesOf(parser.analysis(sql).calledFunctions)).toEqual(called);
  });
});

describe("multiple statements", () => {
  test.each(["INSERT INTO t VALUES (1)", "SET a.b TO 1", "BEGIN", "SELEC", "SELECT 1; COMMIT"])(
    "semicolons before %s change nothing",
    (sql) => {
      expect(parser.analysis(`;; ${sql}`)).toEqual(parser.analysis(sql));
    },
  );

  test.each([
    ["SET a.b TO 1; SET LOCAL c.d TO 2; RESET e.f", true],
    ["SET a.b TO 1", false],
    ["SET a.b TO 1; SELECT 1", false],
    ["SET a.b TO 1; SET transaction_read_only TO off", false],
    ["SET a.b TO 1; BEGIN", false],
    ["ROLLBACK; RESET ALL", true],
    ["ROLLBACK AND CHAIN; RESET ALL", false],
    ["COMMIT; RESET ALL", false],
    ["RESET ALL; ROLLBACK", false],
    ["SET a.b TO 1; SHOW transaction_isolation", true],
    ["ROLLBACK; SHOW transaction_isolation", false],
    ["SELECT set_config('a.b', '1', false); SHOW transaction_isolation", false],
  ])("%s only changes settings: %s", (sql, only) => {
    expect(parser.analysis(sql).onlySettings).toBe(only);
  });

  test.each([
    ["DEALLOCATE a", [], [], []],
    ["EXECUTE a; SELECT 1", [], [], []],
    ["DEALLOCATE a; SELECT 1/0", ["a"], [1], []],
    ["SELECT 1; DEALLOCATE a", ["a"], [1], []],
    ["SELECT 1; DEALLOCATE ALL; DEALLOCATE a; SELECT 2", ["", "a"], [2, 3], []],
    ["EXECUTE b; DEALLOCATE a; EXPLAIN EXECUTE a; EXECUTE c", ["a"], [2], ["b", "c"]],
    ["EXECUTE a; PREPARE a AS SELECT 1; PREPARE b AS SELECT 1; EXECUTE b", [], [], ["a"]],
    ["DEALLOCATE a; DO $$execute a b$$", ["a"], [1], ["execute", "b", "execute a b"]],
    ["DO $$a$$; DEALLOCATE a", ["a"], [1], []],
    ["EXPLAIN EXECUTE a; DEALLOCATE ALL; PREPARE b AS SELECT 1; EXECUTE b", [""], [2], ["a"]],
  ])(
    "statements deallocated and executed by a multi-statement query: %s",
    (sql, deallocates, after, first) => {
      expect(parser.analysis(sql)).toMatchObject({
        deallocates,
        deallocatesAfter: after,
        executesFirst: first,
      });
    },
  );

  test("each PREPARE is found, with its text", () => {
    const sql = "/* é */ PREPARE a AS SELECT 'é'; SELECT 1; PREPARE b AS SELECT 2";
    expect(parser.analysis(sql).prepares).toEqual([
      {
        name: "a",
        sql: "PREPARE a AS SELECT 'é'",
        changedTables: [],
        fills: [],
        inserts: [],
        changes: noChanges,
        after: 1,
      },
      {
        name: "b",
        sql: "PREPARE b AS SELECT 2",
        changedTables: [],
        fills: [],
        inserts: [],
        changes: noChanges,
        after: 3,
      },
    ]);
  });

  test.each([
    ["BEGIN; SELECT 1; SHOW port; COMMIT", false],
    ["BEGIN; SELECT f()", true],
    ["BEGIN; DELETE FROM t", true],
    ["SELECT 1; SELECT 1 FOR UPDATE", true],
  ])("%s writes later: %p", (sql, writes) => {
    expect(parser.analysis(sql).laterWrites).toBe(writes);
  });
});

describe("invalidation on success", () => {
  const cases: [sql: string, redefines: DdlScope][] = [
    ["SELECT 1", "nothing"],
    ["INSERT INTO t VALUES (1)", "nothing"],
    ["SET search_path TO x", "nothing"],
    ["ALTER ROLE u PASSWORD 'x'", "nothing"],
    ["CREATE TEMP TABLE t(a int)", "temporary"],
    ["CREATE TEMP TABLE t AS SELECT 1", "temporary"],
    ["CREATE TEMP VIEW v AS SELECT 1", "temporary"],
    ["DISCARD TEMP", "temporary"],
    ["CALL p()", "temporary"],
    ["EXPLAIN ANALYZE CREATE TEMP TABLE t AS SELECT 1", "temporary"],
    ["EXPLAIN CREATE TEMP TABLE t AS SELECT 1", "nothing"],
    ["EXPLAIN (ANALYZE, COSTS off) CREATE TABLE t AS SELECT 1", "catalog"],
    ["SELECT 1 INTO t", "catalog"],
    ["CREATE UNLOGGED TABLE t(a int)", "catalog"],
    ["CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT 1'", "catalog"],
    ["ALTER FUNCTION f() VOLATILE", "catalog"],
    ["CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS 'SELECT 1'", "temporary"],
    ["DROP FUNCTION IF EXISTS pg_temp.f()", "temporary"],
    ["DROP FUNCTION pg_temp.f(), f()", "catalog"],
    ["DROP FUNCTION pg_temp.f() CASCADE", "catalog"],
    ["ALTER TABLE t SET UNLOGGED", "catalog"],
    ["ALTER TABLE t RENAME TO u", "catalog"],
    ["ALTER TABLE t SET SCHEMA s", "catalog"],
    ["DROP SCHEMA s CASCADE", "catalog"],
    ["CREATE EXTENSION x", "catalog"],
    ["DO 'begin end'", "temporary"],
    ["DO 'begin create temp table t (); end'", "temporary"],
    ["DO 'begin create table t (); end'", "catalog"],
    ["DO 'begin execute current_user; end'", "catalog"],
    ["DO 'pass' LANGUAGE plpython3u", "catalog"],
    ["REFRESH MATERIALIZED VIEW v", "nothing"],
    ["SELECT 1 INTO TEMP t", "temporary"],
    ["CREATE TEMP SEQUENCE s", "temporary"],
    ["DROP TABLE pg_temp.t", "temporary"],
    ["CREATE TEMP TABLE t (); DELETE FROM u; DROP TABLE t", "temporary"],
    ["CREATE TEMP TABLE t (); DROP TABLE t, u", "catalog"],
    ["SELECT 1; DROP TABLE t", "catalog"],
    ["nonsense", "catalog"],
    ["ALTER DATABASE d SET work_mem = '1MB'", "nothing"],
    ["CREATE DATABASE d", "databases"],
    ["DROP DATABASE IF EXISTS d WITH (FORCE)", "databases"],
    ["ALTER DATABASE d RENAME TO e", "databases"],
    ["DROP TABLE t; DROP DATABASE d", "databases"],
  ];
  test.each(cases)("%s: %s", (sql, redefines) => {
    expect(parser.analysis(sql).ddlScope).toBe(redefines);
  });
});

describe("pg_terminate_backend", () => {
  test.each([
    ["SELECT pg_terminate_backend(4711)", 4711],
    ["SELECT pg_catalog.pg_terminate_backend(4711, 1000)", 4711],
    ["SELECT pg_terminate_backend(pid) FROM pg_stat_activity", undefined],
    ["SELECT pg_cancel_backend(4711)", 4711],
    ["WITH w AS (INSERT INTO t VALUES (1)) SELECT pg_terminate_backend(4711)", undefined],
    ["SELECT pg_cancel_backend(4711) INTO t", undefined],
    ["SELECT pg_cancel_backend(4711), nextval('s')", undefined],
    ["SELECT pg_cancel_backend(4711) FROM t FOR UPDATE", undefined],
  ])("%s names %p", (sql, pid) => {
    expect(parser.analysis(sql).signalledPid).toBe(pid as number);
  });

  test.each([
    [
      "select pg_cancel_backend(4711)",
      { name: "pg_cancel_backend", column: "pg_cancel_backend", pid: 4711 },
    ],
    [
      "SELECT pg_catalog.pg_terminate_backend($1::integer) AS ok;",
      { name: "pg_terminate_backend", column: "ok", pid: "$1" },
    ],
    ["SELECT pg_cancel_backend('4711') ok", { name: "pg_cancel_backend", column: "ok", pid: 4711 }],
    ["SELECT pg_cancel_backend($2)", undefined],
    ["SELECT pg_cancel_backend(4711) WHERE false", undefined],
    ["SELECT pg_cancel_backend(4711), 1", undefined],
    ["SELECT pg_cancel_backend(4711); SELECT 1", undefined],
    ["SELECT app.pg_cancel_backend(4711)", undefined],
    [
      "SELECT pg_terminate_backend(4711, 1000) ok",
      { name: "pg_terminate_backend", column: "ok", pid: 4711 },
    ],
    [
      "SELECT pg_cancel_backend(a.pid) ok FROM pg_stat_activity a WHERE a.pid = $1",
      { name: "pg_cancel_backend", column: "ok", pid: "$1" },
    ],
    ["SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid <> 4711", undefined],
    ["SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid = 4711 AND false", undefined],
    ["SELECT pg_cancel_backend(pid) FROM jobs WHERE pid = 4711", undefined],
  ])("%s is the single call %j", (sql, call) => {
    expect(parser.analysis(sql).signalCall).toEqual(call as never);
  });
});

test.each([
  ["DO 'BEGIN UPDATE t SET committed_at = last_commit; END'", "transactional"],
  ["DO E'BEGIN\\nCOMMIT; END'", "refused"],
  ["DO 'BEGIN CALL p(); END'", "refused"],
  ["CALL p()", "refused"],
  ["CALL p(); DO 'BEGIN COMMIT; END'", "transactional"],
  ["CALL p(); COMMIT", "refused"],
  ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; CALL p()", "transactional"],
  ["RESET ALL; DISCARD TEMP", "refused"],
  ["DO LANGUAGE plperl 'spi_rollback();'", "refused"],
  ["DO LANGUAGE plpython3u 'plpy.commit()'", "refused"],
] as const)("a transaction block around %s: %s", (sql, inBlock) => {
  expect(parser.analysis(sql).blockBehavior).toBe(inBlock);
});

test("a DO block runs whatever its code may call", () => {
  const code = `BEGIN PERFORM s.f(1); IF now() > "G h" (2) THEN SELECT F(3); END IF; END`;
  const runs = (sql: string) => parser.analysis(sql).userFunctions.map(({ key }) => key);
  expect(runs(`DO $$${code}$$`)).toEqual(["f", "G h"]);
  expect(runs(`DO LANGUAGE plpgsql '${code}'; SELECT i()`)).toEqual(["f", "G h", "i"]);
});

describe("session effects of a statement", () => {
  test.each([
    "COPY (SELECT set_config('a.b', 'c', false)) TO STDOUT",
    "EXPLAIN ANALYZE SELECT pg_advisory_lock(1)",
    "CREATE TABLE u AS SELECT set_config('a.b', 'c', false)",
    "UPDATE pg_settings SET setting = 'c' WHERE name = 'a.b'",
  ])("%s", (sql) => {
    expect(parser.analysis(sql).stateLevel).toBe("state");
  });
});

describe("settings changed only on the executing server", () => {
  test.each([
    ["SELECT set_config('a.b', 'c', false)", "session"],
    ["SELECT set_config('a.b', $1, $2)", "session"],
    ["SELECT pg_catalog.set_config('a.b', 'c', 't')", "session"],
    ["SELECT set_config('a.b', 'c', true)", "transaction"],
    ["SELECT set_config('a.b', 'c', true), set_config('a.c', 'c', false)", "session"],
    ["INSERT INTO t SELECT set_config('a.b', 'c', false)", "session"],
    ["SET a.b = 'c'", "nothing"],
    ["SET a.b = 'c'; SET ROLE r", "nothing"],
    ["SET a.b = 'c'; SELECT 1", "session"],
    ["BEGIN; SET LOCAL a.b = 'c'", "transaction"],
    ["BEGIN; SET TRANSACTION READ ONLY", "transaction"],
    ["DO $$BEGIN RESET ROLE; END$$", "session"],
    ["DO $$BEGIN UPDATE t -- why\nSET a = 1; END$$", "nothing"],
    ["DO $$BEGIN PERFORM '--'; -- why\nSET a = 1; END$$", "session"],
    ['DO $$BEGIN SET "a.b" = 1; END$$', "session"],
    ["DO $$BEGIN q := format('SET %s = 7', name); EXECUTE q; END$$", "session"],
    ["DO $$BEGIN EXECUTE ('SET ' || name || ' = 7'); END$$", "session"],
    ["DO $$BEGIN EXECUTE pg_catalog.format($f$SET %s = 7$f$, name); END$$", "session"],
    ["DO $$BEGIN EXECUTE 'UPDATE ' || rel || ' SET ' || name || ' = 1'; END$$", "nothing"],
    ["DO $$BEGIN\n-- the tenant\nSET a.b = 'c'; END$$", "session"],
    ["DO $$BEGIN EXECUTE format('SET %I = 1', 'a.b'); END$$", "session"],
    ["/* a newer server accepts this */ SET a.b = 'c'; SELECT FROM t system_user", "session"],
    ["SELECT 1; SELECT set_config('a.b', 'c', true)", "transaction"],
    ["SELECT current_setting('a.b')", "nothing"],
    ["UPDATE pg_settings SET setting = 'c' WHERE name = 'a.b'", "session"],
    ["SELECT 1; UPDATE pg_settings SET setting = 'c'", "session"],
    ["UPDATE t SET setting = 'c'", "nothing"],
  ])("%s: for the %s", (sql, sets) => {
    expect(parser.analysis(sql).nodeSettingScope).toBe(sets as NodeSettingScope);
  });

  test.each([
    ["'a.b', '(', true", false],
    ["'a.b', lower(';)'), true", false],
    ["'a.b', c /* it's local */, true", false],
    ["'a.b', $c$)$c$, true::bool", false],
    ["'a.b', 'c, true)', false", true],
    ["'a.b', 'c', false OR true", true],
    ["'a.b', '(', false), f(')', true", true],
    ["'a.b', E'\\'', false); PERFORM f(E'\\'', true", true],
    ["'a.b', c /* ' */, false); PERFORM f(c /* ' */, true", true],
    ["'a.b', $c$'$c$, false); PERFORM f($c$'$c$, true", true],
  ])("a DO block with set_config(%s) changes a session setting: %p", (list, sets) => {
    expect(parser.analysis(`DO $$BEGIN PERFORM set_config(${list}); END$$`).setsInDoBlock).toBe(
      sets,
    );
  });

  test.each([
    ["'SELECT set_config(''a.b'', ''a--b'', true)'", false],
    ["'SELECT set_config(''a.b'', ''' || v || ''', true)'", false],
    ["'SELECT set_config(''a.b'', ' || quote_literal(v) || ', true)'", false],
    ["'SELECT set_config(''a.b'', ''' || v || ''', false)'; PERFORM f('', true)", true],
    ["'SELECT set_config(''a.b'', ''('', false)'; PERFORM f('a', true)", true],
    ["format('SELECT set_config(''a.b'', ''['', false), %L', true)", true],
  ])("a DO block with EXECUTE %s changes a session setting: %p", (code, sets) => {
    expect(parser.analysis(`DO $$BEGIN EXECUTE ${code}; END$$`).setsInDoBlock).toBe(sets);
  });
});

describe("session state left on the server", () => {
  const cases: [sql: string, leaves: SessionStateLevel][] = [
    ["SELECT 1", "nothing"],
    ["INSERT INTO t VALUES (1)", "nothing"],
    ["CREATE TABLE t (a int)", "nothing"],
    ["SET LOCAL work_mem = 1", "nothing"],
    ["CALL p()", "nothing"],
    ["DISCARD ALL", "nothing"],
    ["DECLARE c CURSOR FOR SELECT 1", "nothing"],
    ["SELECT pg_advisory_xact_lock(1)", "nothing"],
    ["SET work_mem = 1", "settings"],
    ["RESET ALL", "settings"],
    ["SET ROLE a; SET work_mem = 1", "settings"],
    ["SELECT 1; SET work_mem = 1", "state"],
    ["SELECT set_config('a.b', 'c', false)", "state"],
    ["SELECT pg_catalog.pg_try_advisory_lock_shared(1, 2)", "state"],
    ["PREPARE p AS SELECT pg_advisory_lock($1)", "state"],
    ["PREPARE p AS SELECT 1", "nothing"],
    ["INSERT INTO t SELECT pg_advisory_lock(a) FROM t", "state"],
    ["UPDATE t SET a = 1 WHERE pg_try_advisory_lock(a)", "state"],
    ["DELETE FROM t WHERE pg_try_advisory_lock(a)", "state"],
    ["CREATE TEMP TABLE t (a int)", "state"],
    ["EXPLAIN ANALYZE CREATE TEMP TABLE t AS SELECT 1", "state"],
    ["CREATE TEMPORARY TABLE t AS SELECT 1", "state"],
    ["CREATE TEMP VIEW v AS SELECT 1", "state"],
    ["CREATE TEMP SEQUENCE s", "state"],
    ["SELECT 1 INTO TEMP t", "state"],
    ["BEGIN; CREATE TEMP TABLE t (a int); COMMIT", "state"],
    ["DECLARE c CURSOR WITH HOLD FOR SELECT 1", "state"],
    ["DECLARE c CURSOR FOR SELECT pg_try_advisory_lock(a) FROM t", "state"],
    ["DECLARE c CURSOR FOR SELECT set_config('a.b', 'c', false)", "state"],
    ["SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "nothing"],
    ["BEGIN; SET TRANSACTION SNAPSHOT '1'", "nothing"],
    ["SET transaction_read_only = on", "nothing"],
    ["SET transaction_timeout = 5", "settings"],
    ["LISTEN a", "state"],
    ["LOAD 'a'", "state"],
  ];
  test.each(cases)("%j leaves %s", (sql, leaves) => {
    expect(parser.analysis(sql).stateLevel).toBe(leaves);
  });
});
