import { expect, test } from "bun:test";
import { hidingParameters, withWarningLevel } from "../../../core/sql/syntax/message_level.ts";

test.each([
  ["SET client_min_messages=error", "SET client_min_messages='warning'"],
  [`set local "CLIENT_MIN_MESSAGES" to 'ERROR'`, `set local "CLIENT_MIN_MESSAGES" to 'warning'`],
  [
    "BEGIN; SET /* ; */ client_min_messages TO E'error'; SET client_min_messages = \"error\"; END",
    "BEGIN; SET /* ; */ client_min_messages TO 'warning'; SET client_min_messages = 'warning'; END",
  ],
  [
    "SELECT pg_catalog.set_config('client_min_messages', 'error', false)",
    "SELECT pg_catalog.set_config('client_min_messages', 'warning', false)",
  ],
  [
    "UPDATE pg_catalog.pg_settings SET setting = 'error' WHERE name = 'client_min_messages'",
    "UPDATE pg_catalog.pg_settings SET setting = 'warning' WHERE name = 'client_min_messages'",
  ],
  [
    "DO $a$BEGIN SET LOCAL client_min_messages = error; IF x THEN PERFORM set_config('client_min_messages'::text, 'error', true); END IF; END$a$",
    "DO $a$BEGIN SET LOCAL client_min_messages = 'warning'; IF x THEN PERFORM set_config('client_min_messages'::text, 'warning', true); END IF; END$a$",
  ],
])("%s is rewritten", (sql, expected) => {
  expect(withWarningLevel(sql, true)).toBe(expected);
});

test.each([
  "SET client_min_messages = notice",
  "SET log_min_messages = error",
  "UPDATE t SET client_min_messages = 'error'",
  "ALTER ROLE app SET client_min_messages = error",
  "INSERT INTO t VALUES ('; SET client_min_messages = error', $$; SET client_min_messages = error$$)",
  "SELECT concat('client_min_messages', 'error')",
  "SELECT set_config('client_min_messages', error, false) FROM t",
  "SELECT app.set_config('client_min_messages', 'error', false)",
  "SELECT 1 -- ; SET client_min_messages = error",
  "UPDATE app.pg_settings SET setting = 'error' WHERE name = 'client_min_messages'",
  "DO $$BEGIN UPDATE t SET client_min_messages = 'error'; END$$",
  "CREATE PROCEDURE p() AS $$BEGIN SET client_min_messages = error; END$$",
])("%s is unchanged", (sql) => {
  expect(withWarningLevel(sql, true)).toBeUndefined();
});

test.each([
  ["SELECT set_config($1, $2, $3)", [1]],
  ["SELECT set_config($1::text, $2::varchar, false)", [1]],
  ["SELECT set_config('a.b', $2, true), set_config('client_min_messages', $3, true)", [2]],
  ["UPDATE pg_settings SET setting = $2 WHERE name = $1", [1]],
  ["SELECT set_config('log_min_messages', $2, false), $1", []],
  ["SELECT set_config($1, $2, false), audit($2)", []],
  ["SELECT set_config($1, $4, false)", []],
  ["INSERT INTO settings VALUES ($1, $2)", []],
])("the bound values of %s that hide warnings are %j", (sql, expected) => {
  const values = ["client_min_messages", "error", "ERROR", "notice"];
  expect(hidingParameters(sql, true, values)).toEqual(expected);
});
