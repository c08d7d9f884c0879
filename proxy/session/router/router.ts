/**
 * Routing for one session. Combines proxy/routing with the session state, the current cluster and
 * rules, and cached catalog entries.
 */

import type { Log, Random } from "../../../core/base/ports.ts";
import { writableSet } from "../../../core/base/shared_empty.ts";
import { type ClusterState, type NodeId, roleOf } from "../../../core/base/state.ts";
import { isBalanced } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isChained } from "../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { InferredState } from "../../catalog/lookups/inferred_state.ts";
import type { RelationCache } from "../../catalog/lookups/relcache.ts";
import type { SessionCatalog } from "../../catalog/lookups/session_catalog.ts";
import type { StatementParser } from "../../parser/parser.ts";
import { endsWithTransaction, looksStateless, mayCreateTemporary } from "../../protocol/effects.ts";
import { isAllowedWhenAborted } from "../../protocol/transaction_ends.ts";
import { chooseAdaptively, type PoolLoads } from "../../routing/adaptive_balance.ts";
import {
  balancesAdaptively,
  chooseLoadBalanceNode,
  primaryOf,
  seededRandom,
} from "../../routing/balance.ts";
import { endFunctionEffects, takeCreatedTempFlag } from "../../routing/executed_functions.ts";
import type { SessionFence } from "../../routing/freshness.ts";
import { withIndirectCalls } from "../../routing/functions.ts";
import { onlySetsLocally } from "../../routing/local_settings.ts";
import { previewRoute, type RoutePreview } from "../../routing/preview.ts";
import type { RecentWrites } from "../../routing/recent_writes.ts";
import type { RecentlyWritten } from "../../routing/recently_written.ts";
import { decideRoute, type Protocol } from "../../routing/route.ts";
import type { Route } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import {
  areWritesTransactionScoped,
  RoutingSession,
  recordBoundarySent,
  recordPartialSuccess,
  recordSuccess,
  recordWriteSent,
} from "../../routing/session_routing.ts";
import { SettingComparisons } from "../../routing/setting_comparisons.ts";
import { acquiresSnapshot } from "../../routing/snapshot_routing.ts";
import { expectedNode, mayBeginOnStandby } from "../../routing/transaction_blocks.ts";
import type { RoutingView } from "../../routing/view.ts";
import { recordWrittenTables, takeChanged, takeCommitted } from "../../routing/written_tables.ts";
import type { BeginModes, ClientTransaction } from "../../transaction/client_transaction.ts";
import { StatementRegistry } from "../statements/statement_registry.ts";
import { CatalogQueries } from "./catalog_queries.ts";
import type { SharedRouteCaches } from "./route_cache.ts";
import { logChoice, logNotBalanced } from "./route_log.ts";
import { routeOfDuplicateName, routeOfPid } from "./route_overrides.ts";
import { SessionCluster } from "./session_cluster.ts";
import { isOn, SqlDecoder } from "./sql_decoder.ts";
import { StatelessRoutes } from "./stateless_routes.ts";
import { StatementRewriter } from "./statement_rewriter.ts";

/** The engine state used by routing, re-read for each decision. */
export interface RoutingEngine {
  readonly parser: StatementParser;
  readonly state: ClusterState;
  readonly rules: RoutingRules;
  readonly relcache: RelationCache;
  readonly writes: RecentWrites;
  readonly random: Random;
  /** The time of the last tick, in milliseconds. */
  readonly coarseNow: number;
  /** The node of the active or pooled connection with this backend PID. */
  nodeOfPid(pid: number): NodeId | undefined;
  /** The routes that sessions share until their state changes. */
  readonly sharedRoutes?: SharedRouteCaches | undefined;
  /** See `EngineControl.compareSettings`. */
  compareSettings?(names: readonly string[]): void;
  /** Redacts passwords for logging. */
  redact?(sql: string): string;
}

interface RoutedRequests {
  /** True while the primary has a transaction of the client, or an in-flight message may begin one. */
  readonly isBoundToNode: boolean;
  /** True in a block that has no connection to the primary. */
  readonly defersPrimary?: boolean;
  /** See `RoutingView.mayBeEvicted`. */
  readonly mayBeEvicted?: boolean;
}

export class SessionRouter extends SqlDecoder {
  readonly #engine: RoutingEngine;
  readonly session: RoutingSession;
  readonly statements = new StatementRegistry();
  /** Cached table and function metadata, including session-local objects. */
  readonly catalog: SessionCatalog;
  readonly #writes: RecentlyWritten;
  readonly #cluster: SessionCluster;
  readonly #comparisons: SettingComparisons;
  readonly lookups: CatalogQueries;
  readonly stateless: StatelessRoutes;
  /** Undefined in a shared pool, which inspects its connections instead. */
  readonly inferredState: InferredState | undefined;
  /** Used only in native replication. */
  get rewriter(): StatementRewriter {
    this.#rewriter ??= new StatementRewriter({
      statements: this.statements,
      catalog: this.catalog,
      parser: this.#engine.parser,
      rules: () => this.rules,
      analysis: (sql) => this.analysis(sql),
    });
    return this.#rewriter;
  }
  #rewriter: StatementRewriter | undefined;

  constructor(options: {
    readonly engine: RoutingEngine;
    readonly user: string;
    readonly database: string;
    readonly applicationName: string;
    /** The nodes with a connection of the session. */
    readonly nodes: readonly NodeId[];
    /** The connections were reset, so they have no temporary tables. */
    readonly reset?: boolean;
    readonly startsSerializable?: boolean;
    readonly balanceSeed?: number | undefined;
    readonly releasesConnections?: boolean;
    readonly log?: Log;
  }) {
    super();
    this.#log = options.log;
    this.#engine = options.engine;
    this.#comparisons = new SettingComparisons(options.engine);
    this.session = new RoutingSession(options, this.statements);
    this.catalog = options.engine.relcache.session(options.database, this);
    this.#cluster = new SessionCluster(options.engine, this);
    this.lookups = new CatalogQueries({
      session: this.session,
      catalog: this.catalog,
      cluster: this.#cluster,
      clock: options.engine.relcache.clock,
      log: options.log,
    });
    this.#writes = options.engine.writes.of(options.database);
    for (const { id } of options.engine.state.nodes) {
      if (!options.nodes.includes(id)) this.#excludeNode(id);
    }
    const { state, rules, random } = options.engine;
    if (state.mode !== "raw") {
      const draws = options.balanceSeed === undefined ? random : seededRandom(options.balanceSeed);
      this.session.loadBalanceNode = chooseLoadBalanceNode(this.session, state, rules, draws);
      logChoice(this.#log, this.session.loadBalanceNode);
    }
    this.catalog.temporaries.arePossible = options.reset !== true;
    const { loadBalanceNode, lostNodes } = this.session;
    const { sharedRoutes } = options.engine;
    const hasDefaultState =
      options.reset === true && lostNodes.size === 0 && !options.startsSerializable;
    const shared =
      hasDefaultState && loadBalanceNode !== undefined
        ? sharedRoutes?.of(options.database, loadBalanceNode)
        : undefined;
    this.stateless = new StatelessRoutes(this, options.engine, shared);
    if (!this.session.usesTransactionPooling) {
      this.inferredState = new InferredState(this.catalog, this.stateless);
      this.session.inferredState = this.inferredState;
    }
  }

  lastRouted: StatementAnalysis | undefined;

  /** Undefined if `read_consistency` is `eventual`. */
  fence: SessionFence | undefined;

  /** Overrides the rules after PGPOOL SET; undefined restores the global ones. */
  useRules(rules: RoutingRules | undefined): void {
    this.stateless.invalidate();
    this.#sessionRules = rules;
  }
  #sessionRules: RoutingRules | undefined;

  get rules(): RoutingRules {
    return this.#sessionRules ?? this.#engine.rules;
  }

  get loadBalanceNode(): NodeId | undefined {
    return this.session.loadBalanceNode;
  }

  /** The session must be between two transactions, and the node must have its settings. */
  moveReads(node: NodeId): void {
    this.stateless.invalidate();
    this.session.loadBalanceNode = node;
    logChoice(this.#log, node);
  }

  get isAdaptive(): boolean {
    return balancesAdaptively(this.session, this.rules);
  }

  chooseReadNode(loads: PoolLoads): NodeId | undefined {
    const { state, random } = this.#engine;
    return chooseAdaptively(this.session, state, this.rules, loads, random());
  }

  /** Like `moveReads`, but keeps the cached routes of the previous node. */
  switchReadNode(node: NodeId): void {
    const from = this.session.loadBalanceNode;
    if (from === undefined) this.stateless.invalidate();
    else this.stateless.switchReadNode(from, node);
    this.session.loadBalanceNode = node;
    logChoice(this.#log, node);
  }

  get isBoundToNode(): boolean {
    return this.requests?.isBoundToNode ?? this.session.status !== "I";
  }

  get transaction(): ClientTransaction {
    return this.session;
  }

  /** The latest state of the cluster, even in the middle of a transaction. */
  get cluster(): ClusterState {
    return this.#engine.state;
  }

  get primary(): NodeId | undefined {
    return this.#cluster.primary;
  }

  /** The write node of the last decision. Defined even while `primary` is unknown. */
  get routedPrimary(): NodeId {
    return primaryOf(this.#cluster.state);
  }

  /** A standby serves only for routing, since the query cache needs the latest definitions. */
  get modelNode(): NodeId {
    const { loadBalanceNode } = this.session;
    const usesReader =
      (this.rules.looksUpOnReadNode ||
        this.requests?.defersPrimary === true ||
        this.lookups.avoidsPrimary) &&
      this.replaysWal &&
      !this.catalog.visibility.ranDdl &&
      !this.tracksChanges;
    return usesReader && loadBalanceNode !== undefined ? loadBalanceNode : this.routedPrimary;
  }

  /** Set if the session reports its changes to the query cache. */
  tracksChanges = false;

  get needsModel(): boolean {
    return this.rules.replicates;
  }

  get routesByCatalog(): boolean {
    return this.#cluster.state.nodes.length > 1 || this.tracksChanges;
  }

  get snapshotIsOld(): boolean {
    return this.lookups.snapshotIsOld;
  }

  /** Whether the last decision has used the latest state of the cluster. */
  get hasFollowedCluster(): boolean {
    return this.#cluster.state === this.#engine.state;
  }

  /** Whether `decide` may write to the log. */
  get logsDecisions(): boolean {
    return this.#log?.enabled("DEBUG1") === true;
  }

  /**
   * Call after the session moves to a new primary, so that routes during the next failover do not
   * use the old one.
   */
  followCluster(): void {
    this.#cluster.follow();
  }

  analysis(sql: string): StatementAnalysis {
    const { parser, rules } = this.#engine;
    if (rules.replicates) return parser.fullAnalysis(sql, this.standardStrings);
    return parser.analysis(sql, this.standardStrings);
  }

  /** The prepared statements that a query runs with EXECUTE. */
  executedBy({ executed }: StatementAnalysis): { analysis: StatementAnalysis; sql: string }[] {
    return executed.flatMap((name) => {
      const { sql } = this.statements.bySql(name) ?? this.statements.parsedNamed(name) ?? {};
      return sql === undefined ? [] : { analysis: this.analysis(sql), sql };
    });
  }

  get parserWork(): number {
    return this.#engine.parser.work;
  }

  /** A pattern matching queries with the same route, if there is one. */
  patternOf(sql: string): Uint8Array | undefined {
    return this.standardStrings ? this.#engine.parser.patternOf(sql) : undefined;
  }

  /** Analyzes a long query from its prefix alone. */
  analyzePrefix(prefix: string): StatementAnalysis {
    return this.#engine.parser.analyzePrefix(prefix);
  }

  decide(analysis: StatementAnalysis, sql: string, protocol: Protocol): Route {
    this.lastRouted = analysis;
    this.#comparisons.onStatement(analysis);
    const cluster = this.#cluster.follow();
    if (this.fence?.lacksPrimary(analysis, cluster)) return rejectWithoutPrimary;
    this.lookups.beforeDecision();
    this.#checkTempTables();
    const view = this.#view(cluster);
    const { selectionCount } = this.session;
    const route =
      this.#routeOverride(analysis, protocol) ?? decideRoute(analysis, sql, this.session, view);
    if (this.session.selectionCount !== selectionCount) {
      this.stateless.invalidate();
      logChoice(this.#log, this.session.loadBalanceNode);
    }
    if (route.kind === "nodes" && route.notBalanced !== undefined) {
      // The function may be called by a view, which the SQL does not reveal.
      if (route.why === "writing_function") {
        if (this.fence !== undefined && this.session.hasBegun) this.session.recordWrite("data");
        if (!this.catalog.temporaries.arePossible) this.stateless.invalidate();
        this.catalog.temporaries.recordChange("created");
      }
      if (this.#log?.enabled("DEBUG1"))
        logNotBalanced(this.#log, route, analysis, this.#writes, this.#engine.redact?.(sql) ?? sql);
    }
    // A view's function may create a temporary table, regardless of why the read goes to the
    // primary.
    if (route.kind === "nodes" && !isBalanced(route.why) && analysis.readTables.length > 0)
      this.catalog.temporaries.recheck();
    if (route.kind !== "lookup") this.lookups.afterDecision();
    else {
      this.lookups.onLookups(analysis, route.lookups);
      // The result may be cached until the next write, which therefore must not take the fast path.
      if (route.lookups.some(({ kind }) => kind === "temporary")) this.stateless.invalidate();
    }
    // Count the retry even if refreshed metadata now gives another reason for the primary.
    if (
      this.session.isRetrying &&
      route.kind === "nodes" &&
      (route.notBalanced !== undefined || analysis.statement.kind === "execute")
    )
      return { ...route, why: "retried" };
    return route;
  }

  /** Everything beyond the session on which a decision depends. */
  #view(cluster: ClusterState): RoutingView {
    const { random } = this.#engine;
    const { catalog, fence: freshness } = this;
    const [writes, comparisons] = [this.#writes, this.#comparisons];
    const mayBeEvicted = this.requests?.mayBeEvicted === true;
    return {
      cluster,
      rules: this.rules,
      random,
      catalog,
      writes,
      freshness,
      comparisons,
      mayBeEvicted,
    };
  }

  /** Whether the settings may treat functions in a stateless read as writes. */
  get tracksCalls(): boolean {
    const { onWrite, tracksWrites } = this.rules;
    return tracksWrites || onWrite === "always";
  }

  /** Whether a write can affect read routing beyond its transaction, or per table. */
  get writesAffectRouting(): boolean {
    const rules = this.rules;
    return rules.tracksWrites || rules.dmlAdaptive || !areWritesTransactionScoped(rules);
  }

  /** Whether a block that begins with these modes may read on a standby first. */
  mayBeginOnStandby(modes: BeginModes): boolean {
    return mayBeginOnStandby(modes, this.session, this.#engine.state, this.rules);
  }

  /** The node on which the open block's next read would probably run. */
  get expectedNode(): NodeId {
    return expectedNode(this.session, this.#view(this.#cluster.follow()));
  }

  readonly #log: Log | undefined;

  /**
   * Explains the route that `decide` would return, without side effects. Lookups are handled as for
   * `decide`.
   */
  preview(analysis: StatementAnalysis, sql: string, protocol: Protocol): RoutePreview {
    this.catalog.model.isDeciding = true;
    this.#checkTempTables();
    const view = { ...this.#view(this.#cluster.follow()), isPreview: true };
    const routeOverride = this.#routeOverride(analysis, protocol);
    const preview = previewRoute(analysis, sql, this.session, view, routeOverride);
    if (preview.kind !== "lookup") this.lookups.afterPreview();
    return preview;
  }

  /** Whether the other nodes replay the WAL of the primary. */
  get replaysWal(): boolean {
    return this.#engine.state.mode === "streaming_replication";
  }

  /** The role as SHOW pool_nodes shows it. */
  roleOf(node: NodeId): string {
    return roleOf(this.#engine.state, node);
  }

  #routeOverride(analysis: StatementAnalysis, protocol: Protocol): Route | undefined {
    if (this.session.failed) return undefined;
    const { routes } = this.rules;
    return analysis.signalledPid === undefined
      ? routeOfDuplicateName(analysis, this.statements, this.#cluster.state, this.session, routes)
      : routeOfPid(analysis, protocol, this.#engine, routes);
  }

  /** Set once the session exists. */
  requests: RoutedRequests | undefined;

  acceptAnyNode(): void {
    this.stateless.invalidate();
    this.#cluster.acceptAnyNode();
  }

  onClusterChanged(): void {
    this.#cluster.onClusterChanged();
  }

  /** Whether statements outside of a transaction may go elsewhere because of this statement. */
  #mayChangeRoutes(analysis: StatementAnalysis): boolean {
    const { isStatelessRead, calledFunctions } = analysis;
    if (isStatelessRead && calledFunctions.length === 0 && this.session.status === "I")
      return false;
    const isShow = analysis.statement.kind === "show" && !analysis.multiStatement;
    const hasNoSessionEffect = endsWithTransaction(analysis) || isShow || looksStateless(analysis);
    return !hasNoSessionEffect || this.writesAffectRouting;
  }

  /** Like `onSent`, for a stateless statement that may have bypassed this router. */
  onStatelessSent(analysis: StatementAnalysis, node: NodeId): void {
    if (acquiresSnapshot(analysis)) this.session.recordSnapshot(node);
    this.onSent(analysis);
  }

  onSent(analysis: StatementAnalysis): void {
    this.lastRouted = analysis;
    const mayCreate = mayCreateTemporary(analysis) && !onlySetsLocally(analysis);
    if ((mayCreate && !this.catalog.temporaries.arePossible) || this.#mayChangeRoutes(analysis))
      this.stateless.invalidate();
    if (mayCreate) this.catalog.temporaries.recordChange("created");
    else if (discardsAll(analysis.statement)) this.catalog.temporaries.recordChange("discarded");
    this.inferredState?.onSent(analysis);
    this.catalog.invalidation.onSent(analysis);
    this.lookups.onSent(analysis, this.statements);
    if (isAllowedWhenAborted(analysis)) this.catalog.temporaries.recheck();
    this.session.serializable.onSent(analysis, this.session.hasBegun);
    recordWrittenTables(this.session, analysis, this.rules);
    recordWriteSent(this.session, analysis, this.rules);
    if (!this.rules.replicates) recordBoundarySent(this.session, analysis);
  }

  /** Lets later statements be routed while this BEGIN is pending. `onDone` must still follow. */
  assumeBegun(analysis: StatementAnalysis): void {
    recordSuccess(this.session, analysis, this.rules, this.catalog);
  }

  override onParameterStatus(frame: Uint8Array): string {
    const name = super.onParameterStatus(frame);
    if (name === "default_transaction_read_only") this.setReadOnlyDefault(frame);
    return name;
  }

  /** `frame` is the ParameterStatus for default_transaction_read_only, if the server sends one. */
  setReadOnlyDefault(frame: Uint8Array | undefined): void {
    const isReadOnly = frame !== undefined && isOn(frame);
    if (isReadOnly !== this.session.isReadOnlyByDefault) this.stateless.invalidate();
    this.session.isReadOnlyByDefault = isReadOnly;
  }

  onReady(status: TransactionStatus): void {
    this.session.onReady(status);
    // In a pipeline each statement can be a separate transaction with separate changes.
    if (!this.session.hasBegun) this.catalog.invalidation.transactionEnded();
  }

  onTransactionOver(): void {
    if (this.session.failed || this.session.wasOpen) this.stateless.invalidate();
    this.session.onTransactionOver();
    if (this.session.executedFunctions.size > 0) endFunctionEffects(this.session);
  }

  onDone(analysis: StatementAnalysis, nodes: readonly NodeId[]): void {
    if (this.#mayChangeRoutes(analysis)) this.stateless.invalidate();
    const rules = this.rules;
    const { failed } = this.session;
    this.statements.onSqlDone(analysis, nodes, this.catalog, this.#rewriter?.rewritten);
    recordSuccess(this.session, analysis, rules, this.catalog);
    // A function has not been looked up yet, or may have changed session state.
    if (
      this.session.executedFunctions.size > 0 &&
      withIndirectCalls(analysis.userFunctions, analysis, this.catalog).length > 0
    )
      this.stateless.invalidate();
    if (this.session.mayHaveCreatedTemp) this.#checkTempTables();
    if (!this.session.hasBegun) this.session.serializable.onCommitted(analysis);
    if (rules.dmlAdaptive) this.#recordTables(analysis, failed);
    this.catalog.invalidation.onSuccess(
      analysis,
      this.session.hasBegun && !isChained(analysis.statement),
    );
  }

  /** The query string failed, but effects before the error may persist. */
  onPartialSuccess(analysis: StatementAnalysis): void {
    this.stateless.invalidate();
    recordPartialSuccess(this.session, analysis, this.rules, this.catalog);
    if (this.rules.dmlAdaptive) this.#recordTables(analysis, false);
    this.catalog.invalidation.trackDdl(analysis, this.session.hasBegun);
  }

  #recordTables(analysis: StatementAnalysis, hadFailed: boolean): void {
    const { session, rules } = this;
    if (rules.replicates) return;
    recordWrittenTables(session, analysis, rules);
    if (rules.tracksWrites) this.#record(takeCommitted(session, analysis, rules, hadFailed));
  }

  /** A request of the client has ended outside of a transaction block, so its implicit transaction may be committed. */
  onIdle(): void {
    if (this.session.changedTables.size > 0) this.#record(takeChanged(this.session));
  }

  #record(committed: readonly string[]): void {
    if (committed.length === 0) return;
    this.#engine.writes.record(this.session.database, committed);
    this.#log?.write("DEBUG2", `track_table_mutation: marked written: ${committed.join(", ")}`);
  }

  /** The primary has settings that no other connection can get, until `onSettingsReplayable`. */
  onSettingsUnknown(): void {
    this.stateless.invalidate();
    this.session.setOnPrimary = "session";
  }

  /** Other connections get the client's settings again, although it keeps the one to the primary. */
  onSettingsCopied(): void {
    if (this.session.setOnPrimary !== "session") return;
    this.stateless.invalidate();
    this.session.setOnPrimary = "nothing";
  }

  setPendingSettings(arePending: boolean): void {
    if (this.session.hasPendingSettings !== arePending) this.stateless.invalidate();
    this.session.hasPendingSettings = arePending;
  }

  /** The client is pinned to a connection with unknown settings. */
  onSettingsPinned(): void {
    this.invalidateTempTables();
    this.onSettingsUnknown();
  }

  /**
   * Transaction pooling: the client has no connection, and its settings are replayed on each one it
   * acquires.
   */
  onSettingsReplayable(): void {
    const { setOnPrimary, executedFunctions } = this.session;
    if (setOnPrimary !== "session" && executedFunctions.size === 0) return;
    this.stateless.invalidate();
    if (setOnPrimary === "session") this.session.setOnPrimary = "nothing";
    executedFunctions.clear();
  }

  #checkTempTables(): void {
    if (takeCreatedTempFlag(this.session, this.catalog)) this.invalidateTempTables();
  }

  /** A function may have created a temporary table that shadows a cached one. */
  invalidateTempTables(): void {
    this.stateless.invalidate();
    this.catalog.temporaries.invalidate();
  }

  onError(inTransaction: boolean): void {
    this.stateless.invalidate();
    this.session.onError(inTransaction);
  }

  /** A standby rejected a read that the cached metadata allowed there. */
  suspectExternalDdl(): void {
    this.#engine.relcache.suspectExternalDdl(this.session.database);
  }

  onNodeLost(node: NodeId): void {
    this.stateless.invalidate();
    this.#excludeNode(node);
    if (this.session.loadBalanceNode === node) this.session.loadBalanceNode = undefined;
  }

  #excludeNode(node: NodeId): void {
    this.session.lostNodes = writableSet(this.session.lostNodes);
    this.session.lostNodes.add(node);
  }

  onNodeReconnected(node: NodeId): void {
    this.stateless.invalidate();
    this.session.lostNodes.delete(node);
    this.statements.reconnected(node);
  }
}

const rejectWithoutPrimary: Route = { kind: "lookup", lookups: [], freshness: { step: "reject" } };
