import { expect, test } from "bun:test";
import { analyzeCode } from "../../../../core/sql/analysis/code_analysis.ts";
import { parser } from "../../../golden/fixture.ts";
import { codeCases } from "./code_bodies.ts";

test.each(codeCases)("session setting in %j: %s", (code, likelihood) => {
  expect(analyzeCode(code).sessionSetting).toBe(likelihood);
  expect(parser.analysis(`DO $$${code}$$`).setsInDoBlock).toBe(likelihood === "likely");
});

test.each([
  ["EXECUTE 'UPDATE ' || quote_ident(t) || ' SET n = 1'", { sessionSetting: "no" }],
  ["q := q || ' SET ' || c; EXECUTE q", { sessionSetting: "possible" }],
  ['plpy.execute("SET a.b = 1")', { sessionSetting: "likely" }],
  ["PERFORM 'a\\''; SET a.b = 1; PERFORM ''", { sessionSetting: "likely" }],
  ["SET LOCAL TIME ZONE 9", { parserSetting: "likely" }],
  ["SET LOCAL namespace.id = 1", { parserSetting: "no" }],
  ["PERFORM pg_advisory_lock(1)", { sessionObject: "likely" }],
  ["PERFORM pg_advisory_xact_lock(1)", { sessionObject: "no" }],
  ["SELECT 1 INTO TEMP t", { sessionObject: "possible", createsTemporary: true }],
  ["SELECT 1 INTO temp FROM t", { sessionObject: "no" }],
  ["CREATE TEMP TABLE t ()", { sessionObject: "possible", runsDdl: false, definesObject: false }],
  ["CREATE TABLE pg_temp.t ()", { sessionObject: "possible" }],
  ["CREATE FUNCTION f() RETURNS int AS 'SELECT 1'", { sessionObject: "possible" }],
  ["CREATE TABLE p PARTITION OF t DEFAULT", { sessionObject: "no", definesObject: true }],
  ["CREATE INDEX ON t (a); DROP TABLE u", { runsDdl: true, definesObject: false }],
  [
    "LOCK t; NOTIFY c; TRUNCATE a, s.b",
    { sessionObject: "no", writtenTables: new Set(["a", "b"]) },
  ],
  ["TRUNCATE t CASCADE", { computedAccesses: new Set(["truncate"]) }],
  ["GRANT EXECUTE ON FUNCTION f TO r", { dynamicSql: "none" }],
  ["SET SESSION AUTHORIZATION r", { setsRole: true }],
  ["PERFORM set_config(k, v, false)", { setsRole: true }],
  ["PERFORM set_config('app.' || k, v, false); SET LOCAL ROLE r", { setsRole: false }],
  ["RETURN '2020-01-01 12:00'", { hasDateLiteral: true }],
])("%s has %j", (code, effects) => {
  expect(analyzeCode(code)).toMatchObject(effects);
});

test.each([
  ["PERFORM set_config('App.' || k, v, is_local)", ["computed_setting_name app."]],
  ["EXECUTE format('SET app.%I = %L', k, v)", ["computed_setting_name app."]],
  ["PERFORM run('SET app.' || k || ' = 1')", ["computed_setting_name app."]],
  ["EXECUTE format('SELECT set_config(%L, %L, false)', k, v)", ["computed_setting_name "]],
  ["EXECUTE format('SELECT set_config(%L, %L, %L)', 'search_path', v, 'false')", []],
  ["PERFORM set_config(k, v, true), set_config(k, v, 't'), set_config(k, v, TRUE::bool)", []],
  ["EXECUTE format('SET LOCAL %I = %L', k, v); EXECUTE 'RESET ' || k; RESET ALL", []],
  ["UPDATE pg_settings SET setting = v WHERE name = k", []],
  ["EXECUTE head(t) || 'SET ' || c || ' = 1'; EXECUTE build('SET seed = 1', 'SET %I = 1')", []],
  ["SET seed = 0.5", ["setseed() seed"]],
  ["EXECUTE format('LOAD %L', library)", ["loaded_library"]],
  ["load := 1; load(x); PREPARE TRANSACTION 'a'", []],
  ["PERFORM dblink_connect(concat(a, b))", ["dblink_connect()"]],
  ["PERFORM dblink_connect(a); PERFORM dblink_disconnect()", []],
])("the untracked state of %s is %j", (code, expected) => {
  const found = [...analyzeCode(code).untrackedState.values()].map(({ reason, setting }) =>
    setting === undefined ? reason : `${reason} ${setting}`,
  );
  expect(found).toEqual(expected);
});

test("calls and tables are reported by their catalog names", () => {
  const { calls, readTables, writtenTables } = analyzeCode(
    `INSERT INTO s."Log" SELECT s.F(), 'g()' FROM a, b; UPDATE ONLY U SET n = 1; DELETE FROM d; MERGE INTO m USING c`,
  );
  expect([...calls]).toEqual(["f"]);
  expect([...writtenTables]).toEqual(["Log", "u", "d", "m"]);
  expect([...readTables]).toEqual(expect.arrayContaining(["a", "b", "c"]));
});

test("settings are reported by name, and computed names as undefined", () => {
  const { readSettings, changedSettings, sessionSettings } = analyzeCode(`
    SET LOCAL TIME ZONE 9; SET SESSION "App".tenant = 1; PERFORM set_config('app.' || k, v, true);
    PERFORM current_setting('App.User', true), current_user; SHOW work_mem`);
  expect([...readSettings]).toEqual(["app.user", "role", "work_mem"]);
  expect([...changedSettings]).toEqual(["timezone", "app.tenant", undefined]);
  expect([...sessionSettings]).toEqual(["app.tenant"]);
});

test.each([
  ...["'1.2.2020'", "'01.02.03'", "'2020.1.2 10:00'", "'1/2/03'", "'20200102'", "'today'"],
  ...["'8:00'", "'08:00:00+02:00'", "'08:00:00.5'", "'1.2.3'::date", "date '1.2.3'"],
])("%s is a date or time", (literal) =>
  expect(analyzeCode(`RETURN ${literal}`).hasDateLiteral).toBe(true),
);

test.each([
  ["'now()'", true],
  ["timestamptz 'Today 10:00 Europe/Berlin'", true],
  ["'[today,tomorrow)'", true],
  ["now()", false],
  ["'now'::text", false],
  ["'the job is now done'", false],
])("%s depends on the clock: %p", (literal, expected) =>
  expect(analyzeCode(`RETURN ${literal}`).hasRelativeTime).toBe(expected),
);

test.each([
  ...["0.0.0.0", "10.10.10.10", "192.168.0.0/16", "2001:4860:4860::8888", "08:00:2b:01:02:03"],
  ...["1.2.3", "15.4.0-rc1", "10.0.19041.1", "00000000-0000-0000-0000-000000000000"],
])("'%s' is not a date or time", (text) =>
  expect(analyzeCode(`RETURN '${text}'`).hasDateLiteral).toBe(false),
);

test.each([
  ["RETURN ?", true],
  ["RETURN coalesce(?, 'system')", true],
  ["IF ? IS NULL THEN", true],
  ["IF ? = '' THEN", true],
  ["IF NOT ? = 'on' THEN", true],
  ["RETURN ?::int", true],
  ["RETURN current_setting('a.b')", true],
  ["RETURN nullif(current_setting('a.b'), '')", true],
  ["SHOW a.b", true],
  ["RETURN nullif(?, '')", false],
  ["RETURN coalesce(pg_catalog.?, '')", false],
  ["IF ? = 'on' THEN", false],
  ["RETURN ? IS DISTINCT FROM 'on'", false],
  ["RETURN current_setting('a.b')::uuid", false],
  ["RETURN current_setting('work_mem')", false],
])("%s can tell an undefined setting from an empty one: %p", (source, expected) => {
  const { unguardedSettings } = analyzeCode(source.replace("?", "current_setting('a.b', true)"));
  expect([...unguardedSettings]).toEqual(expected ? ["a.b"] : []);
});
