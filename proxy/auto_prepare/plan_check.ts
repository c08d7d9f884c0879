/** Asks the server whether a statement's generic plan is safe to share, without executing it. */
import { BackendRefused } from "../../core/auth/client.ts";
import type { NotPreparable } from "../../core/base/prepare_outcomes.ts";
import { embedsType } from "../../core/sql/analysis/embedded_types.ts";
import {
  hasOnlyExactNodes,
  mayUseIndex,
  usesOperator,
} from "../../core/sql/analysis/exact_plans.ts";
import {
  isWriteNode,
  type PlanNode,
  parsePlan,
  planKey,
  planNodes,
  scannedTables,
} from "../../core/sql/analysis/plan_tree.ts";
import type { Preparable } from "../../core/sql/analysis/preparable.ts";
import { valueLimitsOf } from "../../core/sql/analysis/value_limits.ts";
import { frameOf } from "../../core/wire/frame.ts";
import { decodeFrontend } from "../../core/wire/frontend.ts";
import { FIRST_USER_OID } from "../catalog/catalog_filters.ts";
import { changedFunctionQueries } from "../catalog/changed_functions.ts";
import type { DatabaseModel } from "../catalog/database_model.ts";
import type { Backend } from "../server/backend.ts";
import type { ApprovedPlan } from "../session/statements/plan_approval.ts";
import { INTERVAL_OIDS, keyOfTable } from "./catalog_facts.ts";
import { type PlannedCode, plannedCodeOf, readsQueryText } from "./code_findings.ts";
import { createFactsCaches, type FactsCaches } from "./facts_cache.ts";
import { comparePlans, type Sample } from "./plan_comparison.ts";
import { type ParseMessage, PlanTransaction, type ResolvedRelation } from "./plan_transaction.ts";
import { TableSizes, versionOf } from "./table_sizes.ts";

export type PlanRequest = {
  /** A complete Parse message for the unnamed statement, in the client's encoding. */
  readonly parse: Uint8Array;
  readonly analysis: Preparable;
  readonly sample: Sample;
  /** That of the connection's server, and its `ModelSource.verifiedBefore`. */
  readonly model: DatabaseModel;
  readonly verifiedBefore: number | undefined;
};

export type CheckedPlan = Omit<ApprovedPlan, "guard" | "functionGuard"> & {
  /** Its parameter is `PlanRequest.verifiedBefore`. */
  readonly functionGuardSql: string | undefined;
};

/** The first version with plan_cache_mode. */
const SERVER_MAJOR_MIN = 12;
/** A generic plan locks and opens every partition, even if it returns nothing. */
const SCANS_MAX = 100;

/** One per pool. */
export class PlanChecker {
  readonly tableSizes: TableSizes;
  readonly #clock: () => number;
  #caches: FactsCaches;

  constructor(clock: () => number) {
    this.#clock = clock;
    this.#caches = createFactsCaches(clock);
    this.tableSizes = new TableSizes(clock);
  }

  /**
   * `backend` is idle and has the client's role and settings, and is left that way. Rejects only if
   * the connection has become unusable.
   */
  async check(backend: Backend, request: PlanRequest): Promise<CheckedPlan | NotPreparable> {
    const parse = decodeFrontend(frameOf(request.parse));
    if (parse.kind !== "Parse" || !(backend.major >= SERVER_MAJOR_MIN)) return "unsupported";
    const transaction = new PlanTransaction(backend);
    const { standardStrings } = backend;
    const check = { transaction, caches: this.#caches, sizes: this.tableSizes, standardStrings };
    const verdict = await judge(check, parse, request).catch(checkFailed);
    await transaction.end();
    return transaction.hasNotice ? "check_failed" : verdict;
  }

  /** Uses `backend` like `check`. */
  async pollSizes(backend: Backend): Promise<void> {
    const transaction = new PlanTransaction(backend);
    await this.tableSizes.poll(transaction).catch(checkFailed);
    await transaction.end();
  }

  /** Replaces the caches, so that a check in progress cannot store outdated facts. */
  clear(): void {
    this.#caches = createFactsCaches(this.#clock);
  }
}

function checkFailed(error: unknown): NotPreparable {
  if (error instanceof BackendRefused) return "check_failed";
  throw error;
}

type Check = {
  readonly transaction: PlanTransaction;
  readonly caches: FactsCaches;
  readonly sizes: TableSizes;
  readonly standardStrings: boolean;
};

async function judge(
  check: Check,
  parse: ParseMessage,
  { analysis, sample, model, verifiedBefore }: PlanRequest,
): Promise<CheckedPlan | NotPreparable> {
  const { transaction, caches } = check;
  const { sql } = parse;
  const { assignments, limitParameters } = analysis;
  const access = analysis.isWrite ? "write" : "read";
  const { parameterTypes, relations, fingerprint, hidesValues } = await transaction.prepare(
    parse,
    analysis.tables,
  );
  if (fingerprint.audits[access]) return "audited";
  if (relations.some(isUnsupportedRelation)) return "unsupported";
  if (relations.some(({ mayBeHidden }) => mayBeHidden)) return "search_path";

  const plan = parsePlan(await transaction.explain(parameterTypes.length));
  if (plan === undefined || !hasOnlyExactNodes(plan) || planNodes(plan).some(usesSystemTable))
    return "unsupported";

  // The poll is about to find the new object, and the statement is then checked again.
  if (relations.some((each) => isMissing(model, each))) return "check_failed";
  const { findings, functions } = reachedCode(model, sql, plan, relations);
  if (findings.has("foldable_function")) return "user_function";
  const hasTenantCode = findings.has("tenant");
  const functionQueries = changedFunctionQueries(model, functions);
  if (hasTenantCode) {
    if (verifiedBefore === undefined) return "user_function";
    const changed = await transaction.queryCatalog(functionQueries.find, `${verifiedBefore}`);
    if (changed.length > 0) return "check_failed";
  }

  const oids = relations.map(({ oid }) => oid);
  const columns = await caches.columns.get(transaction, oids);
  const isInsert = planNodes(plan).some(({ Operation }) => Operation === "Insert");
  if (embedsType(sql, isInsert, [...columns.values()].flat())) return "user_type";

  const scanned = scannedTables(plan).map((table) => keyOfTable(table));
  if (scanned.length > SCANS_MAX) return "plan_not_bounded";
  if (await mayBeInexact(check, plan, scanned)) return "inexact_index";
  const tables = await check.sizes.watch(transaction, [...new Set(scanned)]);
  if (tables === undefined) return "check_failed";
  const tablesVersion = versionOf(tables);
  const explained = { ...check, sql, parameterTypes, limitParameters, plan, tables };
  const obstacle = await comparePlans({ ...explained, hidesValues }, sample);
  if (obstacle !== undefined) return obstacle;

  const lastNonLiteral =
    /current_query/i.test(sql) || mayReadQueryText(model, findings)
      ? Number.POSITIVE_INFINITY
      : Math.max(analysis.lastNonValueParameter, await lastInterval(check, parameterTypes));
  const limited = await caches.limitedColumns.get(transaction, assignments.length > 0 ? oids : []);
  return {
    access,
    fingerprint,
    hasTenantCode,
    functionGuardSql: verifiedBefore === undefined ? undefined : functionQueries.fail,
    lastNonLiteral,
    valueLimits: valueLimitsOf(assignments, [...limited.values()].flat(), parameterTypes),
    plan: planKey(plan),
    tables,
    tablesVersion,
  };
}

/** The prefix is reserved, and includes temporary schemas. */
const isSystemSchema = (schema = ""): boolean =>
  /^"?pg_/.test(schema) || schema === "information_schema";

const isUnsupportedRelation = ({ type, schema }: ResolvedRelation): boolean =>
  !["table", "view", "materialized view"].includes(type) || isSystemSchema(schema);

const usesSystemTable = (node: PlanNode): boolean =>
  node["Relation Name"] !== undefined && isSystemSchema(node.Schema);

/**
 * Each connection makes its own plan, and plans again after CREATE INDEX. So this covers every plan
 * that the statement could get, not only the one that was explained.
 */
async function mayBeInexact(
  { transaction, caches }: Check,
  plan: PlanNode,
  tables: readonly string[],
): Promise<boolean> {
  if (tables.length === 0) return false;
  const operators = await caches.inexactOperators.get(transaction, [""]);
  if (usesOperator(plan, [...operators.values()].flat())) return true;
  const indexes = await caches.inexactIndexes.get(transaction, tables);
  return mayUseIndex(plan, [...indexes.values()].flat());
}

/** The model may omit ordinary tables. */
const isMissing = (
  model: DatabaseModel,
  { oid, type, hasRowSecurity }: ResolvedRelation,
): boolean => (type === "view" || hasRowSecurity) && !model.objects.relations.has(Number(oid));

/** A write is assumed to modify every relation that it names. */
function reachedCode(
  model: DatabaseModel,
  sql: string,
  plan: PlanNode,
  relations: readonly ResolvedRelation[],
): PlannedCode {
  const writes = planNodes(plan).filter(isWriteNode);
  const isWrite = writes.length > 0;
  const usesDefaults =
    writes.some(({ Operation }) => Operation !== "Update" && Operation !== "Delete") ||
    (isWrite && /\bdefault\b/i.test(sql));
  const oids = relations
    .filter(({ type, hasRowSecurity }) => isWrite || type === "view" || hasRowSecurity)
    .map(({ oid }) => Number(oid));
  return plannedCodeOf(model, oids, { isWrite, usesDefaults });
}

/**
 * The number of the last parameter of such a type, or 0. An interval literal is read with its column's
 * fields, such as `interval day`; a parameter is not.
 */
async function lastInterval({ transaction, caches }: Check, types: readonly number[]) {
  const userTypes = types.filter((oid) => oid >= FIRST_USER_OID).map(String);
  const areIntervals = await caches.intervalTypes.get(transaction, userTypes);
  return (
    types.findLastIndex((oid) => INTERVAL_OIDS.includes(oid) || areIntervals.get(`${oid}`)) + 1
  );
}

/** Audit triggers store current_query(), which would show parameters in place of the values. */
function mayReadQueryText(model: DatabaseModel, findings: PlannedCode["findings"]): boolean {
  if (findings.has("current_query")) return true;
  return (findings.has("trigger") || findings.has("user_function")) && readsQueryText(model);
}
