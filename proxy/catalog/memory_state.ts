/**
 * The functions that leave state in the memory of a server process. No query finds it and no command
 * resets it, so they pin their callers. A false positive can pin every client, so a function that
 * only returns a value is trusted unless it is listed.
 */
import { literal } from "../../core/sql/syntax/quoting.ts";
import { extensionOf } from "./catalog_filters.ts";
import type { Volatility } from "./trusted_functions.ts";

/** By extension: all such functions. orafce's put_line(), for one, stores nothing before enable(). */
const statefulFunctions: ReadonlyMap<string, readonly string[]> = new Map([
  ["hypopg", ["hypopg_create_index", "hypopg_hide_index"]],
  ["isn", ["isn_weak"]],
  [
    "orafce",
    [
      ...["enable", "serveroutput", "pack_message", "receive_message", "register", "setsubst"],
      ...["initialize", "seed", "default_holidays", "include_start", "use_easter"],
      ...["use_great_friday", "set_nonbizday", "unset_nonbizday", "set_nls_sort"],
    ],
  ],
  ["pg_variables", ["pgv_set", "pgv_insert", "pgv_set_int", "pgv_set_text", "pgv_set_jsonb"]],
  ["pgmemcache", ["memcache_server_add"]],
  ["session_variable", ["set"]],
]);

/** Their functions without a result act on tables, files or shared memory. */
const sharedStateExtensions: ReadonlySet<string> = new Set([
  ...["amcheck", "citus", "pg_cron", "pg_net", "pg_prewarm", "pg_qualstats", "pg_repack"],
  ...["pg_stat_kcache", "pg_stat_monitor", "pg_stat_statements", "pg_visibility"],
  ...["pg_wait_sampling", "pglogical", "postgis", "repmgr", "timescaledb"],
]);

type Declared = {
  readonly name: string;
  readonly extension: string | null;
  readonly language: string;
  readonly volatility: Volatility;
  readonly returnsVoid: boolean;
};

/** PL/Python's GD and PL/Perl's %_SHARED. */
const globalAssignment = /(?:\bGD\[[^\]]*\]|\$_SHARED\{[^}]*\})\s*=(?![=~])/;
/** Code that first tests the variable fills a cache, as for a plan or a module. */
const globalTest = /\bin\s+GD\b|\bGD\.get\b|\bKeyError\b|\b(?:exists|defined|unless)\W+_SHARED/;

export function keepsMemoryState(declared: Declared, source: string): boolean {
  const { name, language, volatility, returnsVoid } = declared;
  if (language !== "c") return globalAssignment.test(source) && !globalTest.test(source);
  const extension = declared.extension ?? "";
  const listed = statefulFunctions.get(extension);
  if (listed !== undefined) return listed.includes(name);
  // Such a function is called only for its side effect.
  return returnsVoid && volatility !== "s" && !sharedStateExtensions.has(extension);
}

/** Whether the function is only presumed to keep state. That does not hold for an extension's internal ones. */
export const isPresumed = ({ language, extension }: Declared): boolean =>
  language === "c" && extension !== null && !statefulFunctions.has(extension);

const listOf = (names: Iterable<string>): string => [...names].map(literal).join(", ");

/** An SQL condition on a row of pg_proc: `keepsMemoryState` may be true. */
export const mayKeepMemoryState = `(probin IS NOT NULL AND (proname IN (${listOf([...statefulFunctions.values()].flat())})
    OR prorettype = 'void'::regtype AND provolatile <> 's'
      AND concat(${extensionOf("pg_proc", "pg_proc.oid")}) NOT IN (${listOf(sharedStateExtensions)}))
  OR strpos(prosrc, 'GD[') > 0 OR strpos(prosrc, '_SHARED{') > 0)`;
