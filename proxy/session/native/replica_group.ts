/** The servers of a session in native replication, and the state of the transaction on them. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import type { LookupQuery } from "../../catalog/lookups/lookup_queries.ts";
import { maySetTransactionMode } from "../../protocol/effects.ts";
import {
  closeAndRun,
  closeOf,
  flushMessage,
  INTERNAL_NAME,
  parseOf,
  runInternalWithSync,
  syncMessage,
} from "../../protocol/internal_messages.ts";
import { queryMessage } from "../../protocol/messages.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../../protocol/pending_response.ts";
import type { Protocol } from "../../routing/route.ts";
import type { ClientTransaction } from "../../transaction/client_transaction.ts";
import { CancelRequests } from "./cancel_requests.ts";
import { Exchange } from "./exchange.ts";
import { MismatchHandler } from "./mismatch_handler.ts";
import { readsData } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import {
  type InternalResult,
  type NodeExchange,
  type NodeRequest,
  type ReplicaGroupHost,
  type Script,
  suspendForever,
  type Values,
} from "./scripts.ts";
import { type SnapshotRequest, SnapshotTurn } from "./snapshot_turn.ts";

/** Makes the transaction on a node fail. */
export const abortMessages = Buffer.concat([
  parseOf(INTERNAL_NAME, "send invalid query from pgpool to abort transaction"),
  syncMessage,
]);
/** Makes the server take its snapshot, and returns the read-only flag and isolation level. */
const snapshotMessages = closeAndRun(
  "SELECT pg_catalog.current_setting('transaction_read_only'), " +
    "pg_catalog.current_setting('transaction_isolation')",
);
const anyQueryMessages = closeAndRun("SELECT 1");
const beginMessages = Buffer.concat([closeAndRun("BEGIN"), flushMessage]);
/** See `ExchangeEnd` for the Close. */
const closeAndFlush = Buffer.concat([closeOf(INTERNAL_NAME), flushMessage]);
export const internalMessages = {
  simple: {
    begin: queryMessage("BEGIN"),
    commit: queryMessage("COMMIT"),
    rollback: queryMessage("ROLLBACK"),
  },
  extended: {
    begin: runInternalWithSync("BEGIN"),
    commit: runInternalWithSync("COMMIT"),
    rollback: runInternalWithSync("ROLLBACK"),
  },
} as const;

export class ReplicaGroup {
  readonly #host: ReplicaGroupHost;
  readonly #transaction: ClientTransaction;
  readonly links: (Replica | undefined)[] = [];
  /**
   * Whether the running statement can be abandoned on client disconnect. `bound`: no, a node may
   * have committed it or consumed sequence values. `others_run`: the main node has finished and the
   * others are running it.
   */
  progress: "free" | "bound" | "others_run" = "free";
  /** While `others_run`: the main node has committed nothing of the statement, and will not. */
  mayRollBackMain = false;
  /** In snapshot isolation: all nodes have taken the snapshot of this transaction. */
  hasSnapshot = false;
  /** An error kept some nodes from setting or releasing a savepoint. `abortOnAll` must follow. */
  savepointsDiffer = false;

  readonly turn: SnapshotTurn;
  readonly mismatches: MismatchHandler;
  readonly cancels: CancelRequests;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
    this.#transaction = host.router.transaction;
    this.#transaction.servers = this;
    this.turn = new SnapshotTurn(host, this.links);
    this.mismatches = new MismatchHandler(host, this.links);
    this.cancels = new CancelRequests(host);
  }

  // ---------------------------------------------------------------- members

  /** Whether the open transaction is an internal one. */
  get internal(): boolean {
    const { internalState } = this.#transaction;
    return internalState === "open" || internalState === "doomed";
  }

  /** The nodes with a connection, by id. */
  get members(): readonly Replica[] {
    return this.#members;
  }
  #members: readonly Replica[] = [];

  /**
   * Whether a script is taking over from the fast path and has yet to reach a query that was already
   * sent. It must not wait or send anything else first, or that response would be dropped.
   */
  get isTakingOver(): boolean {
    return this.#members.some(({ fastPathSent }) => fastPathSent > 0);
  }

  /** Call after `links` changes or a connection is lost. */
  updateMembers(): void {
    this.#members = this.links.filter((link) => link !== undefined && !link.lost) as Replica[];
  }

  /** The node with the lowest id. It runs statements first, and its responses are forwarded. */
  get main(): Replica | undefined {
    return this.#members[0];
  }

  /**
   * The node that reports the client's transaction status; undefined during an internal
   * transaction.
   */
  get primaryLink(): Replica | undefined {
    return this.internal ? undefined : this.main;
  }

  get transactionStatus(): TransactionStatus {
    const status = this.primaryLink?.statusCode ?? "I";
    return status === "T" && this.links.some((link) => link?.hasFailed) ? "E" : status;
  }

  /** Whether the client has an open transaction. */
  get inTransaction(): boolean {
    return this.#transaction.isOpen;
  }

  /** The transaction status for the client. */
  get status(): number {
    return this.#transaction.reportedStatus.charCodeAt(0);
  }

  get isSnapshotMode(): boolean {
    return this.#host.replication.settings().backend_clustering_mode === "snapshot_isolation";
  }

  /** Whether the transaction has failed. */
  get failed(): boolean {
    return this.#transaction.reportedStatus === "E";
  }

  /** The parameter lobj_lock_table. */
  get lockTable(): string {
    return this.#host.replication.settings().lobj_lock_table;
  }

  remove(link: Replica): void {
    this.links[link.id] = undefined;
    this.updateMembers();
  }

  /** These nodes must complete what they run, and are not cancelled. */
  setCommitRole(replicas: readonly Replica[], role: "bound" | "undoing" = "bound"): void {
    for (const replica of replicas) replica.commit = role;
  }

  /** All nodes have committed. */
  clearCommitRoles(): void {
    this.progress = "free";
    for (const replica of this.members) replica.commit = "free";
  }

  /** Prevents the internal transaction, if any, from committing. */
  markRollbackOnly(): void {
    if (this.internal) this.#transaction.internalState = "doomed";
  }

  /**
   * Sends BEGIN to a node that has not joined the internal transaction. There is no Sync, so if
   * BEGIN is cancelled the server discards the next statement instead of autocommitting it.
   * `readProtocol`: only a stateless read in this protocol follows, which is safe to run
   * regardless.
   */
  open(replica: Replica, readProtocol?: Protocol): void {
    if (!this.internal && this.#early.length === 0) return;
    if (replica.status !== IDLE || this.#hasPendingBegin(replica)) return;
    const exchange = new Exchange("nothing");
    replica.send(exchange, readProtocol ? internalMessages[readProtocol].begin : beginMessages);
    this.#begins.set(replica, exchange);
    this.#unchecked.push({ replica, exchange });
  }
  /** The internal BEGIN on each node. */
  readonly #begins = new Map<Replica, Exchange>();

  /**
   * Sends all nodes a BEGIN, SAVEPOINT or RELEASE that gets an early response (early_responses.ts).
   * Any error is reported for the next statement. BEGIN is sent as in `open`.
   */
  sendEarly(sql: string, query: Uint8Array): void {
    const isBegin = !this.inTransaction;
    const messages = isBegin ? Buffer.concat([closeAndRun(sql), flushMessage]) : query;
    for (const replica of this.members) {
      const exchanges = { replica, exchange: replica.send(new Exchange("nothing"), messages) };
      if (isBegin) this.#begins.set(replica, exchanges.exchange);
      replica.assumeStatus(IN_TRANSACTION);
      this.#early.push(exchanges);
      this.#unchecked.push(exchanges);
    }
  }
  readonly #early: NodeExchange[] = [];

  /** Ends the segment of such a BEGIN on the nodes that do not get the next statement, so that they are idle in the transaction. */
  syncEarly(reader: Replica): void {
    for (const { replica, exchange } of this.#early) {
      if (replica !== reader && exchange.end.kind === "flush")
        replica.send(new Exchange("nothing"), syncMessage);
    }
  }

  #hasPendingBegin(replica: Replica): boolean {
    return this.#begins.get(replica)?.isComplete === false;
  }

  /**
   * Sends internal messages before a statement, with no Sync between a pending BEGIN and that
   * statement.
   */
  sendBefore(replica: Replica, exchange: Exchange, messages: Uint8Array): Exchange {
    const begin = this.#begins.get(replica);
    const flushes = begin?.isComplete === false && begin.end.kind === "flush";
    return replica.send(exchange, Buffer.concat([messages, flushes ? closeAndFlush : syncMessage]));
  }

  /**
   * Internal BEGINs and snapshot queries, tracked until the client gets the outcome of the
   * following messages.
   */
  readonly #unchecked: NodeExchange[] = [];

  get hasUnchecked(): boolean {
    return this.#unchecked.length > 0;
  }

  /**
   * The error of an unchecked internal query, on any node or the given one. It fails the client's
   * request.
   */
  internalError(on?: Replica): Uint8Array | undefined {
    for (const { replica, exchange } of this.#unchecked) {
      if (exchange.error && exchange.isComplete && replica === (on ?? replica))
        return exchange.error;
    }
    return undefined;
  }

  clearUnchecked(): void {
    if (this.hasUnchecked) this.#unchecked.length = this.#early.length = 0;
  }

  /** Sends the client the error, or its internal cause, and aborts the transaction on all nodes. */
  *fail(error: Uint8Array): Script {
    yield* this.turn.waitForSnapshots();
    this.#host.toClient(this.internalError() ?? error);
    yield* this.abortOnAll();
  }

  alive(targets: readonly Replica[]): readonly Replica[] {
    return targets.every(this.#isAlive) ? targets : targets.filter(this.#isAlive);
  }
  readonly #isAlive = (each: Replica): boolean => !each.lost && this.links[each.id] === each;

  /**
   * Propagates a transaction failure to all nodes. If their savepoints differ, ROLLBACK TO would
   * keep different rows on each, so the transaction is replaced by a failed one without savepoints.
   */
  *abortOnAll(): Script {
    if (this.#early.length > 0) yield "responses";
    const hasEarlyError = this.#early.some(({ exchange }) => exchange.error !== undefined);
    // After ROLLBACK TO, a node whose snapshot query failed would take a different snapshot from
    // the rest.
    const lacksSnapshot = this.hasSnapshot && this.internalError() !== undefined;
    const haveDiverged = this.savepointsDiffer || hasEarlyError || lacksSnapshot;
    this.savepointsDiffer = false;
    this.clearUnchecked();
    this.markRollbackOnly();
    if (this.internal) return;
    if (!this.inTransaction && !hasEarlyError) {
      // A PREPARE TRANSACTION that fails ends the transaction, and the other nodes may not have run it.
      const { begun } = this;
      if (begun.length > 0) yield* this.query(begun, "ROLLBACK");
      return;
    }
    // A node that rejected BEGIN would autocommit statements that the others reject.
    const { rollback, begin } = internalMessages.extended;
    let unfailed = this.members.filter(({ status }) => haveDiverged || status !== FAILED);
    while (unfailed.length > 0) {
      for (const replica of unfailed) {
        if (haveDiverged) replica.send(new Exchange("nothing"), rollback);
        if (haveDiverged || replica.status === IDLE) replica.send(new Exchange("nothing"), begin);
        replica.send(new Exchange("nothing"), abortMessages);
      }
      yield "responses";
      // Another cancel request may have ended that BEGIN.
      unfailed = this.members.filter(({ status }) => status === IDLE);
    }
  }

  *terminateNoNodes(why = "no DB node is available"): Script<never> {
    const message = "unable to read data from DB node";
    this.#host.client.end(
      { kind: "broken", reason: why },
      errorResponse({ severity: "FATAL", code: "57P01", message, detail: why }),
    );
    return yield* suspendForever();
  }

  /** Called when the internal transaction begins or ends. */
  setInternalState(internalState: "open" | "none"): void {
    const { router } = this.#host;
    this.#begins.clear();
    router.session.setInternalState(internalState, router.session.defaultIsolation);
    router.onReady("I");
  }

  /** The nodes that are in a transaction, which may have failed. */
  get begun(): readonly Replica[] {
    return this.members.filter(({ status }) => status !== IDLE);
  }

  /** The nodes on which the transaction has begun, or will begin with what was sent. */
  get opened(): readonly Replica[] {
    return this.members.filter((each) => each.status !== IDLE || this.#hasPendingBegin(each));
  }

  /**
   * Records that these nodes parsed or ran the statement. After a write, all nodes have a snapshot.
   */
  recordRead(analysis: StatementAnalysis, replicas: readonly Replica[]): void {
    const { statement, containsTransactionEnd, multiStatement } = analysis;
    const transaction = this.#transaction;
    const hasReadData =
      (statement.kind === "select" || statement.kind === "write") && !multiStatement;
    if (hasReadData && transaction.status === "T") transaction.isSnapshotShared = true;
    if (replicas.length > 1 || !transaction.hasBegun || transaction.wroteData) return;
    // The last remaining node runs query strings alone, and their read may belong to a finished
    // transaction.
    transaction.hasSingleNodeRead ||= statement.kind === "select" && !containsTransactionEnd;
  }

  /**
   * PostgreSQL rejects an isolation level change after a query. The node that ran the read may be
   * lost before reporting that, so all nodes get a dummy query before such a statement.
   */
  propagateReads(analysis: StatementAnalysis): void {
    const transaction = this.#transaction;
    if (
      !transaction.hasSingleNodeRead ||
      !(maySetTransactionMode(analysis) || analysis.multiStatement)
    )
      return;
    transaction.hasSingleNodeRead = false; // a query string may begin another transaction
    if (
      !maySetTransactionMode(analysis) ||
      !transaction.hasBegun ||
      this.failed ||
      this.hasSnapshot
    )
      return;
    for (const replica of this.members) this.#sendDummyQuery(replica);
  }

  /** Whether the transaction keeps one snapshot and may write later, so that all nodes must take it with its first read. */
  get lacksSnapshots(): boolean {
    const { status, isolation, readOnlyTransaction, isSnapshotShared } = this.#transaction;
    if (isolation !== "repeatable_read" && isolation !== "serializable") return false;
    if (status !== "T" || readOnlyTransaction || isSnapshotShared || this.failed) return false;
    return !this.isSnapshotMode && this.members.length > 1;
  }

  /**
   * Makes these nodes take their snapshots now. If they waited for the first write, they would see
   * later commits and store different rows from the node that ran the read.
   */
  shareSnapshot(replicas: readonly Replica[]): void {
    this.#transaction.isSnapshotShared = true;
    for (const replica of replicas) this.#sendDummyQuery(replica);
  }

  #sendDummyQuery(replica: Replica): void {
    this.open(replica);
    const exchange = this.sendBefore(replica, new Exchange("nothing"), anyQueryMessages);
    this.#unchecked.push({ replica, exchange });
  }

  // ---------------------------------------------------------------- snapshot isolation

  /**
   * Requests snapshots before the transaction's first data access. Does not wait for responses, so
   * the statement can go in the same write. `nodes`: the only nodes that the transaction uses.
   * Returns false if the wait for the turn was cancelled.
   */
  *takeSnapshot(
    {
      analysis,
      protocol,
      requiresSnapshot,
    }: Pick<NodeRequest, "analysis" | "protocol"> & { readonly requiresSnapshot?: boolean },
    nodes?: readonly Replica[],
  ): Script<boolean> {
    const importsSnapshot = analysis.reason === "snapshot_setting"; // before any other statement takes one
    if (this.hasSnapshot || importsSnapshot || !(requiresSnapshot || readsData(analysis)))
      return true;
    if (!this.internal && this.status !== IN_TRANSACTION) return true;
    if (!(yield* this.turn.acquireForSnapshot())) return false;
    const isRead = nodes?.length === 1 && analysis.isStatelessRead;
    for (const replica of nodes ?? this.members) this.open(replica, isRead ? protocol : undefined);
    this.#unchecked.push(...this.requestSnapshots(nodes ?? this.members));
    return true;
  }

  /**
   * The session must hold the turn. `others` take their snapshots through messages already sent.
   * Returns the exchanges for `nodes`.
   */
  requestSnapshots(
    nodes: readonly Replica[],
    ...others: readonly SnapshotRequest[]
  ): readonly NodeExchange[] {
    const rows: Uint8Array[] = [];
    const collect = (row: Uint8Array) => rows.push(row);
    const exchanges = nodes.map((replica) => {
      const exchange = this.sendBefore(
        replica,
        new Exchange("nothing", { collect }),
        snapshotMessages,
      );
      return { replica, exchange };
    });
    this.hasSnapshot = true;
    this.turn.releaseAfter([...exchanges, ...others], rows);
    return exchanges;
  }

  // ---------------------------------------------------------------- internal queries

  /** Runs a query on these nodes in parallel. */
  *query(
    replicas: readonly Replica[],
    sql: string,
    protocol: Protocol = "extended",
  ): Script<readonly InternalResult[]> {
    const exchanges = replicas.map((replica) => sendInternal(replica, requestOf([sql], protocol)));
    yield "responses";
    return exchanges.map(({ rows, exchange }) => ({
      rows,
      error: exchange.failure,
      lost: exchange.lost,
    }));
  }

  /** Queries one node for one row. Undefined if the node was lost. */
  *queryRow(
    replica: Replica,
    query: string | LookupQuery,
    protocol: Protocol = "extended",
  ): Script<Row | undefined> {
    const { before = [], sql, after = [] } = typeof query === "string" ? { sql: query } : query;
    const statements = [before, sql, after].flat();
    const { rows, exchange } = sendInternal(replica, requestOf(statements, protocol));
    yield "responses";
    return exchange.lost
      ? undefined
      : {
          values: this.#host.router.decodeRow(rows[statements.indexOf(sql)]),
          error: exchange.failure,
        };
  }
}

export type Row = { readonly values: Values | undefined; readonly error: Uint8Array | undefined };

export type InternalExchange = {
  readonly rows: readonly Uint8Array[];
  readonly exchange: Exchange;
};

const requestOf = (statements: readonly string[], protocol: Protocol): Uint8Array =>
  protocol === "simple" ? queryMessage(statements.join(";")) : runInternalWithSync(...statements);

/** Sends an internal query and collects its rows. */
export function sendInternal(replica: Replica, message: Uint8Array): InternalExchange {
  const rows: Uint8Array[] = [];
  const collect = (row: Uint8Array) => rows.push(row);
  return { rows, exchange: replica.send(new Exchange("nothing", { collect }), message) };
}
