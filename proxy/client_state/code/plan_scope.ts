/**
 * Decides which clients may share a database's cached plans. A plan embeds the results of IMMUTABLE
 * functions and the values of date and time literals, and either can depend on a setting. Calls are
 * not followed: any code is assumed to reach any other.
 */
import { literal } from "../settings/session_settings.ts";
import { isPermanent, isPermanentRule, isUserFunction } from "./source_patterns.ts";

/** All clients of a pool, those with equal settings, or only the client that made the plan. */
export type PlanScope = "pool" | "settings" | "client";

/** Each is true if it holds for any function, view, rule, policy or default. */
export type PlanRisks = {
  readonly hasImmutable: boolean;
  readonly hasDateLiteral: boolean;
  /** A custom setting or the role. */
  readonly readsSetting: boolean;
  /** Includes local changes and SET clauses, which no inspection can see. */
  readonly changesSetting: boolean;
  readonly changesDateSetting: boolean;
};

export function planScopeOf(risks: PlanRisks): PlanScope {
  // The literal may also be in a client's prepared statement.
  if (risks.changesDateSetting) return "client";
  if (!risks.hasImmutable && !risks.hasDateLiteral) return "pool";
  return risks.changesSetting || (risks.hasImmutable && risks.readsSetting) ? "client" : "settings";
}

const dateSettings = ["timezone", "datestyle", "intervalstyle"];
const month = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)";

const inSource = {
  dateLiteral: String.raw`'\s*(\d+[-/.]\d+[-/.]\d|\d+:\d\d|\d{8}|(\d+[- ])?${month}[a-z]*[- ]\d|(now|today|tomorrow|yesterday)\M)`,
  read: String.raw`current_setting"?\s*\((?!\s*'(?!role')\w+'\s*[,)])|\mshow\s+"?\w+"?\.|\m(current_user|current_role|session_user)\M`,
  change: String.raw`set_config|(^|[;'$]|\m(begin|then|else|loop))\s*set\s|\mset\s+local\s`,
  dateChange: String.raw`(set_config"?\s*\(\s*e?'+|\mset\s+local\s+"?)(time\s+zone|${dateSettings.join("|")})`,
};

/** Matches the bytes of a constant in a stored parse tree, in either case. */
const bytesOf = (word: string): string =>
  [...word].map((c) => `(${c.charCodeAt(0)}|${c.toUpperCase().charCodeAt(0)})`).join(" ");

/** The OIDs of built-in functions are stable across versions. */
const calls = (oid: number): string => `pg_catalog.strpos(tree, ':funcid ${oid} ') > 0`;
const callsCurrentSetting = `${calls(2077)} OR ${calls(3294)}`;
const callsSetConfig = calls(2078);

const matches = (pattern: string): string => `source ~* ${literal(pattern)}`;
const any = (condition: string): string => `EXISTS (SELECT FROM code WHERE ${condition})`;

/** A function's SET clauses as statements. PostgreSQL itself replans for another search_path. */
const setClauses = `(SELECT pg_catalog.string_agg(';set ' || clause, '')
  FROM pg_catalog.unnest(proconfig) AS clause WHERE clause !~ '^search_path=')`;

const treesOf = (columns: string, rows: string): string =>
  `UNION ALL SELECT false, false, '', pg_catalog.concat(${columns}) FROM pg_catalog.${rows}`;

/**
 * An SQL expression: `PlanRisks` as JSON. The whole row stands in for an SQL-standard body, since
 * servers before PostgreSQL 14 lack that column. No function can call a trigger function.
 */
export const planRisksSql = `(WITH code (is_immutable, is_trigger, source, tree) AS (
    SELECT provolatile = 'i', prorettype = 'pg_catalog.trigger'::pg_catalog.regtype, pg_catalog.concat(prosrc, ${setClauses}),
      CASE WHEN prosrc = '' THEN pg_catalog.concat(function) ELSE pg_catalog.concat(proargdefaults) END
    FROM pg_catalog.pg_proc AS function WHERE ${isPermanent("pronamespace")} AND ${isUserFunction}
      AND prolang <> (SELECT oid FROM pg_catalog.pg_language WHERE lanname = 'internal')
    ${treesOf("ev_action", `pg_rewrite WHERE ${isPermanentRule}`)}
    ${treesOf("polqual, polwithcheck", "pg_policy")}
    ${treesOf("adbin", "pg_attrdef")})
  SELECT pg_catalog.json_build_object(
    'hasImmutable', ${any("is_immutable")},
    'hasDateLiteral', ${any(matches(inSource.dateLiteral))},
    'readsSetting', ${any(`NOT is_trigger AND (${matches(inSource.read)} OR ${callsCurrentSetting})`)},
    'changesSetting', ${any(`${matches(inSource.change)} OR ${callsSetConfig}`)},
    'changesDateSetting', ${any(
      `CASE WHEN ${callsSetConfig} THEN tree ~ '${dateSettings.map(bytesOf).join("|")}' ELSE ${matches(inSource.dateChange)} END`,
    )}))`;
