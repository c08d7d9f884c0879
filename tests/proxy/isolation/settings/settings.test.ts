/** Tracking of client settings, from startup parameters and statements to the server connection. */
import { expect, test } from "bun:test";
import {
  customSettingsIn,
  mayChangeState,
  mayUnpin,
  namesInCode,
  parseSessionState,
  untrackedStateOf,
} from "../../../../proxy/isolation/inspection/session_state.ts";
import { changeStatements } from "../../../../proxy/isolation/settings/change_statements.ts";
import { restorationAfter } from "../../../../proxy/isolation/settings/restored_settings.ts";
import { sharedStartup } from "../../../../proxy/pool/shared/login/startup_settings.ts";
import { literal } from "../../../../proxy/server/internal_sql.ts";
import { internParameters } from "../../../../proxy/server/reported_parameters.ts";
import { hasShortTimeout, settingsOf } from "../../../../proxy/server/session_settings.ts";
import { parser } from "../../../golden/fixture.ts";

const settings = (values: Readonly<Record<string, string>>) =>
  settingsOf(new Map(Object.entries(values)));

const changeSql = (...args: Parameters<typeof changeStatements>) =>
  changeStatements(...args).join("; ");

test("equal settings are interned regardless of order", () => {
  expect(settings({ a: "1", b: "2" })).toBe(settings({ b: "2", a: "1" }));
  expect(changeSql(settings({ a: "1" }), settings({ a: "1" }))).toBe("");
});

test("a timeout is short however it is spelled", () => {
  const isShort = (statement_timeout: string) => hasShortTimeout(settings({ statement_timeout }));
  const short = ["1", "49ms", " 1 ms ", "0.001s", "900us", "0x1", "1e0"];
  const others = ["0", "0ms", "50", "200ms", "0.5s", "30 s", "1min", "90000us"];
  expect([...short, ...others].filter(isShort)).toEqual(short);
  expect(hasShortTimeout(settings({ transaction_timeout: "1ms" }))).toBe(true);
  expect(hasShortTimeout(settings({ lock_timeout: "1ms" }))).toBe(false);
});

test("a timeout with many leading spaces is parsed quickly", () => {
  const padded = settings({ statement_timeout: `${" ".repeat(100_000)}5s` });
  const began = performance.now();
  expect(hasShortTimeout(padded)).toBe(false);
  expect(performance.now() - began).toBeLessThan(2000);
});

test("a connection is switched from one client's settings to the next one's", () => {
  const sql = changeSql(settings({ a: "1", b: "2" }), settings({ b: "3", role: "r" }));
  expect(sql).toBe(
    "SELECT pg_catalog.set_config(E'a', NULL, false), pg_catalog.set_config(E'b', E'3', false); " +
      "SELECT pg_catalog.set_config(E'role', E'r', false)",
  );
  expect(changeSql(settings({ role: "r" }), settings({}))).toBe(
    "RESET SESSION AUTHORIZATION; RESET ROLE",
  );
});

test("the settings that most often differ between clients are changed without a query", () => {
  const before = settings({ application_name: "a", timezone: "UTC" });
  const after = settings({ "app.id": "1", application_name: "b'", search_path: "t1, public" });
  expect(changeSql(before, after)).toBe(
    "RESET timezone; SET application_name TO E'b'''; SET search_path TO E't1', E'public'; " +
      "SELECT pg_catalog.set_config(E'app.id', E'1', false)",
  );
});

test.each(["", "a,b", "A", '"a b"', '"$user", public', "user", "a,  b", "ä"])(
  "the search_path %p keeps its spelling",
  (path) => {
    expect(changeSql(settings({}), settings({ search_path: path }))).toBe(
      `SELECT pg_catalog.set_config(E'search_path', ${literal(path)}, false)`,
    );
  },
);

test("a standby connection can be switched away from serializable", () => {
  const before = settings({ default_transaction_isolation: "serializable" });
  expect(changeSql(before, settings({}))).toBe(
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; " +
      "SELECT pg_catalog.set_config(E'default_transaction_isolation', NULL, false)",
  );
  expect(changeSql(settings({}), before)).toContain("CASE WHEN pg_catalog.pg_is_in_recovery()");
});

test("a value is quoted safely under any encoding and settings", () => {
  expect(literal("it's \\ ä \u{1f600}")).toBe("E'it''s \\\\ \\xc3\\xa4 \\xf0\\x9f\\x98\\x80'");
  expect(literal("\udce4")).toBe("E'\\xe4'");
});

const startup = (parameters: Readonly<Record<string, string>>) =>
  sharedStartup({
    poolKey: "",
    user: "u",
    database: "d",
    major: 3,
    minor: 0,
    parameters: new Map(Object.entries({ user: "u", database: "d", ...parameters })),
  });

test("clients share connections regardless of startup parameters", () => {
  const one = startup({
    application_name: "a",
    options: "-c geqo=off --work-mem=1MB -csearch_path=a\\ b",
  });
  expect([...one.settings.values].sort()).toEqual([
    ["application_name", "a"],
    ["geqo", "off"],
    ["search_path", "a b"],
    ["work_mem", "1MB"],
  ]);
  expect(startup({ TimeZone: "UTC" }).key).toBe(one.key);
  expect(startup({ options: "-d 3" }).key).not.toBe(one.key);
});

test.each(["-c=", "-c", "-c =b", "--", "--=", "-c= ".repeat(2000), "a"])(
  "options that only a server can accept or reject are passed to it: %j",
  (options) => {
    const { settings, packet } = startup({ options });
    expect([...settings.values]).toEqual([]);
    expect(Buffer.from(packet).toString("latin1")).toContain(`options\0${options}\0`);
  },
);

test.each([
  ["SELECT 1", false],
  ["SELECT count(*) FROM t WHERE lower(a) = now()::text", false],
  ["INSERT INTO t VALUES (1)", false],
  ["SET LOCAL a.b = 1", false],
  ["SELECT set_config('a.b', 'c', true)", false],
  ["SELECT pg_advisory_xact_lock(1)", false],
  ["SET a.b = 1", true],
  ["SELECT set_config('a.b', 'c', false)", true],
  ["SELECT pg_try_advisory_lock(1)", true],
  ["SELECT of_the_users()", true],
  ["CALL of_the_users()", true],
  ["DO 'BEGIN END'", true],
  ["CREATE TEMP TABLE x ()", true],
  ["LISTEN a", true],
  ["BEGIN; SET a.b = 1; COMMIT", true],
  ["BEGIN; SELECT set_config('a.b', 'c', true); COMMIT", false],
  ["SELECT set_config('a.b', 'c', true); LISTEN a", true],
  ["SELECT set_config('a.b', 'c', true), pg_advisory_lock(1)", true],
  ["DECLARE c CURSOR WITH HOLD FOR SELECT set_config('a.b', 'c', true)", true],
])("%s may leave session state: %p", (sql, leaves) => {
  expect(mayChangeState(parser.analysis(sql, true))).toBe(leaves);
});

test("pin reasons are temporary or permanent", () => {
  const unpins = (sql: string) => mayUnpin(parser.analysis(sql, true), sql);
  expect(
    ["UNLISTEN a", "DROP TABLE x", "CLOSE c", "SELECT pg_advisory_unlock(1)"].every(unpins),
  ).toBe(true);
  expect(["SELECT 1", "INSERT INTO x VALUES (1)", "COMMIT"].some(unpins)).toBe(false);
  const pinOf = (sql: string) => untrackedStateOf(parser.analysis(sql, true), sql)[0]?.reason;
  expect(pinOf("LOAD 'auto_explain'")).toBe("loaded_library");
  expect(pinOf("SELECT set_config($1, $2, false)")).toBe("computed_setting_name");
  expect(pinOf("SELECT set_config('a.b', $1, false)")).toBeUndefined();
  expect(pinOf("SELECT set_config( 'a.b', '1', false), set_config($1, $2, true)")).toBeUndefined();
  expect(pinOf("SELECT set_config('a.' || 'b', '1', false)")).toBe("computed_setting_name");
  expect(pinOf("SELECT set_config($1, $2, false), set_config('a.b', '', true)")).toBe(
    "computed_setting_name",
  );
  expect(pinOf("SET seed = 0.5")).toBe("setseed()");
  expect(pinOf("SELECT public.dblink_connect('c', $1)")).toBe("dblink_connect()");
  expect(pinOf("SELECT 1; SELECT * FROM pg_backup_start('a')")).toBe("pg_backup_start()");
  expect(pinOf("CALL p(dblink_connect('c', ''))")).toBe("dblink_connect()");
  expect(pinOf("DO $$BEGIN PERFORM dblink_connect('c', ''); END$$")).toBe("dblink_connect()");
  expect(pinOf("SELECT 1; LOAD 'auto_explain'")).toBe("loaded_library");
  expect(pinOf("PREPARE p AS SELECT 1; EXECUTE p")).toBeUndefined();
  expect(pinOf("SET app.É = 1")).toBe("non_ascii_setting_name");
});

test("settings that no server lists are queried by name", () => {
  const sql = `SET app.user = 'a'; SET SESSION "App"."Role" TO b; SELECT set_config('x.y', '1', false)`;
  expect([...new Set(namesIn(sql))]).toEqual(["app.user", "app.role", "x.y"]);
});

const namesIn = (sql: string) => customSettingsIn(parser.analysis(sql, true), sql);

test.each([
  'SET "app.tenant" = 1',
  "SET /* whose */ App . tenant = 1",
  `SELECT "set_config"('app.tenant', '1', false)`,
  "SELECT pg_catalog.SET_CONFIG($$app.tenant$$, '1', false)",
  "SELECT set_config(E'app.tenant'::text, '1', false), 'set no.name'",
  `DO $$BEGIN SET "app.tenant" = 1; END$$`,
])("the name is found in %s", (sql) => {
  namesIn(sql.replace("tenant", "other")); // queries with the same normalized form share their analysis
  expect(namesIn(sql)).toEqual(["app.tenant"]);
});

test("session state reported by the server", () => {
  const received = {
    set: [
      ["TimeZone", "UTC", "user"],
      ["transaction_read_only", "off", "user"],
      ["transaction_timeout", "5s", "user"],
    ],
    role: "none",
    firstRole: "none",
    user: "other",
    own: { "app.user": "ä", "app.none": null },
    temporary: false,
    channels: true,
    locks: false,
    cursors: false,
  };
  const { settings: found, pinReason } = parseSessionState(
    Buffer.from(JSON.stringify(received)).toString("hex"),
    {
      user: "u",
      isChosen: () => false,
      isAssigned: () => false,
    },
  );
  expect(Object.fromEntries(found.values)).toEqual({
    "app.user": "ä",
    session_authorization: "other",
    timezone: "UTC",
    transaction_timeout: "5s",
  });
  expect(pinReason).toBe("only_channels");
});

test.each([
  ["superuser", "off", false, false, "stays"],
  ["superuser", "off", false, true, "does not count"],
  ["superuser", "off", true, false, "follows"],
  ["superuser", "on", false, false, "follows"],
  ["sighup", "on", false, false, "stays"],
  ["sighup", "on", false, true, "does not count"],
])("context %s, superuser %s, assigned %p, usual %p: it %s", (...row) => {
  const [context, superuser, isAssigned, isUsual, outcome] = row;
  const received = { set: [["x", "1", context, isUsual]], superuser, user: "u", own: {} };
  const { settings: found, pinReason } = parseSessionState(
    Buffer.from(JSON.stringify(received)).toString("hex"),
    {
      user: "u",
      isChosen: () => false,
      isAssigned: () => isAssigned,
    },
  );
  expect(found.values.has("x")).toBe(outcome === "follows");
  expect(pinReason).toBe(outcome === "stays" ? "privileged_setting" : undefined);
});

const restorationOf = (sql: string, startup: Readonly<Record<string, string>>) =>
  restorationAfter(parser.analysis(sql, true), {
    settings: settings(startup),
    privileged: ["log_statement"],
    reported: internParameters(new Map()),
  });

test.each([
  ["RESET timezone", `SET "timezone" TO E'UTC'`],
  ["SET LOCAL TIME ZONE LOCAL", `SET LOCAL "timezone" TO E'UTC'`],
  ["RESET ALL", `SET "search_path" TO E'a', E'B"'; SET "timezone" TO E'UTC'`],
  ["SET search_path = x; RESET ALL; SET timezone = 'CET'", `SET "search_path" TO E'a', E'B"'`],
  ["DISCARD ALL", `SET "search_path" TO E'a', E'B"'; SET "timezone" TO E'UTC'; SET "role" TO E'r'`],
  ["RESET SESSION AUTHORIZATION", `SET "role" TO E'r'`],
  ["RESET work_mem", undefined],
  ["RESET timezone; SELECT set_config('timezone', 'CET', false)", undefined],
  ["RESET ALL; SELECT set_config(name, setting, false) FROM pg_settings", undefined],
  ["RESET ALL; DELETE FROM t", undefined],
])("the settings restored after %s", (sql, restoring) => {
  const startup = { role: "r", search_path: 'A,"B"""', timezone: "UTC" };
  expect(restorationOf(sql, startup)?.statements.join("; ")).toBe(restoring);
});

test("a setting that needs privileges is set again only when the role is reset too", () => {
  const follows = (sql: string) => restorationOf(sql, { log_statement: "all" })?.statements;
  expect(follows("RESET ALL")).toBeUndefined();
  expect(follows("DISCARD ALL")).toEqual([`SET "log_statement" TO E'all'`]);
});

test.each([
  ["PERFORM set_config('a.b', 'x', false)", ["a.b"]],
  ["EXECUTE 'SELECT set_config(''a.b'', ''x'', false)'", ["a.b"]],
  ["PERFORM set_config(name, lower('X'), true)", []],
  ["PERFORM set_config(name, 'x', false); PERFORM current_setting(name, true)", [undefined]],
  ["PERFORM set_config(one, 'x', true), set_config(other, 'x', false)", [undefined]],
  ["PERFORM set_config('a.b'::text, 'x', false)", ["a.b"]],
  ["PERFORM set_config('a.' || name, 'x', false)", [undefined]],
  ["EXECUTE format('SET %I = 1', name)", [undefined]],
  ["EXECUTE 'SET a.' || name || ' = 1'", [undefined]],
  ["q := format('SET %s = 7', name); EXECUTE q", [undefined]],
  ["EXECUTE ('SET ' || name || ' = 7')", [undefined]],
  ["EXECUTE pg_catalog.format($f$SET %s = 7$f$, name)", [undefined]],
  ["EXECUTE 'UPDATE ' || rel || ' SET ' || name || ' = 1'", []],
])("the code %s sets %j, where undefined is a computed name", (code, names) => {
  const sql = `DO $do$BEGIN ${code}; END$do$`;
  const computed = untrackedStateOf(parser.analysis(sql, true), sql).map(() => undefined);
  expect([...namesInCode(code), ...computed]).toStrictEqual(names);
});
