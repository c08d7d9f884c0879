/**
 * Explains an existing routing decision for PGPOOL EXPLAIN ROUTE: the deciding rule and the catalog
 * lookups it used.
 */

import { anchoredPattern } from "../../core/base/posix_regex.ts";
import { findParam } from "../../core/config/parameters/params.ts";
import { formatValue } from "../../core/config/value.ts";
import type { RouteExplanation } from "../../core/reports/show/route.ts";
import type { ProxyReason, RouteReason } from "../../core/reports/view/route_reasons.ts";
import type {
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";
import type { Setting } from "../../core/sql/analysis/code/findings.ts";
import { READ_TRIMMED, READ_WITH_HINT } from "../../core/sql/analysis/read_bits.ts";
import { balancesAdaptively, primaryOf, redirectOf } from "./balance.ts";
import type {
  CatalogLookups,
  ColumnLookups,
  FunctionInfo,
  FunctionSessionEffect,
  RelationInfo,
  TemporaryLookups,
} from "./catalog_lookups.ts";
import { customSettingProblem } from "./custom_setting_reads.ts";
import { isWriter, withIndirectCalls } from "./functions.ts";
import { standbyProblem, unusedStandbys } from "./primary_reads.ts";
import type { NodesRoute, Route } from "./routes.ts";
import type { RoutingParams, RoutingRules } from "./rules.ts";
import { isTraced, type RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** Delegates lookups and records their results. */
export class RecordedLookups implements CatalogLookups {
  readonly #catalog: CatalogLookups;
  readonly #found = new Map<string, string>();
  readonly columns: ColumnLookups;
  readonly temporaries: TemporaryLookups = {
    has: (name) => {
      const info = this.#catalog.temporaries.has(name);
      if (info !== undefined) {
        this.#found.set(`temporary table ${name}`, info ? "exists" : "none in this session");
      }
      return info;
    },
    hasAny: () => {
      const info = this.#catalog.temporaries.hasAny();
      if (info !== undefined) {
        this.#found.set("temporary objects", info ? "exist" : "none in this session");
      }
      return info;
    },
  };

  constructor(catalog: CatalogLookups) {
    this.#catalog = catalog;
    this.columns = catalog.columns;
  }

  /** One line per successful lookup, sorted. */
  get found(): readonly string[] {
    return [...this.#found].map(([thing, what]) => `${thing}: ${what}`).sort();
  }

  relation(name: RelationName): RelationInfo | undefined {
    const info = this.#catalog.relation(name);
    if (info !== undefined) {
      this.#found.set(`table ${nameOf(name)}`, describeRelation(info));
    }
    return info;
  }

  indirectCalls(analysis: StatementAnalysis): readonly FunctionName[] | undefined {
    return this.#catalog.indirectCalls(analysis);
  }

  usesTimeIndirectly(analysis: StatementAnalysis): boolean {
    return this.#catalog.usesTimeIndirectly(analysis);
  }

  settingsReadBy(analysis: StatementAnalysis): readonly Setting[] {
    return this.#catalog.settingsReadBy(analysis);
  }

  function(name: FunctionName): FunctionInfo | undefined {
    const info = this.#catalog.function(name);
    if (info !== undefined) {
      const volatile = info.volatile ? "volatile" : "not volatile";
      // A volatile function stays on the primary in any case, so its locks do not matter.
      const effect =
        info.volatile && info.sessionEffect === "objects"
          ? ""
          : effectDescriptions[info.sessionEffect];
      this.#found.set(`function ${nameOf(name)}`, `${volatile}${effect && `, leaves ${effect}`}`);
    }
    return info;
  }
}

const effectDescriptions: { readonly [L in FunctionSessionEffect]: string } = {
  nothing: "",
  objects: "locks, cursors or the like in the session",
  transaction_settings: "settings in the transaction",
  settings: "settings in the session",
};

function describeRelation(relation: RelationInfo): string {
  const { systemCatalog, sequence, unlogged, callsVolatile, isUnreadable } = relation;
  if (isUnreadable) return "unknown";
  if (systemCatalog) return "system catalog";
  if (sequence) return "sequence";
  if (callsVolatile)
    return unlogged
      ? "unlogged, calls a volatile function"
      : "a view that calls a volatile function";
  return unlogged ? "unlogged" : "neither catalog nor unlogged";
}

const nameOf = ({ schema, name }: RelationName): string =>
  schema === undefined ? name : `${schema}.${name}`;

/** `session` is in the state after the decision, and has the node that was chosen. */
export function explainRoute(
  analysis: StatementAnalysis,
  sql: string,
  route: Exclude<Route, { kind: "lookup" }>,
  session: RoutingSession,
  view: RoutingView,
  lookups: RecordedLookups,
): RouteExplanation {
  const { why } = route;
  const context = { analysis, sql, session, view };
  return {
    class: classOf(analysis),
    allowedTarget:
      route.kind === "proxy" && why !== "failed_transaction" ? "pgpool" : targetOf(analysis, view),
    why,
    rule: route.kind === "nodes" ? ruleOf(route, context) : proxyRule(route.why),
    lookedUp: [...lookups.found, ...listMatches(why, context)],
  };
}

/** When PostgreSQL replicates, only a transaction block takes such a statement to a standby. */
const targetOf = ({ destination, onlySettings }: StatementAnalysis, { rules }: RoutingView) => {
  if (destination !== "both" || rules.replicates) return destination;
  return onlySettings ? "primary" : "either";
};

type ExplainContext = {
  readonly analysis: StatementAnalysis;
  readonly sql: string;
  readonly session: RoutingSession;
  readonly view: RoutingView;
};

const proxyRule = (why: ProxyReason): string =>
  why === "failed_transaction" ? "transaction status = failed" : "";

function ruleOf(route: NodesRoute, context: ExplainContext): string {
  const { analysis, sql, session, view } = context;
  const { rules, cluster } = view;
  const { params } = rules;
  switch (route.why) {
    case "raw_mode":
      return `backend_clustering_mode = ${cluster.mode}`;
    case "replicated":
      return `backend_clustering_mode = ${cluster.mode}, ${setting(params, "replicate_select")}`;
    case "target_primary":
      return "target = primary";
    case "target_standby":
      return "target = standby";
    case "no_standby":
      return noStandbyRule(context);
    case "load_balanced":
      return view.freshness !== undefined && !route.nodes.includes(primaryOf(cluster))
        ? `${loadBalanceRule(context)}; ${setting(params, "read_consistency")}: reads wait for WAL replay, up to ${fenceTimeout(params)}`
        : loadBalanceRule(context);
    case "load_balance_off":
      return setting(params, "load_balance_mode");
    case "not_a_read":
      return notReadRule(analysis, params);
    case "wrote_earlier":
    case "wrote_in_transaction":
      return setting(params, "disable_load_balance_on_write");
    case "read_write_transaction":
      return setting(params, "load_balance_transactions");
    case "written_lately":
      return recentWriteRule(context);
    case "not_replayed":
    case "other_standby":
      return notReplayedRule(context);
    case "faster_on_primary":
      return `${setting(params, "read_consistency")}; backend_weight${primaryOf(cluster)} = 0 would send it to a standby`;
    case "cold_start":
      return "track_table_mutation_cold_start_duration";
    case "dml_adaptive":
      return dmlAdaptiveRule(analysis, session, params);
    case "failed_transaction":
      return "transaction status = failed";
    case "serializable":
      return "transaction_isolation = serializable";
    case "one_snapshot":
      return "transaction_isolation = repeatable read";
    case "temporary_table":
      return setting(params, "check_temp_table");
    case "unlogged_table":
      return setting(params, "check_unlogged_table");
    case "query_pattern":
      return queryPatternRule(sql, params);
    case "writing_function":
      return writeFunctionRule(analysis, view);
    case "custom_setting":
      return customSettingProblem(analysis, view) ?? "";
    case "different_settings":
    case "unverified_standby":
      return unusedStandbys(session, view).join("; ");
    case "delayed":
      return delayRule(session, view);
    case "prepared_statement":
    case "prepared_again":
    case "unknown_statement":
      return preparedRule(analysis, session);
    case "system_catalog":
    case "unreadable_catalogs":
    case "sequence":
    case "asks_session":
    case "primary_only":
    case "set_on_primary":
    case "old_protocol":
    case "multi_statement":

    case "segment":
    case "backend_pid":
    case "transaction_id":
    case "open_on_primary":
    case "exclusive_lock":
    case "transaction_time":
    case "retried":
    case "unclean_stop":
      return "";
    case "read":
    case "write":
    case "row_lock":
    case "select_into":
    case "writing_with":
    case "explain":
    case "copy_in":
    case "cursor":
    case "notification":
    case "table_lock":
    case "two_phase":
    case "utility":
    case "unparsable":
    case "not_analysed":
    case "serializable_setting":
    case "snapshot_setting":
    case "read_write_setting":
    case "session_setting":
    case "transaction_control":
    case "pgpool_command":
      return "kind of statement";
  }
}

function setting(params: RoutingParams, name: keyof RoutingParams & string): string {
  const row = findParam(name);
  const value = params[name];
  const scalar = typeof value === "object" && !Array.isArray(value) ? undefined : value;
  return row === undefined || scalar === undefined
    ? name
    : `${name} = ${formatValue(row, scalar as Parameters<typeof formatValue>[1])}`;
}

function loadBalanceRule({ session, view }: ExplainContext): string {
  const { cluster, rules } = view;
  if (balancesAdaptively(session, rules)) return "backend_weight, load_balance_policy = adaptive";
  const drawn = rules.statementLevel ? "drawn for each statement" : "drawn for the session";
  const redirect = redirectOf(session, cluster, rules);
  if (redirect === undefined) return `backend_weight, ${drawn}`;
  const list = (["appName", "database", "user"] as const).find((name) =>
    rules.redirects[name].some(({ pattern }) => pattern === redirect.pattern),
  );
  const name = list === "appName" ? "app_name" : list;
  return `${name}_redirect_preference_list: ${redirect.node}(${redirect.ratio}), ${drawn}`;
}

const fenceTimeout = (params: RoutingParams): string =>
  `wal_fence_timeout = ${params.wal_fence_timeout}ms`;

function notReplayedRule({ session, view }: ExplainContext): string {
  const { params } = view.rules;
  const timedOut = `${setting(params, "read_consistency")}; node ${session.loadBalanceNode} has not confirmed WAL replay within ${fenceTimeout(params)}`;
  const mayHaveWritten = session.status !== "I" && !session.readOnlyTransaction;
  return mayHaveWritten ? `${timedOut}, or the transaction may have uncommitted writes` : timedOut;
}

function noStandbyRule({ session, view }: ExplainContext): string {
  const standbyCount = view.cluster.nodes.filter(({ port }) => port !== 0).length - 1;
  const unused = unusedStandbys(session, view);
  if (unused.length === standbyCount) return unused.join("; ");
  return "no standby was available when the session selected its load balance node";
}

function notReadRule(analysis: StatementAnalysis, params: RoutingParams): string {
  if (analysis.readBits === 0) return "kind of statement";
  if (analysis.readBits === READ_WITH_HINT) return "routing hint in a comment";
  const comments = setting(params, "allow_sql_comments");
  const trimmed = (analysis.readBits & READ_TRIMMED) !== 0;
  return trimmed ? `${comments}, ${setting(params, "ignore_leading_white_space")}` : comments;
}

function dmlAdaptiveRule(
  analysis: StatementAnalysis,
  session: RoutingSession,
  params: RoutingParams,
): string {
  const rule = setting(params, "disable_load_balance_on_write");
  const written = analysis.readTables.find(({ name }) => session.dmlTables.has(name.toLowerCase()));
  if (written !== undefined) return `${rule}; written: ${nameOf(written)}`;
  return `${rule}, ${setting(params, "dml_adaptive_object_relationship_list")}`;
}

function queryPatternRule(sql: string, params: RoutingParams): string {
  const text = sql.replaceAll('"', "");
  const item = firstMatching(params.primary_routing_query_pattern_list, text);
  return `primary_routing_query_pattern_list: ${item ?? ""}`;
}

const firstMatching = (items: readonly string[], text: string): string | undefined =>
  items.find((item) => anchoredPattern(item)?.test(text) === true);

function writeFunctionRule(analysis: StatementAnalysis, view: RoutingView): string {
  const { rules, catalog } = view;
  const { calledFunctions, readTables } = analysis;
  const writer = withIndirectCalls(calledFunctions, analysis, catalog).find(
    (called) => isWriter(called, rules, catalog) !== false,
  );
  if (writer === undefined) {
    const calling = readTables.find((table) => catalog.relation(table)?.callsVolatile === true);
    return calling === undefined ? "" : `a view calls a volatile function: ${nameOf(calling)}`;
  }
  const name = nameOf(writer);
  const { params } = rules;
  const info = catalog.function(writer);
  if (usesFunctionLists(rules) && info !== undefined && info.sessionEffect !== "nothing") {
    return `${name} leaves ${effectDescriptions[info.sessionEffect]}`;
  }
  if (rules.readOnlyFunctions !== undefined) return `read_only_function_list does not name ${name}`;
  if (rules.writeFunctions === undefined)
    return `pg_proc.provolatile = v for a function named ${name}, or for one that it calls`;
  return `write_function_list: ${firstMatching(params.write_function_list, name) ?? ""}`;
}

function recentWriteRule({ analysis, view }: ExplainContext): string {
  const table = analysis.readTables.find(({ name }) => view.writes.isStale(name));
  const what = setting(view.rules.params, "disable_load_balance_on_write");
  return table === undefined ? what : `${what}; written: ${table.name}`;
}

function delayRule(session: RoutingSession, view: RoutingView): string {
  const { cluster, rules } = view;
  const id = session.loadBalanceNode;
  const node = id === undefined ? undefined : cluster.nodes[id];
  if (node === undefined) return "";
  const { params } = rules;
  if (node.noLoadBalance || node.isSuperseded)
    return `node ${id} ${standbyProblem(node, session, view)}`;
  if (node.delay === Number.POSITIVE_INFINITY) return `the delay of node ${id} is not known`;
  return node.delayByTime
    ? `${setting(params, "delay_threshold_by_time")}; node ${id}: ${node.delay / 1_000_000} s`
    : `${setting(params, "delay_threshold")}; node ${id}: ${node.delay} bytes`;
}

function preparedRule({ statement }: StatementAnalysis, session: RoutingSession): string {
  const names =
    statement.kind === "execute" || statement.kind === "deallocate" || statement.kind === "prepare";
  if (!names || statement.name === undefined) return "";
  const { name } = statement;
  const nodes = session.statements.infoOf(name)?.nodes;
  return `statement "${name}": ${nodes === undefined ? "unknown" : `prepared on node ${nodes.join(", ")}`}`;
}

/** Results from the configured function lists, which replace catalog lookups. */
function listMatches(
  why: RouteReason | ProxyReason,
  { analysis, session, view }: ExplainContext,
): readonly string[] {
  if (!listReasons.has(why)) return [];
  const { rules } = view;
  const functions = usesFunctionLists(rules)
    ? analysis.calledFunctions.map((called) => {
        const writes = isWriter(called, rules, view.catalog) !== false;
        return `function ${nameOf(called)}: ${writes ? "may write" : "only reads"}, by its list`;
      })
    : [];
  if (rules.checkTemporary !== "trace") return functions;
  const traced = analysis.maybeTemporary.map(({ name }) => {
    return `temporary table ${name}: ${isTraced(session, name) ? "created by this session" : "none seen"}`;
  });
  return [...traced, ...functions];
}

const usesFunctionLists = (rules: RoutingRules): boolean =>
  rules.readOnlyFunctions !== undefined || rules.writeFunctions !== undefined;

/** Reasons for which these lists are used. */
const listReasons: ReadonlySet<RouteReason | ProxyReason> = new Set([
  "load_balanced",
  "no_standby",
  "not_replayed",
  "faster_on_primary",
  "other_standby",
  "delayed",
  "different_settings",
  "unverified_standby",
  "custom_setting",
  "writing_function",
  "temporary_table",
  "dml_adaptive",
] as const);

/** The name of the statement in SQL, and whether other statements follow. */
function classOf(analysis: StatementAnalysis): string {
  const first = verbOf(analysis.statement);
  return analysis.multiStatement ? `${first}, and more` : first;
}

function verbOf(statement: StatementAnalysis["statement"]): string {
  switch (statement.kind) {
    case "select":
    case "show":
    case "prepare":
    case "execute":
    case "deallocate":
    case "pgpool":
      return statement.kind.toUpperCase();
    case "empty":
    case "unparsable":
      return statement.kind;
    case "write":
      return statement.verb.toUpperCase();
    case "copy":
      return statement.fromClient ? "COPY FROM" : "COPY TO";
    case "transaction":
      return toKeywords(
        statement.control.kind === "two_phase" ? statement.control.step : statement.control.kind,
      );
    case "set":
      return statement.form.startsWith("reset") ? "RESET" : "SET";
    case "discard":
      return `DISCARD ${statement.target.toUpperCase()}`;
    case "explain":
      return statement.analyze ? "EXPLAIN ANALYZE" : "EXPLAIN";
    case "create_temp_table":
      return "CREATE TEMPORARY TABLE";
    case "drop_table":
      return "DROP TABLE";
    case "listen":
      return statement.listens ? "LISTEN" : "UNLISTEN";
    case "other":
      return toKeywords(statement.tag.replace(/Stmt$/, "").replace(/(?<=[a-z])(?=[A-Z])/g, "_"));
  }
}

const toKeywords = (name: string): string => name.replaceAll("_", " ").toUpperCase();
