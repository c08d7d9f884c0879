/**
 * Routing for one session. Combines proxy/routing with the session state, the current cluster and
 * rules, and cached catalog entries.
 */

import type { Log, Random } from "../../../core/base/ports.ts";
import { ownSet } from "../../../core/base/shared_empty.ts";
import { type ClusterState, type NodeId, roleOf } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { isChained } from "../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import type { RecentWrites } from "../../cache/recent_writes.ts";
import type { RelationCache } from "../../cache/relcache.ts";
import type { SessionCatalog } from "../../cache/session_catalog.ts";
import type { StatementParser } from "../../parser/parser.ts";
import { chooseLoadBalanceNode, drawsOf, primaryOf } from "../../routing/balance.ts";
import type { ClientTransaction, FailurePlace } from "../../routing/client_transaction.ts";
import type { Freshness } from "../../routing/freshness.ts";
import { looksAtData, snapshotElsewhere } from "../../routing/one_snapshot.ts";
import { previewRoute, type RoutePreview } from "../../routing/preview.ts";
import { endRan, takeTemporaries } from "../../routing/ran_functions.ts";
import type { RecentlyWritten } from "../../routing/recently_written.ts";
import { decideRoute, type Protocol } from "../../routing/route.ts";
import type { Route } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import {
  forgetsWrites,
  notePartialSuccess,
  noteSuccess,
  noteWriteSent,
  RoutingSession,
} from "../../routing/session_routing.ts";
import type { RoutingView } from "../../routing/view.ts";
import {
  noteSent,
  noteWrittenTables,
  takeChanged,
  takeCommitted,
} from "../../routing/written_tables.ts";
import type { CommonRequests } from "../forwarding/fast_path/known_requests.ts";
import { endsWithTransaction, isPlainByText, mayCreateTemporary } from "../protocol/effects.ts";
import { mayFollowFailure } from "../protocol/transaction_ends.ts";
import { StatementRegistry } from "../statements/statement_registry.ts";
import { CatalogQuestions } from "./catalog_questions.ts";
import { ClientTexts } from "./client_texts.ts";
import { NodeTexts } from "./node_texts.ts";
import { PlainRoutes } from "./plain_routes.ts";
import type { FirstRoutes } from "./remembered_routes.ts";
import { logChoice, logNotBalanced } from "./route_log.ts";
import { routeOfPid, routeOfTakenName } from "./routes_ahead.ts";
import { SessionCluster } from "./session_cluster.ts";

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
  readonly firstRoutes?: FirstRoutes | undefined;
  readonly commonRequests: CommonRequests;
  /** Redacts passwords for logging. */
  shown?(sql: string): string;
}

interface RoutedRequests {
  /** True while an in-flight message may begin a transaction. */
  readonly mustKeepNode: boolean;
}

export class SessionRouter extends ClientTexts {
  readonly #engine: RoutingEngine;
  readonly session: RoutingSession;
  readonly statements = new StatementRegistry();
  /** Cached table and function metadata, including session-local objects. */
  readonly catalog: SessionCatalog;
  readonly #writes: RecentlyWritten;
  readonly #cluster: SessionCluster;
  readonly questions: CatalogQuestions;
  readonly plain: PlainRoutes;
  /** Used only in native replication. */
  get texts(): NodeTexts {
    this.#texts ??= new NodeTexts({
      statements: this.statements,
      catalog: this.catalog,
      parser: this.#engine.parser,
      rules: () => this.rules,
      facts: (sql) => this.facts(sql),
    });
    return this.#texts;
  }
  #texts: NodeTexts | undefined;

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
    readonly lot?: number | undefined;
    readonly log?: Log;
  }) {
    super();
    this.#log = options.log;
    this.#engine = options.engine;
    this.session = new RoutingSession(options, this.statements);
    this.catalog = options.engine.relcache.session(options.database, this);
    this.#cluster = new SessionCluster(options.engine, this);
    this.questions = new CatalogQuestions({
      session: this.session,
      catalog: this.catalog,
      cluster: this.#cluster,
      clock: options.engine.relcache.clock,
      log: options.log,
    });
    this.#writes = options.engine.writes.of(options.database);
    for (const { id } of options.engine.state.nodes) {
      if (!options.nodes.includes(id)) this.#leaveOut(id);
    }
    const { state, rules, random } = options.engine;
    if (state.mode !== "raw") {
      const draws = options.lot === undefined ? random : drawsOf(options.lot);
      this.session.loadBalanceNode = chooseLoadBalanceNode(this.session, state, rules, draws);
      logChoice(this.#log, this.session.loadBalanceNode);
    }
    this.catalog.temporariesPossible = options.reset !== true;
    const { loadBalanceNode, lostNodes } = this.session;
    const { firstRoutes } = options.engine;
    const isLikeOthers =
      options.reset === true && lostNodes.size === 0 && !options.startsSerializable;
    const common =
      isLikeOthers && loadBalanceNode !== undefined
        ? firstRoutes?.of(options.database, loadBalanceNode)
        : undefined;
    this.plain = new PlainRoutes(this, options.engine, common);
  }

  /** Undefined while `read_consistency` is `eventual`. */
  freshness: Freshness | undefined;

  /** Overrides the rules after PGPOOL SET; undefined restores the global ones. */
  useRules(rules: RoutingRules | undefined): void {
    this.plain.forget();
    this.#ownRules = rules;
  }
  #ownRules: RoutingRules | undefined;

  get rules(): RoutingRules {
    return this.#ownRules ?? this.#engine.rules;
  }

  get loadBalanceNode(): NodeId | undefined {
    return this.session.loadBalanceNode;
  }

  /** The session must be between two transactions, and the node must have its settings. */
  moveReads(node: NodeId): void {
    this.plain.forget();
    this.session.loadBalanceNode = node;
    logChoice(this.#log, node);
  }

  /** Whether this node is the one for all reads of the session. */
  keepsReadsOn(node: NodeId): boolean {
    return this.session.loadBalanceNode === node && !this.rules.statementLevel;
  }

  get mustKeepNode(): boolean {
    return this.session.status !== "I" || this.requests?.mustKeepNode === true;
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

  facts(sql: string): StatementFacts {
    const { parser, rules } = this.#engine;
    if (rules.replicates) return parser.wholeFacts(sql, this.standardStrings);
    return parser.facts(sql, this.standardStrings);
  }

  get commonRequests(): CommonRequests {
    return this.#engine.commonRequests;
  }

  /** A pattern matching queries with the same route, if there is one. */
  patternOf(sql: string): Uint8Array | undefined {
    return this.standardStrings ? this.#engine.parser.patternOf(sql) : undefined;
  }

  /** Analyzes a long query from its prefix alone. */
  factsOfBeginning(beginning: string): StatementFacts {
    return this.#engine.parser.factsOfBeginning(beginning);
  }

  decide(facts: StatementFacts, sql: string, protocol: Protocol): Route {
    const cluster = this.#cluster.follow();
    this.questions.deciding();
    this.#followCode();
    const view = this.#view(cluster);
    const { choices } = this.session;
    const route =
      this.#ahead(facts, protocol) ?? decideRoute(facts, sql, protocol, this.session, view);
    if (this.session.choices !== choices) {
      this.plain.forget();
      logChoice(this.#log, this.session.loadBalanceNode);
    }
    if (
      this.freshness?.isAhead &&
      route.kind === "nodes" &&
      route.nodes.some((id) => id === cluster.primary)
    )
      return primaryAwaited;
    if (route.kind === "nodes" && route.notBalanced !== undefined) {
      // The function may be called by a view, which the SQL does not reveal.
      if (route.why === "writing_function") {
        if (!this.catalog.temporariesPossible) this.plain.forget();
        this.catalog.noteTemporaries("created");
      }
      if (this.#log?.enabled("DEBUG1"))
        logNotBalanced(this.#log, route, facts, this.#writes, this.#engine.shown?.(sql) ?? sql);
    }
    // A view's function may create a temporary table, regardless of why the read goes to the
    // primary.
    if (route.kind === "nodes" && route.why !== "load_balanced" && facts.readTables.length > 0)
      this.catalog.doubtTemporaries();
    if (route.kind !== "ask") this.questions.decided();
    // The result may be cached until the next write, which therefore must not take the fast path.
    else if (route.questions.some(({ kind }) => kind === "temporary")) this.plain.forget();
    return route;
  }

  /** Everything beyond the session on which a decision depends. */
  #view(cluster: ClusterState): RoutingView {
    const { random } = this.#engine;
    const { catalog, freshness } = this;
    return { cluster, rules: this.rules, random, catalog, writes: this.#writes, freshness };
  }

  /** Whether the settings may treat functions in a stateless read as writes. */
  get mindsCalls(): boolean {
    const { onWrite, tracksWrites } = this.rules;
    return tracksWrites || onWrite === "always";
  }

  /** Whether a write can affect read routing beyond its transaction, or per table. */
  get mindsWrites(): boolean {
    const rules = this.rules;
    return rules.tracksWrites || rules.dmlAdaptive || !forgetsWrites(rules);
  }

  /**
   * Whether a standalone BEGIN opened the transaction, it has not failed, and its reads stay on one
   * node.
   */
  get isInPlainTransaction(): boolean {
    const { status, failed, begunOn } = this.session;
    return status === "T" && !failed && begunOn !== "primary" && !this.rules.statementLevel;
  }

  readonly #log: Log | undefined;

  /**
   * Explains the route that `decide` would return, without side effects. Lookups are handled as for
   * `decide`.
   */
  preview(facts: StatementFacts, sql: string, protocol: Protocol): RoutePreview {
    this.#followCode();
    const view = { ...this.#view(this.#cluster.follow()), isPreview: true };
    const ahead = this.#ahead(facts, protocol);
    const preview = previewRoute(facts, sql, protocol, this.session, view, ahead);
    if (preview.kind !== "ask") this.questions.explained();
    return preview;
  }

  /** Whether the other nodes replay the WAL of the primary. */
  get replaysWal(): boolean {
    return this.#engine.state.mode === "streaming_replication";
  }

  /** The node with the transaction's only snapshot and its cursors, if it is not the primary. */
  get snapshotNode(): NodeId | undefined {
    return snapshotElsewhere(this.session, this.#cluster.state);
  }

  /**
   * The node for a function call with unknown effects that may read data: the primary, unless the
   * transaction has its only snapshot on another node.
   */
  placeOfCall(primary: NodeId): NodeId {
    const elsewhere = this.snapshotNode;
    if (elsewhere !== undefined) return elsewhere;
    if (this.session.status !== "I") this.session.snapshotNode = primary;
    return primary;
  }

  /** The role as SHOW pool_nodes shows it. */
  roleOf(node: NodeId): string {
    return roleOf(this.#engine.state, node);
  }

  #ahead(facts: StatementFacts, protocol: Protocol): Route | undefined {
    if (this.session.failed) return undefined;
    const { routes } = this.rules;
    return facts.signalledPid === undefined
      ? routeOfTakenName(facts, this.statements, this.#cluster.state, routes)
      : routeOfPid(facts, protocol, this.#engine, routes);
  }

  /** Set once the session exists. */
  requests: RoutedRequests | undefined;

  acceptAnyNode(): void {
    this.plain.forget();
    this.#cluster.acceptAnyNode();
  }

  /** Whether statements outside of a transaction may go elsewhere because of this statement. */
  #mayChangeRoutes(facts: StatementFacts): boolean {
    const { isPlainRead, calledFunctions } = facts;
    if (isPlainRead && calledFunctions.length === 0 && this.session.status === "I") return false;
    const isShow = facts.statement.kind === "show" && !facts.multiStatement;
    const leavesNothing = endsWithTransaction(facts) || isShow || isPlainByText(facts);
    return !leavesNothing || this.mindsWrites || this.freshness !== undefined;
  }

  /** Like `onSent`, for a stateless statement that may have bypassed this router. */
  notePlainSent(facts: StatementFacts, node: NodeId): void {
    if (looksAtData(facts)) this.session.noteSnapshot(node);
    this.noteSent(facts);
  }

  noteSent(facts: StatementFacts): void {
    const mayCreate = mayCreateTemporary(facts);
    if ((mayCreate && !this.catalog.temporariesPossible) || this.#mayChangeRoutes(facts))
      this.plain.forget();
    if (mayCreate) this.catalog.noteTemporaries("created");
    else if (discardsAll(facts.statement)) this.catalog.noteTemporaries("discarded");
    this.questions.noteSent(facts, this.statements);
    if (mayFollowFailure(facts)) this.catalog.doubtTemporaries();
    this.session.serializable.noteSent(facts, this.session.hasBegun);
    noteSent(this.session, facts, this.rules);
    noteWriteSent(this.session, facts, this.rules);
  }

  /** Lets later statements be routed while this BEGIN is pending. `onDone` must still follow. */
  assumeBegun(facts: StatementFacts): void {
    noteSuccess(this.session, facts, this.rules, this.catalog, []);
  }

  noteReady(status: TransactionStatus): void {
    this.session.noteReady(status);
    // In a pipeline each statement can be a separate transaction with separate changes.
    if (!this.session.hasBegun) this.catalog.transactionEnded();
  }

  noteOver(): void {
    if (this.session.failed || this.session.begunOn !== "none") this.plain.forget();
    this.session.noteOver();
    if (this.session.ran.size > 0) endRan(this.session);
  }

  noteDone(facts: StatementFacts, nodes: readonly NodeId[]): void {
    if (this.#mayChangeRoutes(facts)) this.plain.forget();
    const rules = this.rules;
    const { failed } = this.session;
    this.statements.sqlDone(facts, nodes, this.catalog, this.#texts?.rewritten);
    noteSuccess(this.session, facts, rules, this.catalog, nodes);
    // A function has not been looked up yet, or may have changed session state.
    if (facts.runs.length > 0 && this.session.ran.size > 0) this.plain.forget();
    if (this.session.mayHaveCreated) this.#followCode();
    if (!this.session.hasBegun) this.session.serializable.noteCommitted(facts);
    if (rules.dmlAdaptive) this.#noteTables(facts, failed);
    this.catalog.noteSuccess(facts, this.session.hasBegun && !isChained(facts.statement));
  }

  /** The query string failed, but effects before the error may persist. */
  noteDoneInPart(facts: StatementFacts): void {
    this.plain.forget();
    notePartialSuccess(this.session, facts, this.rules, this.catalog);
    if (this.rules.dmlAdaptive) this.#noteTables(facts, false);
    this.catalog.noteRedefinitions(facts, this.session.hasBegun);
  }

  #noteTables(facts: StatementFacts, hadFailed: boolean): void {
    const { session, rules } = this;
    if (rules.replicates) return;
    noteWrittenTables(session, facts, rules);
    if (rules.tracksWrites) this.#record(takeCommitted(session, facts, rules, hadFailed));
  }

  /** A request of the client has ended outside of a transaction block, so its implicit transaction may be committed. */
  noteIdle(): void {
    if (this.session.changedTables.size > 0) this.#record(takeChanged(this.session));
  }

  #record(committed: readonly string[]): void {
    if (committed.length === 0) return;
    this.#engine.writes.record(this.session.database, committed);
    this.#log?.write("DEBUG2", `track_table_mutation: marked written: ${committed.join(", ")}`);
  }

  /**
   * The client is pinned to a connection with unknown settings, which cannot be replayed elsewhere.
   */
  noteSettingsStay(): void {
    this.noteObjectsFound();
    this.session.setOnPrimary = "session";
  }

  /**
   * Transaction pooling: the client has no connection, and its settings are replayed on each one it
   * acquires.
   */
  noteSettingsFollow(): void {
    const { setOnPrimary, ran } = this.session;
    if (setOnPrimary !== "session" && ran.size === 0) return;
    this.plain.forget();
    if (setOnPrimary === "session") this.session.setOnPrimary = "nothing";
    ran.clear();
  }

  #followCode(): void {
    if (takeTemporaries(this.session, this.catalog)) this.noteObjectsFound();
  }

  /** A function may have created a temporary table that shadows a cached one. */
  noteObjectsFound(): void {
    this.plain.forget();
    this.catalog.forgetTemporaries();
  }

  noteError(where: FailurePlace, inTransaction: boolean): void {
    this.plain.forget();
    this.session.noteError(where, inTransaction);
  }

  lost(node: NodeId): void {
    this.plain.forget();
    this.#leaveOut(node);
    if (this.session.loadBalanceNode === node) this.session.loadBalanceNode = undefined;
  }

  #leaveOut(node: NodeId): void {
    this.session.lostNodes = ownSet(this.session.lostNodes);
    this.session.lostNodes.add(node);
  }

  regained(node: NodeId): void {
    this.plain.forget();
    this.session.lostNodes.delete(node);
    this.statements.reconnected(node);
  }
}

const primaryAwaited: Route = { kind: "ask", questions: [], freshness: "ahead" };
