/** Asks the server whether a statement's generic plan is safe to share, without executing it. */
import { BackendRefused } from "../../../core/auth/client.ts";
import type { NotPreparable } from "../../../core/base/prepare_outcomes.ts";
import { embedsType } from "../../../core/sql/analysis/embedded_types.ts";
import { planBound, SCANS_MAX } from "../../../core/sql/analysis/plan_bound.ts";
import { largestLimit } from "../../../core/sql/analysis/plan_limits.ts";
import { UNBOUNDED } from "../../../core/sql/analysis/plan_scans.ts";
import {
  isWriteNode,
  type PlanNode,
  parsePlan,
  planKey,
  planNodes,
  scannedTables,
} from "../../../core/sql/analysis/plan_tree.ts";
import {
  type Assignment,
  type ValueLimit,
  valueLimitsOf,
} from "../../../core/sql/analysis/value_limits.ts";
import { qualifiedName, type RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend } from "../../../core/wire/frontend.ts";
import type { Backend } from "../../backend/backend.ts";
import { FIRST_USER_OID } from "../../catalog/catalog_filters.ts";
import type { DatabaseModel } from "../../catalog/database_model.ts";
import type { Access, Fingerprint } from "../../session/statements/plan_approval.ts";
import {
  INTERVAL_OIDS,
  intervalTypes,
  limitedColumns,
  tableFacts,
  typedColumns,
} from "./catalog_facts.ts";
import { type CodeFinding, codeFindingsOf, readsQueryText } from "./code_findings.ts";
import { FactsCache } from "./facts_cache.ts";
import { type ParseMessage, PlanTransaction, type ResolvedRelation } from "./plan_transaction.ts";

export type PlanRequest = {
  /** A complete Parse message for the unnamed statement, in the client's encoding. */
  readonly parse: Uint8Array;
  /** Every relation that the SQL names, as written. ASCII names only. */
  readonly tables: readonly RelationName[];
  readonly access: Access;
  readonly assignments: readonly Assignment[];
  /** That of the connection's server. */
  readonly model: DatabaseModel;
};

export type PlanVerdict =
  | {
      readonly kind: "bounded";
      /** Identifies the plan's node types, relations and indexes. */
      readonly plan: string;
      /** The plan is bounded only while a table stays small. */
      readonly dependsOnSize: boolean;
      /** Replacing literals with parameters could have a visible effect. */
      readonly needsLiterals: boolean;
      readonly fingerprint: Fingerprint;
      readonly valueLimits: readonly ValueLimit[];
    }
  | { readonly kind: "refused"; readonly reason: NotPreparable };

/** The first version with plan_cache_mode. */
const SERVER_MAJOR_MIN = 12;

const refused = (reason: NotPreparable): PlanVerdict => ({ kind: "refused", reason });

/** One per pool. */
export class PlanChecker {
  readonly #clock: () => number;
  #caches: Caches;

  constructor(clock: () => number) {
    this.#clock = clock;
    this.#caches = createCaches(clock);
  }

  /**
   * `backend` is idle and has the client's role and settings, and is left that way. Rejects only if
   * the connection has become unusable.
   */
  async check(backend: Backend, request: PlanRequest): Promise<PlanVerdict> {
    const parse = decodeFrontend(frameOf(request.parse));
    if (parse.kind !== "Parse" || !(backend.major >= SERVER_MAJOR_MIN))
      return refused("unsupported");
    const transaction = new PlanTransaction(backend);
    const { standardStrings } = backend;
    const check = { transaction, caches: this.#caches, model: request.model, standardStrings };
    const verdict = await judge(check, parse, request).catch((error: unknown) => {
      if (error instanceof BackendRefused) return refused("check_failed");
      throw error;
    });
    await transaction.end();
    return transaction.hasNotice ? refused("check_failed") : verdict;
  }

  /** Replaces the caches, so that a check in progress cannot store outdated facts. */
  clear(): void {
    this.#caches = createCaches(this.#clock);
  }
}

const createCaches = (clock: () => number) => ({
  tables: new FactsCache(tableFacts, clock),
  columns: new FactsCache(typedColumns, clock),
  limitedColumns: new FactsCache(limitedColumns, clock),
  intervalTypes: new FactsCache(intervalTypes, clock),
});
type Caches = ReturnType<typeof createCaches>;

type Check = {
  readonly transaction: PlanTransaction;
  readonly caches: Caches;
  readonly model: DatabaseModel;
  readonly standardStrings: boolean;
};
type Findings = ReadonlySet<CodeFinding>;

async function judge(
  check: Check,
  parse: ParseMessage,
  { tables, access, assignments }: PlanRequest,
): Promise<PlanVerdict> {
  const { parameterTypes, relations, fingerprint } = await check.transaction.prepare(parse, tables);
  if (fingerprint.audits[access]) return refused("audited");
  if (relations.some(isUnsupportedRelation)) return refused("unsupported");
  if (relations.some(({ mayBeHidden }) => mayBeHidden)) return refused("search_path");

  const plan = parsePlan(await check.transaction.explain(parameterTypes.length));
  if (plan === undefined || planNodes(plan).some(isUnsupportedNode)) return refused("unsupported");

  // The poll is about to find the new object, and the statement is then checked again.
  if (relations.some((each) => isMissing(check.model, each))) return refused("check_failed");
  const findings = reachedCode(check.model, parse.sql, plan, relations);
  if (findings.has("foldable_function")) return refused("user_function");

  const columns = await check.caches.columns.get(
    check.transaction,
    relations.map(({ oid }) => oid),
  );
  const isInsert = planNodes(plan).some(({ Operation }) => Operation === "Insert");
  if (embedsType(parse.sql, isInsert, [...columns.values()].flat())) return refused("user_type");

  // The count of a LIMIT in a view is not in the statement's text.
  const limit = findings.has("limit") ? UNBOUNDED : largestLimit(parse.sql, check.standardStrings);
  const bound = await boundOf(check, plan, limit);
  if (bound === "unbounded") return refused("plan_not_bounded");

  const needsLiterals =
    /current_query/i.test(parse.sql) ||
    (await hasInterval(check, parameterTypes)) ||
    mayReadQueryText(check.model, findings);
  const assigned = assignments.length === 0 ? [] : relations.map(({ oid }) => oid);
  const limited = await check.caches.limitedColumns.get(check.transaction, assigned);
  const valueLimits = valueLimitsOf(assignments, [...limited.values()].flat(), parameterTypes);
  const dependsOnSize = bound === "bounded_while_small";
  return {
    kind: "bounded",
    plan: planKey(plan),
    dependsOnSize,
    needsLiterals,
    fingerprint,
    valueLimits,
  };
}

/** The prefix is reserved, and includes temporary schemas. */
const isSystemSchema = (schema = ""): boolean =>
  /^"?pg_/.test(schema) || schema === "information_schema";

const isUnsupportedRelation = ({ type, schema }: ResolvedRelation): boolean =>
  !["table", "view", "materialized view"].includes(type) || isSystemSchema(schema);

const isUnsupportedNode = (node: PlanNode): boolean =>
  node["Node Type"] === "Foreign Scan" ||
  (node["Relation Name"] !== undefined && isSystemSchema(node.Schema));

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
): Findings {
  const writes = planNodes(plan).filter(isWriteNode);
  const isWrite = writes.length > 0;
  const usesDefaults =
    writes.some(({ Operation }) => Operation !== "Update" && Operation !== "Delete") ||
    (isWrite && /\bdefault\b/i.test(sql));
  const oids = relations
    .filter(({ type, hasRowSecurity }) => isWrite || type === "view" || hasRowSecurity)
    .map(({ oid }) => Number(oid));
  return codeFindingsOf(model, oids, { isWrite, usesDefaults });
}

async function boundOf({ transaction, caches }: Check, plan: PlanNode, limit: number) {
  const keys = scannedTables(plan).map(({ schema, name }) => JSON.stringify([schema, name]));
  if (keys.length > SCANS_MAX) return "unbounded";
  const tables = [...(await caches.tables.get(transaction, keys))].map(([key, facts]) => {
    const [schema, name]: [string, string] = JSON.parse(key);
    return [qualifiedName(schema, name).key, facts] as const;
  });
  return planBound(plan, new Map(tables), limit);
}

/** An interval literal is read with its column's fields, such as `interval day`; a parameter is not. */
async function hasInterval({ transaction, caches }: Check, types: readonly number[]) {
  if (types.some((oid) => INTERVAL_OIDS.includes(oid))) return true;
  const userTypes = types.filter((oid) => oid >= FIRST_USER_OID).map(String);
  return [...(await caches.intervalTypes.get(transaction, userTypes)).values()].includes(true);
}

/** Audit triggers store current_query(), which would show parameters in place of the values. */
function mayReadQueryText(model: DatabaseModel, findings: Findings): boolean {
  if (findings.has("current_query")) return true;
  return (findings.has("trigger") || findings.has("user_function")) && readsQueryText(model);
}
