/**
 * Catalog lookup of whether a function may write or change session state. Volatility is not enough,
 * since a stable function can call volatile ones, open cursors and change settings. To need only one
 * round trip, the server follows every name before a parenthesis and returns the sources to analyze.
 */

import {
  primaryFunctions,
  sideEffectFreeFunctions,
  statefulFunctions,
} from "../../core/sql/analysis/builtin_functions.ts";
import { type CodeAnalysis, roleSettings } from "../../core/sql/analysis/code_analysis.ts";
import { lockingCommands } from "../../core/sql/analysis/exclusive_locks.ts";
import { calledInCode } from "../../core/sql/analysis/session_objects.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import type { FunctionName } from "../../core/sql/syntax/parse_tree.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import type { FunctionInfo, FunctionSessionEffect } from "../routing/catalog_lookups.ts";
import { catalogOid, EQUALS, functionFrom, indexLookup } from "./catalog_names.ts";
import { analyzeSource, sourceSql } from "./function_source.ts";

/**
 * The result is a list of words. The last has one flag per true property, or "-" if the function does
 * not exist. Each of the others is a volatility, as in pg_proc, followed by a source in hex.
 */
const flags = { exists: "e", volatile: "v", objects: "o", userDefined: "u" } as const;

const flagsOf = (result: string): string => result.slice(result.lastIndexOf(" ") + 1);

export function parseFunctionInfo(result: string): FunctionInfo {
  const sources = result.split(" ").slice(0, -1);
  const all = sources.map((word) => analyzeSource(word.slice(1)));
  // PostgreSQL rejects utility statements in other functions.
  const volatile = all.filter((_, at) => sources[at]?.startsWith("v"));
  return {
    volatile: flagsOf(result).includes(flags.volatile),
    sessionEffect: sessionEffectOf(all, flagsOf(result)),
    ...(sources.some((word) => mayHideSettings(word.slice(1))) && { mayHideSettings: true }),
    ...(all.some((code) => code.setsRole) && { maySetRole: true }),
    ...(volatile.some((code) => !code.commands.isDisjointFrom(lockingCommands)) && {
      mayLock: true,
    }),
    ...(volatile.some((code) => code.createsTemporary) && { mayCreateTemporary: true }),
    ...(volatile.some((code) => code.definesObject) && { mayRunDdl: true }),
  };
}

/** Assumed when the user cannot read pg_proc. */
export const unreadableFunction: FunctionInfo = {
  volatile: true,
  sessionEffect: "nothing",
  mayHideSettings: true,
};

/** A user-defined function may be replaced later. */
export const isUserDefined = (result: string): boolean =>
  flagsOf(result).includes(flags.userDefined);

function sessionEffectOf(all: readonly CodeAnalysis[], found: string): FunctionSessionEffect {
  if (all.some((code) => code.sessionSetting === "likely")) return "settings";
  if (all.some((code) => code.changedSettings.size > 0)) return "transaction_settings";
  return found.includes(flags.objects) ? "objects" : "nothing";
}

function mayHideSettings(hex: string): boolean {
  const { dynamicSql, sessionSettings, qualifiedCalls } = analyzeSource(hex);
  if (!sessionSettings.isDisjointFrom(roleSettings)) return true;
  if (dynamicSql !== "names") return dynamicSql !== "none";
  // The server has not followed a call that is assembled from several strings.
  const followed = new Set(calledInCode(Buffer.from(hex, "hex").toString()));
  return qualifiedCalls.values().some(({ name }) => !followed.has(name));
}

/** Neither built-in nor compiled. */
const hasSource =
  "p.oid OPERATOR(pg_catalog.>=) 16384::pg_catalog.oid " +
  "AND p.prolang OPERATOR(pg_catalog.<>) ALL ('{12,13}'::pg_catalog.oid[])";
/** The functions of the extension set_user are compiled, and count as code that sets the role. */
const isOfSetUser = `p.probin ${EQUALS} '$libdir/set_user'`;
/**
 * The calls within an extension's IMMUTABLE function are not followed. By name alone they would reach
 * overloads that it never uses, as those of PostGIS reach volatile ones of postgis_topology.
 */
const isExtensionsImmutable =
  `c.provolatile ${EQUALS} 'i' AND EXISTS (SELECT 1 FROM pg_catalog.pg_depend AS d ` +
  `WHERE d.classid ${EQUALS} ${catalogOid("pg_proc")} AND d.objid ${EQUALS} c.oid AND d.deptype ${EQUALS} 'e')`;
const callingCode = `CASE WHEN c.source IS NOT NULL AND NOT (${isExtensionsImmutable}) THEN pg_catalog.lower(c.source) END`;
const calledName = literal('([a-z_][a-z0-9_$]*)"?\\s*\\(');

/** With a schema per tenant, many functions have the same source. */
const sourcesSql =
  `(SELECT pg_catalog.string_agg(DISTINCT pg_catalog.concat(c.provolatile, ${inHex("c.source")}, ' '), '') ` +
  "FROM calls AS c WHERE c.source IS NOT NULL)";

const isAmong = (names: ReadonlySet<string>): string =>
  `c.proname ${EQUALS} ANY ('{${[...names].join()}}'::pg_catalog.name[])`;

/** One expression; see `parseFunctionInfo`. */
export function functionSql(called: FunctionName): string {
  const when = (condition: string, flag: string): string =>
    `(SELECT '${flag}' FROM calls AS c WHERE ${condition} LIMIT 1)`;
  const isBuiltin = "c.oid OPERATOR(pg_catalog.<) 16384::pg_catalog.oid";
  const isStateful = `c.cursors OR (${isBuiltin} AND ${isAmong(statefulFunctions)})`;
  const writes =
    `(c.provolatile ${EQUALS} 'v' AND (c.asked OR NOT (${isBuiltin} AND ${isAmong(sideEffectFreeFunctions)}))) ` +
    `OR (${isBuiltin} AND ${isAmong(primaryFunctions)})`;
  const columns = (isRoot: string): string =>
    `SELECT p.oid, p.proname, p.provolatile, ${isRoot}, ` +
    `p.prorettype ${EQUALS} 1790::pg_catalog.oid OR 1790::pg_catalog.oid ${EQUALS} ANY ` +
    "(COALESCE(p.proallargtypes, p.proargtypes::pg_catalog.oid[])), " +
    `CASE WHEN ${hasSource} THEN ${sourceSql} WHEN ${isOfSetUser} THEN 'SET ROLE r' END `;
  return (
    "(WITH RECURSIVE calls (oid, proname, provolatile, asked, cursors, source) AS (" +
    `${columns("true")}${functionFrom(called)} ` +
    `UNION ${columns("false")}FROM (SELECT DISTINCT pg_catalog.regexp_matches(${callingCode}, ${calledName}, 'g') ` +
    "FROM calls AS c) AS called (parts), " +
    `${indexLookup("pg_proc", "proname", "called.parts[1]::pg_catalog.name")} AS p) ` +
    `SELECT pg_catalog.concat(${sourcesSql}, COALESCE((SELECT '${flags.exists}' FROM calls LIMIT 1), '-'), ` +
    `${when(`NOT ${isBuiltin}`, flags.userDefined)}, ` +
    `${when(writes, flags.volatile)}, ${when(isStateful, flags.objects)}))`
  );
}

/** Code in other languages may commit in a library, which its source does not show. */
const isSqlOrPlpgsql =
  `p.prolang ${EQUALS} ANY (SELECT l.oid FROM pg_catalog.pg_language AS l ` +
  `WHERE l.lanname ${EQUALS} ANY ('{sql,plpgsql}'::pg_catalog.name[]))`;

/** A query for the sources of the procedures of this name; see `isAtomicProcedure`. */
export const procedureSourcesSql = (procedure: FunctionName): string =>
  `SELECT CASE WHEN pg_catalog.bool_and(${isSqlOrPlpgsql}) THEN pg_catalog.string_agg(${inHex(sourceSql)}, ' ') END ` +
  `${functionFrom(procedure)} AND p.prokind ${EQUALS} 'p'`;

const endingCommands: ReadonlySet<string> = new Set(["commit", "rollback", "call", "do"]);

/** Whether such procedures exist, and the source of each shows that it cannot commit. */
export const isAtomicProcedure = (result: string | null | undefined): boolean =>
  result?.split(" ").every((hex) => analyzeSource(hex).commands.isDisjointFrom(endingCommands)) ??
  false;
