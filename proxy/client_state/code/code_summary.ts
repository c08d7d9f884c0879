/** Queries for a database's implicitly invoked code and its code version. */
import { catalogOid, EQUALS } from "../../cache/catalog_names.ts";
import { codeGraphFields, codeGraphTables } from "./code_graph_sql.ts";
import { namesInFunctionsSql, parseNames } from "./function_settings.ts";
import { type PlanRisks, planRisksSql } from "./plan_scope.ts";
import { isPermanent, isPermanentRule, isUserOid } from "./source_patterns.ts";
import type { CodeGraph, CodeNode } from "./stateful_code.ts";
import {
  callsInBodiesSql,
  changesState,
  namesInTrees,
  outlastsTransaction,
} from "./stored_trees.ts";

const versionOf = (rows: string): string =>
  `(SELECT ARRAY[pg_catalog.count(*), pg_catalog.sum(xmin::pg_catalog.text::pg_catalog.int8)] FROM pg_catalog.${rows})`;

const permanentRelations = `pg_catalog.pg_class WHERE ${isUserOid("oid")} AND relpersistence OPERATOR(pg_catalog.<>) 't'`;

/** Detects renames. The xmin of pg_class would also change with each TRUNCATE. */
const relationNames = `(SELECT pg_catalog.sum(pg_catalog.hashtext(pg_catalog.concat(oid, relname))) FROM ${permanentRelations}
  AND (relhastriggers OR relhasrules OR relrowsecurity OR relhassubclass OR relchecks OPERATOR(pg_catalog.>) '0'
    OR oid ${EQUALS} ANY (SELECT adrelid FROM pg_catalog.pg_attrdef)))`;

/** An SQL expression whose value changes with the permanent objects that the summary describes. */
export const codeVersionSql = `pg_catalog.concat(${[
  versionOf(`pg_proc WHERE ${isUserOid("oid")} AND ${isPermanent("pronamespace")}`),
  versionOf(`pg_rewrite WHERE ${isPermanentRule}`),
  versionOf(
    `pg_depend WHERE refclassid ${EQUALS} ${catalogOid("pg_proc")} AND ${isUserOid("refobjid")}`,
  ),
  versionOf("pg_policy"),
  versionOf("pg_inherits"),
  versionOf("pg_type WHERE typdefaultbin IS NOT NULL"),
  versionOf(`pg_attrdef WHERE (SELECT true FROM ${permanentRelations} AND oid ${EQUALS} adrelid)`),
  versionOf(
    `pg_constraint WHERE contype ${EQUALS} ANY ('{c,f}') AND ${isPermanent("connamespace")}`,
  ),
  relationNames,
].join(", ")})`;

export type CodeSummary = CodeGraph & {
  /** Custom settings that functions and views may set. */
  readonly settings: readonly string[];
  /** The names of the functions in the graph. */
  readonly functions: readonly string[];
  readonly planRisks: PlanRisks;
};

/** Returns one row: the names of the settings, and the rest as JSON. */
export const codeSummarySql = `${codeGraphTables} SELECT ${namesInFunctionsSql}, pg_catalog.json_strip_nulls(pg_catalog.json_build_object(
  ${codeGraphFields},
  'planRisks', ${planRisksSql},
  'calls', ${callsInBodiesSql}))`;

type SummaryJson = Omit<CodeSummary, "settings" | "stateful"> & {
  readonly trees: readonly (readonly [CodeNode, string])[];
  readonly calls: readonly string[];
};

export function parseCodeSummary([settings, json = ""]: readonly (
  | string
  | undefined
)[]): CodeSummary {
  const { trees, calls, ...rest } = JSON.parse(json) as SummaryJson;
  return {
    ...rest,
    settings: parseNames(
      settings,
      namesInTrees([...calls, ...trees.map(([, tree]) => tree).filter(outlastsTransaction)]),
    ),
    stateful: trees.filter(([, tree]) => changesState(tree)).map(([node]) => node),
  };
}
