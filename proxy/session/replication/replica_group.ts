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
/** Makes the server take its snapshot. The answer has the isolation level too. */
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
   * Whether the running statement may be given up when the client disconnects. `bound`: it may not, as a
   * node may have committed it or taken numbers from a sequence. `others_run`: the main node has finished
   * it, and the other nodes are running it.
   */
  progress: "free" | "bound" | "others_run" = "free";
  /** While `others_run`: the main node has committed nothing of the statement, and will not. */
  mayUndoMain = false;
  /** In snapshot isolation: all nodes have taken the snapshot of this transaction. */
  hasSnapshot = false;
  /** An error has kept some nodes from setting or releasing a savepoint. `failTogether` must follow. */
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

  // ---------------------------------------------------------------- who they are

  /** Whether the open transaction is pgpool's own. */
  get internal(): boolean {
    const { own } = this.#transaction;
    return own === "open" || own === "doomed";
  }

  /** The nodes with a connection, by id. */
  get members(): readonly Replica[] {
    return this.#members;
  }
  #members: readonly Replica[] = [];

  /** The list of nodes has changed. */
  changed(): void {
    this.#members = this.links.filter((link) => link !== undefined && !link.lost) as Replica[];
  }

  /**
   * The main node, which has the lowest id. It runs statements first, and the client receives its answers.
   */
  get main(): Replica | undefined {
    return this.#members[0];
  }

  /** The node that tells the status of the client's transaction; undefined while pgpool's own one is open. */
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

  /** pgpool's own transaction, if there is one, will not be committed. */
  abandon(): void {
    if (this.internal) this.#transaction.own = "doomed";
  }

  /**
   * Sends BEGIN to a node that pgpool's transaction does not include yet. It has no Sync, so when a cancel request ends
   * it, the server discards the statement behind it, and does not commit that as a transaction of its own.
   * `readProtocol`: only a plain read in this protocol follows, which may run in any case.
   */
  open(replica: Replica, readProtocol?: Protocol): void {
    if (!this.internal && this.#early.length === 0) return;
    if (replica.status !== IDLE || this.#isOpening(replica)) return;
    const exchange = new Exchange("nothing");
    replica.ask(exchange, readProtocol ? ownMessages[readProtocol].begin : beginMessages);
    this.#begins.set(replica, exchange);
    this.#unchecked.push({ replica, exchange });
  }
  /** The BEGIN of pgpool's transaction on each node. */
  readonly #begins = new Map<Replica, Exchange>();

  /**
   * Sends all nodes a BEGIN, SAVEPOINT or RELEASE that pgpool answers itself (early_answers.ts). Its error is that of the
   * next statement. A BEGIN is sent as in `open`.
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

  /** Sends pgpool's messages in front of a statement. No Sync comes between an unanswered BEGIN and that statement. */
  askInFront(replica: Replica, exchange: Exchange, messages: Uint8Array): Exchange {
    const begin = this.#begins.get(replica);
    const flushes = begin?.isAnswered === false && begin.end.kind === "flush";
    return replica.ask(exchange, Buffer.concat([messages, flushes ? closeAndFlush : syncMessage]));
  }

  /** pgpool's BEGINs and queries for snapshots, until the client has the outcome of the messages behind them. */
  readonly #unchecked: Asked[] = [];

  get hasUnchecked(): boolean {
    return this.#unchecked.length > 0;
  }

  /** The error of such a BEGIN or query, on any node or on this one. The client's messages fail with it. */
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

  /** Sends the client the error, or the one from which it follows, and makes the transaction fail on all nodes. */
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
   * The client's transaction has failed on one node, so it must fail on all. When their savepoints differ, a ROLLBACK TO
   * would keep other rows on each. So they get a failed transaction without savepoints in its place.
   */
  *failTogether(): Script {
    if (this.#early.length > 0) yield "answers";
    const hasEarlyError = this.#early.some(({ exchange }) => exchange.error !== undefined);
    // Behind a ROLLBACK TO, a node whose query for the snapshot has failed would take another one than the rest.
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
    // A node that has refused the BEGIN would commit the statements that the others refuse.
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

  /** Ends the session, as no server is left. */
  *nobodyLeft(why = "no DB node is left"): Script<never> {
    const message = "unable to read data from DB node";
    this.#host.client.end(
      { kind: "broken", why },
      errorResponse({ severity: "FATAL", code: "57P01", message, detail: why }),
    );
    return yield* over();
  }

  /** pgpool's own transaction begins, or has ended. */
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

  /** These nodes have parsed or run the statement. Behind a write all nodes have looked at data. */
  noteRead(facts: StatementFacts, replicas: readonly Replica[]): void {
    const { statement, endsWithin, multiStatement } = facts;
    const transaction = this.#transaction;
    const hasLooked =
      (statement.kind === "select" || statement.kind === "write") && !multiStatement;
    if (hasLooked && transaction.status === "T") transaction.isSnapshotShared = true;
    if (replicas.length > 1 || !transaction.hasBegun || transaction.wroteData) return;
    // The last node runs a query string alone, whose read may belong to a transaction that has ended.
    transaction.hasReadAlone ||= statement.kind === "select" && !endsWithin;
  }

  /**
   * PostgreSQL refuses another isolation level behind a query. The node that has read may be lost before it says so.
   * So all nodes get a query in front of such a statement.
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
   * Lets these nodes take their snapshots now. At the transaction's first write they would see what has been committed since
   * the read, and store other rows than the node that has read.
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
   * Asks for the snapshot before the first statement of a transaction that reads data. It does not wait for the
   * answers, so the statement can be sent in the same write. `nodes`: the transaction uses no others.
   * Returns false when a cancel request has ended the wait for the turn.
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
   * The session's turn has come. `others` take their snapshots by messages that they have been sent. Returns the
   * exchanges with `nodes`.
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

  // ---------------------------------------------------------------- questions of our own

  /** Asks all these nodes the same at once, and returns their answers. */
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

  /** Asks one node for one row. Undefined when the node was lost. */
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

/** Runs a statement of pgpool's own and collects its rows. */
export function askOwn(replica: Replica, message: Uint8Array): OwnQuestion {
  const rows: Uint8Array[] = [];
  const collect = (row: Uint8Array) => rows.push(row);
  return { rows, exchange: replica.ask(new Exchange("nothing", { collect }), message) };
}
