import { expect, test } from "bun:test";
import { withWarningLevel } from "../../../core/sql/syntax/message_level.ts";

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
  "SELECT 1 -- ; SET client_min_messages = error",
])("%s is unchanged", (sql) => {
  expect(withWarningLevel(sql, true)).toBeUndefined();
});
