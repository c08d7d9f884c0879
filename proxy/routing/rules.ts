/**
 * The parameters for routing, converted once for each configuration, and again for a session that changes
 * one with PGPOOL SET.
 */

import { anchoredPattern } from "../../core/base/posix_regex.ts";
import { replicates } from "../../core/base/state.ts";
import type { Config, Redirect } from "../../core/config/schema.ts";
import {
  READ_AS_WRITTEN,
  READ_TRIMMED,
  READ_WITH_COMMENTS,
} from "../../core/sql/analysis/read_bits.ts";
import { RouteTable } from "./routes.ts";

/** Property names are parameter names. */
export type RoutingParams = Pick<
  Config,
  | "load_balance_mode"
  | "load_balance_policy"
  | "load_balance_transactions"
  | "statement_level_load_balance"
  | "allow_sql_comments"
  | "read_consistency"
  | "wal_fence_timeout"
  | "ignore_leading_white_space"
  | "read_only_function_list"
  | "write_function_list"
  | "primary_routing_query_pattern_list"
  | "disable_load_balance_on_write"
  | "dml_adaptive_object_relationship_list"
  | "check_temp_table"
  | "check_unlogged_table"
  | "relcache_query_target"
  | "delay_threshold"
  | "delay_threshold_by_time"
  | "prefer_lower_delay_standby"
  | "insert_lock"
  | "replicate_select"
  | "backend_clustering_mode"
  | "redirects"
>;

export type RoutingRules = {
  readonly loadBalance: boolean;
  /** The route reason of reads while `loadBalance` is false. */
  readonly unbalancedReason: "load_balance_off" | "target_primary";
  readonly statementLevel: boolean;
  /** Whether load_balance_policy = adaptive applies under the other parameters. */
  readonly isAdaptive: boolean;
  /** False if read-write transaction blocks stay on the primary. */
  readonly balancesAllBlocks: boolean;
  /** Which bit of `StatementAnalysis.readBits` says that a statement is a read. */
  readonly readBit: number;
  /** At most one of the two lists is set: read_only_function_list comes before write_function_list. */
  readonly readOnlyFunctions: readonly RegExp[] | undefined;
  readonly writeFunctions: readonly RegExp[] | undefined;
  readonly primaryPatterns: readonly RegExp[];
  readonly onWrite: RoutingParams["disable_load_balance_on_write"];
  readonly dmlAdaptive: boolean;
  /** dml_adaptive_global: tables that any session has written recently are read on the primary. */
  readonly tracksWrites: boolean;
  /** dml_adaptive_object_relationship_list: from the lower-case name to what depends on it. */
  readonly dependentsOfTable: ReadonlyMap<string, string>;
  readonly dependentsOfFunction: ReadonlyMap<string, string>;
  readonly checkTemporary: "catalog" | "trace" | "none";
  readonly checkUnlogged: boolean;
  /** Whether the catalogs are read on the load-balance node instead of the primary. */
  readonly looksUpOnReadNode: boolean;
  /** 0 means no limit. */
  readonly delayMaxBytes: number;
  /** 0 means no limit. */
  readonly delayMaxMicroseconds: number;
  readonly preferLowerDelay: boolean;
  /** Whether pgpool itself replicates. */
  readonly replicates: boolean;
  readonly replicateSelect: boolean;
  /** Serializes INSERTs into tables that use a sequence. */
  readonly insertLock: boolean;
  readonly redirects: {
    readonly user: readonly Redirect[];
    readonly database: readonly Redirect[];
    readonly appName: readonly Redirect[];
  };
  readonly routes: RouteTable;
  /** The original parameters, for EXPLAIN ROUTE. */
  readonly params: RoutingParams;
};

export function routingRules(params: RoutingParams): RoutingRules {
  const readOnlyFunctions = patterns(params.read_only_function_list);
  const writeFunctions = patterns(params.write_function_list);
  const dependents = dependentsOf(params.dml_adaptive_object_relationship_list);
  const mode = params.backend_clustering_mode;
  const onWrite = params.disable_load_balance_on_write;
  return {
    loadBalance: params.load_balance_mode,
    unbalancedReason: "load_balance_off",
    statementLevel: params.statement_level_load_balance,
    isAdaptive:
      params.load_balance_policy === "adaptive" &&
      params.load_balance_mode &&
      !params.statement_level_load_balance &&
      mode !== "raw" &&
      !replicates({ mode }),
    balancesAllBlocks:
      params.load_balance_transactions === "all" || mode === "raw" || replicates({ mode }),
    readBit: readBitOf(params),
    readOnlyFunctions: readOnlyFunctions.length > 0 ? readOnlyFunctions : undefined,
    writeFunctions:
      readOnlyFunctions.length === 0 && writeFunctions.length > 0 ? writeFunctions : undefined,
    primaryPatterns: patterns(params.primary_routing_query_pattern_list),
    onWrite,
    dmlAdaptive: onWrite === "dml_adaptive" || onWrite === "dml_adaptive_global",
    tracksWrites: onWrite === "dml_adaptive_global",
    dependentsOfTable: dependents.tables,
    dependentsOfFunction: dependents.functions,
    checkTemporary: params.check_temp_table,
    checkUnlogged: params.check_unlogged_table,
    looksUpOnReadNode: params.relcache_query_target === "load_balance_node",
    delayMaxBytes: params.delay_threshold,
    delayMaxMicroseconds: params.delay_threshold_by_time * 1000,
    preferLowerDelay: params.prefer_lower_delay_standby,
    replicates: replicates({ mode }),
    replicateSelect: params.replicate_select,
    insertLock: params.insert_lock,
    redirects: params.redirects,
    routes: new RouteTable(),
    params,
  };
}

function readBitOf(params: RoutingParams): number {
  if (params.allow_sql_comments) return READ_WITH_COMMENTS;
  return params.ignore_leading_white_space ? READ_TRIMMED : READ_AS_WRITTEN;
}

/** Invalid regular expressions were rejected when the configuration was loaded. */
function patterns(items: readonly string[]): readonly RegExp[] {
  return items.map(anchoredPattern).filter((pattern) => pattern !== undefined);
}

/**
 * Reads dml_adaptive_object_relationship_list: pairs `left:right`, where `name()` is a function. If
 * a left name is repeated only the first pair counts, as in Pgpool-II.
 */
function dependentsOf(list: string): {
  readonly tables: ReadonlyMap<string, string>;
  readonly functions: ReadonlyMap<string, string>;
} {
  const tables = new Map<string, string>();
  const functions = new Map<string, string>();
  for (const item of list.split(",")) {
    const colon = item.indexOf(":");
    if (colon < 0) continue;
    const left = item.slice(0, colon).trim().toLowerCase();
    const right = nameOnly(
      item
        .slice(colon + 1)
        .trim()
        .toLowerCase(),
    );
    const names = isFunction(left) ? functions : tables;
    if (!names.has(nameOnly(left))) names.set(nameOnly(left), right);
  }
  return { tables, functions };
}

const isFunction = (token: string): boolean => token.length > 3 && token.endsWith("()");
const nameOnly = (token: string): string => (isFunction(token) ? token.slice(0, -2) : token);
