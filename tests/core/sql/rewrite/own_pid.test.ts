import { expect, test } from "bun:test";
import { comparingPid, returningPid } from "../../../../core/sql/rewrite/own_pid.ts";

const pid = 1_000_000_007;

test.each([
  ["SELECT pg_backend_pid()", 1],
  ["/* app */ select PG_CATALOG.pg_backend_pid ( )::text AS pid;", 1],
  ['BEGIN; SELECT now(), pg_backend_pid() "id", (SELECT 1 FROM t); SELECT pg_backend_pid()', 2],
  ["SELECT pg_backend_pid(), pid FROM pg_stat_activity", 0],
  ["SELECT pg_terminate_backend(pg_backend_pid())", 0],
  ["SELECT pg_backend_pid() = 4711", 0],
  ["SELECT pg_backend_pid() INTO saved", 0],
  ["SELECT app.pg_backend_pid(), 'pg_backend_pid()'", 0],
  ["INSERT INTO t SELECT pg_backend_pid()", 0],
])("%s returns the virtual ID %d times", (sql, count) => {
  const rewritten = returningPid(sql, pid, true);
  expect((rewritten ?? "").split(`${pid}`).length - 1).toBe(count);
  expect(returningPid(rewritten ?? sql, pid, true)).toBeUndefined();
});

test.each([
  [`SELECT * FROM pg_locks l WHERE l.pid = ${pid}`, true],
  [`SELECT * FROM pg_locks WHERE pid='${pid}'`, true],
  ["SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid != $1", true],
  ["SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = $1", false],
  ["SELECT * FROM pg_locks WHERE pid = 4711 OR pid = pg_backend_pid()", false],
  ["SELECT * FROM products WHERE pid = $1", false],
])("%s compares with the server process: %p", (sql, isRewritten) => {
  const rewritten = comparingPid(sql, pid, true);
  expect(rewritten !== undefined).toBe(isRewritten);
  expect(comparingPid(rewritten ?? sql, pid, true)).toBeUndefined();
});
