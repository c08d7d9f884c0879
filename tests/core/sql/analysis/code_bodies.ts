import type { Likelihood } from "../../../../core/sql/analysis/code_analysis.ts";

/** PL/pgSQL statements by `sessionSetting`. On a server, all but `no` change work_mem for the session. */
const codeBodies: Record<Likelihood, readonly string[]> = {
  likely: [
    "SET work_mem = 999",
    'SET SESSION "work_mem" TO 999',
    "IF true THEN -- it's needed\n SET work_mem = 999; END IF",
    "/* a /* nested */ comment */ SET work_mem = 999",
    "RAISE DEBUG E'can\\'t'; SET work_mem = 999",
    "RAISE DEBUG $m$--$m$; SET work_mem = 999",
    "RESET work_mem",
    "PERFORM set_config('work_mem', '999', false)",
    "PERFORM set_config('work_mem', '999', false AND true)",
    `PERFORM pg_catalog."set_config"('work_mem', '999', false)`,
    "UPDATE pg_settings SET setting = '999' WHERE name = 'work_mem'",
    "EXECUTE format('SET %I = %s', 'work_mem', 999)",
    "EXECUTE 'SET ' || lower('work_mem') || ' = 999'",
    "EXECUTE 'SELECT set_config(''work_mem'', $1, false)' USING '999'",
    "DECLARE q text := 'SET work_mem = 999'; BEGIN EXECUTE q; END",
    "DO 'BEGIN SET work_mem = 999; END'",
    "EXECUTE 'UPDATE ' || quote_ident('t') || ' SET n = 1; S' || 'ET work_mem = 999'",
    "EXECUTE 'SELECT 1; ' -- it's continued\n 'SET work_mem = 999'",
    "EXECUTE replace('SELECT f(''work_mem'', ''999'', false)', 'f(', 'set_config(')",
    "DECLARE q text := 'SELECT 1'; BEGIN FOR i IN 1..2 LOOP EXECUTE q; q := 'RE' || 'SET work_mem'; END LOOP; END",
    "DECLARE q text; BEGIN q := 'RE' || 'SET work_mem'; RAISE 'e'; q := 'SELECT 1'; EXCEPTION WHEN others THEN EXECUTE q; END",
  ],
  possible: [
    "EXECUTE reverse('999 = mem_krow TES')",
    "EXECUTE E'\\x53ET work_mem = 999'",
    "DECLARE q text := 'SELECT 1'; BEGIN SELECT 1, reverse('mem_krow TESER') INTO found, q; EXECUTE q; END",
  ],
  no: [
    "SET LOCAL work_mem = 999",
    "SET CONSTRAINTS ALL DEFERRED",
    "PERFORM set_config('work_mem', rtrim('999)', ')'), true)",
    "UPDATE t SET n = 1",
    "DECLARE q text := 'UPDATE t '; BEGIN q := q || 'SET n = 1'; EXECUTE q; END",
    "EXECUTE format('SELECT %I FROM t WHERE n = %L', reverse('n'), pi()::int)",
    "RAISE DEBUG 'cannot execute; SET work_mem = 999 first'",
    "PERFORM 'reset password'",
    "NULL /* ; SET work_mem = 999 */",
    "DECLARE reset int; BEGIN reset := 1; END",
  ],
};

export const codeCases = Object.entries(codeBodies).flatMap(([likelihood, bodies]) =>
  bodies.map((body) => [`BEGIN ${body}; END`, likelihood as Likelihood] as const),
);
