/** The servers of a session in native replication, and the state of the transaction on them. */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import type { Protocol } from "../../routing/route.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../protocol/due_response.ts";
import { mindsReads } from "../protocol/effects.ts";
import { queryMessage } from "../protocol/messages.ts";
import {
  closeOf,
  flushMessage,
  OWN_NAME,
  parseOf,
  runAnew,
  runOwnSync,
  syncMessage,
} from "../protocol/own_messages.ts";
import { Disagreements } from "./disagreements.ts";
import { Exchange } from "./exchange.ts";
import { looksAtData } from "./node_requests.ts";
import { OwnCancels } from "./own_cancels.ts";
import type { Replica } from "./replica.ts";
import {
  type Asked,
  type NodeRequest,
  type OwnAnswer,
  over,
  type ReplicaGroupHost,
  type Script,
  type Values,
} from "./scripts.ts";
import { SnapshotTurn, type Taking } from "./snapshot_turn.ts";

/** Makes the transaction on a node fail. */
export const failingMessages = Buffer.concat([
  parseOf(OWN_NAME, "send invalid query from pgpool to abort transaction"),
  syncMessage,
]);
/** Makes the server take its snapshot, and returns the read-only flag and isolation level. */
const snapshotMessages = runAnew(
  "SELECT pg_catalog.current_setting('transaction_read_only'), " +
    "pg_catalog.current_setting('transaction_isolation')",
);
const anyQueryMessages = runAnew("SELECT 1");
const beginMessages = Buffer.concat([runAnew("BEGIN"), flushMessage]);
/** See `ExchangeEnd` for the Close. */
const closeAndFlush = Buffer.concat([closeOf(OWN_NAME), flushMessage]);
export const ownMessages = {
  simple: {
    begin: queryMessage("BEGIN"),
    commit: queryMessage("COMMIT"),
    rollback: queryMessage("ROLLBACK"),
  },
  extended: {
    begin: runOwnSync("BEGIN"),
    commit: runOwnSync("COMMIT"),
    rollback: runOwnSync("ROLLBACK"),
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
  mayUndoMain = false;
  /** In snapshot isolation: all nodes have taken the snapshot of this transaction. */
  hasSnapshot = false;
  /** An error kept some nodes from setting or releasing a savepoint. `abortOnAll` must follow. */
  savepointsDiffer = false;

  readonly turn: SnapshotTurn;
  readonly differences: Disagreements;
  readonly cancels: OwnCancels;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
    this.#transaction = host.router.transaction;
    this.#transaction.servers = this;
    this.turn = new SnapshotTurn(host, this.links);
    this.differences = new Disagreements(host, this.links);
    this.cancels = new OwnCancels(host);
  }

  // ---------------------------------------------------------------- members

  /** Whether the open transaction is an internal one. */
  get internal(): boolean {
    const { own } = this.#transaction;
    return own === "open" || own === "doomed";
  }

  /** The nodes with a connection, by id. */
  get members(): readonly Replica[] {
    return this.#members;
  }
  #members: readonly Replica[] = [];

  /** Call after `links` changes or a connection is lost. */
  changed(): void {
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

  /** Whether the client has an open transaction. */
  get inTransaction(): boolean {
    return this.#transaction.isOpen;
  }

  /** The transaction status for the client. */
  get status(): number {
    return this.#transaction.told.charCodeAt(0);
  }

  get isSnapshotMode(): boolean {
    return this.#host.replication.settings().backend_clustering_mode === "snapshot_isolation";
  }

  /** Whether the transaction has failed. */
  get failed(): boolean {
    return this.#transaction.told === "E";
  }

  /** The parameter lobj_lock_table. */
  get lockTable(): string {
    return this.#host.replication.settings().lobj_lock_table;
  }

  forget(link: Replica): void {
    this.links[link.id] = undefined;
    this.changed();
  }

  /** These nodes must complete what they run, and are not cancelled. */
  bind(replicas: readonly Replica[], part: "bound" | "undoing" = "bound"): void {
    for (const replica of replicas) replica.commit = part;
  }

  /** All nodes have committed. */
  release(): void {
    this.progress = "free";
    for (const replica of this.members) replica.commit = "free";
  }

  /** Prevents the internal transaction, if any, from committing. */
  abandon(): void {
    if (this.internal) this.#transaction.own = "doomed";
  }

  /**
   * Sends BEGIN to a node that has not joined the internal transaction. There is no Sync, so if
   * BEGIN is cancelled the server discards the next statement instead of autocommitting it.
   * `readProtocol`: only a stateless read in this protocol follows, which is safe to run
   * regardless.
   */
  open(replica: Replica, readProtocol?: Protocol): void {
    if (!this.internal && this.#early.length === 0) return;
    if (replica.status !== IDLE || this.#isOpening(replica)) return;
    const exchange = new Exchange("nothing");
    replica.ask(exchange, readProtocol ? ownMessages[readProtocol].begin : beginMessages);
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
    const messages = isBegin ? Buffer.concat([runAnew(sql), flushMessage]) : query;
    for (const replica of this.members) {
      const asked = { replica, exchange: replica.ask(new Exchange("nothing"), messages) };
      if (isBegin) this.#begins.set(replica, asked.exchange);
      replica.status = IN_TRANSACTION;
      this.#early.push(asked);
      this.#unchecked.push(asked);
    }
  }
  readonly #early: Asked[] = [];

  /** Ends the segment of such a BEGIN on the nodes that do not get the next statement, so that they are idle in the transaction. */
  syncEarly(reader: Replica): void {
    for (const { replica, exchange } of this.#early) {
      if (replica !== reader && exchange.end.kind === "flush")
        replica.ask(new Exchange("nothing"), syncMessage);
    }
  }

  #isOpening(replica: Replica): boolean {
    return this.#begins.get(replica)?.isAnswered === false;
  }

  /**
   * Sends internal messages before a statement, with no Sync between a pending BEGIN and that
   * statement.
   */
  askInFront(replica: Replica, exchange: Exchange, messages: Uint8Array): Exchange {
    const begin = this.#begins.get(replica);
    const flushes = begin?.isAnswered === false && begin.end.kind === "flush";
    return replica.ask(exchange, Buffer.concat([messages, flushes ? closeAndFlush : syncMessage]));
  }

  /**
   * Internal BEGINs and snapshot queries, tracked until the client gets the outcome of the
   * following messages.
   */
  readonly #unchecked: Asked[] = [];

  get hasUnchecked(): boolean {
    return this.#unchecked.length > 0;
  }

  /**
   * The error of an unchecked internal query, on any node or the given one. It fails the client's
   * request.
   */
  ownError(on?: Replica): Uint8Array | undefined {
    for (const { replica, exchange } of this.#unchecked) {
      if (exchange.error && exchange.isAnswered && replica === (on ?? replica))
        return exchange.error;
    }
    return undefined;
  }

  checked(): void {
    if (this.hasUnchecked) this.#unchecked.length = this.#early.length = 0;
  }

  /** Sends the client the error, or its internal cause, and aborts the transaction on all nodes. */
  *fail(error: Uint8Array): Script {
    yield* this.turn.taken();
    this.#host.toClient(this.ownError() ?? error);
    yield* this.failTogether();
  }

  alive(targets: readonly Replica[]): readonly Replica[] {
    return targets.every(this.#isAlive) ? targets : targets.filter(this.#isAlive);
  }
  readonly #isAlive = (each: Replica): boolean => !each.lost && this.links[each.id] === each;

  /**
   * Propagates a transaction failure to all nodes. If their savepoints differ, ROLLBACK TO would
   * keep different rows on each, so the transaction is replaced by a failed one without savepoints.
   */
  *failTogether(): Script {
    if (this.#early.length > 0) yield "answers";
    const hasEarlyError = this.#early.some(({ exchange }) => exchange.error !== undefined);
    // After ROLLBACK TO, a node whose snapshot query failed would take a different snapshot from
    // the rest.
    const lacksSnapshot = this.hasSnapshot && this.ownError() !== undefined;
    const areApart = this.savepointsDiffer || hasEarlyError || lacksSnapshot;
    this.savepointsDiffer = false;
    this.checked();
    this.abandon();
    if (this.internal) return;
    if (!this.inTransaction && !hasEarlyError) {
      // A PREPARE TRANSACTION that fails ends the transaction, and the other nodes may not have run it.
      const { begun } = this;
      if (begun.length > 0) yield* this.ask(begun, "ROLLBACK");
      return;
    }
    // A node that rejected BEGIN would autocommit statements that the others reject.
    const { rollback, begin } = ownMessages.extended;
    let unfailed = this.members.filter(({ status }) => areApart || status !== FAILED);
    while (unfailed.length > 0) {
      for (const replica of unfailed) {
        if (areApart) replica.ask(new Exchange("nothing"), rollback);
        if (areApart || replica.status === IDLE) replica.ask(new Exchange("nothing"), begin);
        replica.ask(new Exchange("nothing"), failingMessages);
      }
      yield "answers";
      // Another cancel request may have ended that BEGIN.
      unfailed = this.members.filter(({ status }) => status === IDLE);
    }
  }

  *nobodyLeft(why = "no DB node is left"): Script<never> {
    const message = "unable to read data from DB node";
    this.#host.client.end(
      { kind: "broken", why },
      errorResponse({ severity: "FATAL", code: "57P01", message, detail: why }),
    );
    return yield* over();
  }

  /** Called when the internal transaction begins or ends. */
  noteOwn(own: "open" | "none"): void {
    const { router } = this.#host;
    this.#begins.clear();
    router.session.noteOwn(own, router.session.defaultIsolation);
    router.noteReady("I");
  }

  /** The nodes that are in a transaction, which may have failed. */
  get begun(): readonly Replica[] {
    return this.members.filter(({ status }) => status !== IDLE);
  }

  /** The nodes on which the transaction has begun, or will begin with what was sent. */
  get opened(): readonly Replica[] {
    return this.members.filter((each) => each.status !== IDLE || this.#isOpening(each));
  }

  /**
   * Records that these nodes parsed or ran the statement. After a write, all nodes have a snapshot.
   */
  noteRead(facts: StatementFacts, replicas: readonly Replica[]): void {
    const { statement, endsWithin, multiStatement } = facts;
    const transaction = this.#transaction;
    const hasLooked =
      (statement.kind === "select" || statement.kind === "write") && !multiStatement;
    if (hasLooked && transaction.status === "T") transaction.isSnapshotShared = true;
    if (replicas.length > 1 || !transaction.hasBegun || transaction.wroteData) return;
    // The last remaining node runs query strings alone, and their read may belong to a finished
    // transaction.
    transaction.hasReadAlone ||= statement.kind === "select" && !endsWithin;
  }

  /**
   * PostgreSQL rejects an isolation level change after a query. The node that ran the read may be
   * lost before reporting that, so all nodes get a dummy query before such a statement.
   */
  showReads(facts: StatementFacts): void {
    const transaction = this.#transaction;
    if (!transaction.hasReadAlone || !(mindsReads(facts) || facts.multiStatement)) return;
    transaction.hasReadAlone = false; // a query string may begin another transaction
    if (!mindsReads(facts) || !transaction.hasBegun || this.failed || this.hasSnapshot) return;
    for (const replica of this.members) this.#query(replica);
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
    for (const replica of replicas) this.#query(replica);
  }

  #query(replica: Replica): void {
    this.open(replica);
    const exchange = this.askInFront(replica, new Exchange("nothing"), anyQueryMessages);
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
      facts,
      protocol,
      looks,
    }: Pick<NodeRequest, "facts" | "protocol"> & { readonly looks?: boolean },
    nodes?: readonly Replica[],
  ): Script<boolean> {
    const givesOne = facts.reason === "snapshot_setting"; // before any other statement takes one
    if (this.hasSnapshot || givesOne || !(looks || looksAtData(facts))) return true;
    if (!this.internal && this.status !== IN_TRANSACTION) return true;
    if (!(yield* this.turn.takeForSnapshot())) return false;
    const isRead = nodes?.length === 1 && facts.isPlainRead;
    for (const replica of nodes ?? this.members) this.open(replica, isRead ? protocol : undefined);
    this.#unchecked.push(...this.askSnapshots(nodes ?? this.members));
    return true;
  }

  /**
   * The session must hold the turn. `others` take their snapshots through messages already sent.
   * Returns the exchanges for `nodes`.
   */
  askSnapshots(nodes: readonly Replica[], ...others: readonly Taking[]): readonly Asked[] {
    const rows: Uint8Array[] = [];
    const collect = (row: Uint8Array) => rows.push(row);
    const asked = nodes.map((replica) => {
      const exchange = this.askInFront(
        replica,
        new Exchange("nothing", { collect }),
        snapshotMessages,
      );
      return { replica, exchange };
    });
    this.hasSnapshot = true;
    this.turn.endsWith([...asked, ...others], rows);
    return asked;
  }

  // ---------------------------------------------------------------- internal queries

  /** Runs a query on these nodes in parallel. */
  *ask(
    replicas: readonly Replica[],
    sql: string,
    protocol: Protocol = "extended",
  ): Script<readonly OwnAnswer[]> {
    const asked = replicas.map((replica) => askOwn(replica, requestOf(sql, protocol)));
    yield "answers";
    return asked.map(({ rows, exchange }) => ({
      rows,
      error: exchange.failure,
      lost: exchange.lost,
    }));
  }

  /** Queries one node for one row. Undefined if the node was lost. */
  *askRow(replica: Replica, sql: string, protocol: Protocol = "extended"): Script<Row | undefined> {
    const { rows, exchange } = askOwn(replica, requestOf(sql, protocol));
    yield "answers";
    return exchange.lost
      ? undefined
      : { values: this.#host.router.valuesIn(rows[0]), error: exchange.failure };
  }
}

export type Row = { readonly values: Values | undefined; readonly error: Uint8Array | undefined };

export type OwnQuestion = { readonly rows: readonly Uint8Array[]; readonly exchange: Exchange };

const requestOf = (sql: string, protocol: Protocol): Uint8Array =>
  protocol === "simple" ? queryMessage(sql) : runOwnSync(sql);

/** Sends an internal query and collects its rows. */
export function askOwn(replica: Replica, message: Uint8Array): OwnQuestion {
  const rows: Uint8Array[] = [];
  const collect = (row: Uint8Array) => rows.push(row);
  return { rows, exchange: replica.ask(new Exchange("nothing", { collect }), message) };
}
