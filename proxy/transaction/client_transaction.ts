/**
 * Owns the state of the client's transaction: what it has done, and in `block`, where it is open.
 * `reportedStatus` goes into the
 * client's ReadyForQuery; `status` is used to route the next statement. They differ while a request
 * is in flight: `reportedStatus` changes first when a response is read, and last when BEGIN, COMMIT or
 * ROLLBACK is executed without a Sync.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis, TransactionControl } from "../../core/sql/analysis/analyze.ts";
import { isBegin, isChained, transactionEndOf } from "../../core/sql/analysis/transaction_end.ts";
import type { TransactionStatus } from "../../core/wire/backend.ts";
import { Serializable } from "./serializable.ts";
import { TransactionBlock } from "./transaction_block.ts";

type Isolation = "unknown" | "read_committed" | "repeatable_read" | "serializable";
export type BeginModes = Extract<TransactionControl, { kind: "begin" }>;

/** The state last reported by the session's servers. */
interface Servers {
  readonly transactionStatus: TransactionStatus;
}

export class ClientTransaction {
  servers: Servers | undefined;
  /** Unused in native replication, where every node has the block. */
  readonly block: TransactionBlock = new TransactionBlock(this);
  /**
   * The status after the last completed statement. The fields below change
   * with it.
   */
  status: TransactionStatus = "I";
  /**
   * Native replication: the internal block that wraps the client's implicit transaction. Neither
   * status reflects it. `doomed`: it must be rolled back. `adopted`: a running client BEGIN is
   * turning it into the client's block.
   */
  internalState: "none" | "open" | "doomed" | "adopted" = "none";
  /** Whether the block is aborted. */
  failed = false;
  /** Whether a transaction was open after the last statement, so that BEGIN only warns. */
  wasOpen = false;
  /** What ROLLBACK TO depends on. `savepoint`: only SAVEPOINT or RELEASE. `saved`: a savepoint follows data. */
  written: "nothing" | "savepoint" | "data" | "saved" = "nothing";
  /** Whether a statement may have taken a lock that standbys replay. */
  hasLocked = false;
  /** Whether the block has changed a setting, which a statement outside it would lack. */
  hasLocalSettings = false;
  isolation: Isolation = "unknown";
  /**
   * Unlike `isolation`, this also covers multi-statement queries and a default that has not been
   * queried.
   */
  readonly serializable = new Serializable();
  /** Whether `isolation` is the session's default, as BEGIN has named no level. */
  isolationByDefault = true;
  /** Whether a SET of this transaction has named its level. */
  isLevelSet = false;
  /** Whether the transaction is read-only until its end. */
  readOnlyTransaction = false;
  /** READ ONLY set after a savepoint lasts only until its ROLLBACK TO or RELEASE. */
  #hasSavepoint = false;
  /** The node that ran the first snapshot-taking statement. */
  snapshotNode: NodeId | undefined;
  /** Whether it may hold a lock on the primary for which a migration could wait. */
  mayBlockMigration = false;
  /** Native replication: whether a read has run on only one node. */
  hasSingleNodeRead = false;
  /** Native replication: whether every node that needs this transaction's snapshot has taken it. */
  isSnapshotShared = false;
  /** The last pending statement that begins or ends a block. */
  pendingBoundary: "none" | "begin" | "end" = "none";
  /** default_transaction_read_only, as reported by PostgreSQL 14 and later. */
  isReadOnlyByDefault = false;

  /** Whether a BEGIN would start a new block, assuming that the pending statements succeed. */
  get isBetweenBlocks(): boolean {
    return this.pendingBoundary === "none" ? this.status === "I" : this.pendingBoundary === "end";
  }

  get reportedStatus(): TransactionStatus {
    return this.servers?.transactionStatus ?? "I";
  }

  /** Whether `reportedStatus` indicates a transaction block, failed or not. */
  get isOpen(): boolean {
    return this.reportedStatus !== "I";
  }

  /** Whether the next statement runs in an open block, either the client's or an internal one. */
  get hasBegun(): boolean {
    return this.status !== "I" || this.internalState !== "none";
  }

  /**
   * Whether PostgreSQL would reject the next statement. An in-flight message may still end the
   * transaction.
   */
  get rejectsStatements(): boolean {
    return this.failed && this.reportedStatus === "E";
  }

  /** Like `hasLocked`, but any write counts, since a function or trigger may have taken the lock. */
  get mayHaveLocked(): boolean {
    return this.status === "T" && !this.failed && (this.hasLocked || this.wroteData);
  }

  get wroteData(): boolean {
    return this.written === "data" || this.written === "saved";
  }

  // ---------------------------------------------------------------- transitions

  /** Call at each ReadyForQuery from the primary, before `recordSuccess`. */
  onReady(status: TransactionStatus): void {
    this.status = status;
  }

  /** In a pipeline the next statement is routed before the ReadyForQuery with the status. */
  onBoundary(statement: StatementAnalysis["statement"]): void {
    const end = transactionEndOf(statement);
    if (end === "commit" || end === "rollback") this.status = isChained(statement) ? "T" : "I";
    else if (end === "none" && this.status === "I" && isBegin(statement)) this.status = "T";
  }

  /** `inTransaction`: whether the client is in a transaction block. */
  onError(inTransaction: boolean): void {
    this.wasOpen = inTransaction;
    this.failed ||= inTransaction;
    this.pendingBoundary = "none";
  }

  /** No transaction is open after a Sync or an error, although no statement may have ended the last one. */
  onTransactionOver(): void {
    this.failed = false;
    this.wasOpen = false;
  }

  onBegin(modes: BeginModes, defaultLevel: Isolation): void {
    if (this.internalState === "adopted") this.internalState = "none";
    else this.#resetState();
    this.isolationByDefault = modes.isolation === undefined;
    this.isolation = modes.isolation === undefined ? defaultLevel : levelOf(modes.isolation);
    this.readOnlyTransaction = this.beginsReadOnly(modes);
    if (this.pendingBoundary === "begin") this.pendingBoundary = "none";
  }

  beginsReadOnly({ readOnly, readWrite }: BeginModes): boolean {
    return readOnly || (this.isReadOnlyByDefault && !readWrite);
  }

  /** Continues a block that has run only what its log repeats, and reads. */
  inheritBlock(previous: ClientTransaction): void {
    this.block.inherit(previous.block);
    this.status = previous.status;
    this.failed = previous.failed;
    this.wasOpen = true;
    this.hasLocalSettings = previous.hasLocalSettings;
    this.readOnlyTransaction = previous.readOnlyTransaction;
    this.isolation = previous.isolation;
    this.isolationByDefault = false;
  }

  /** Called when the internal block begins or ends. */
  setInternalState(internalState: "open" | "none", defaultLevel: Isolation): void {
    this.internalState = internalState;
    this.onEnd(false, defaultLevel);
  }

  /** A chained transaction keeps the characteristics of its predecessor. */
  onEnd(chain: boolean, defaultLevel: Isolation): void {
    this.#resetState();
    if (chain) return;

    this.isolationByDefault = true;
    this.isLevelSet = false;
    this.isolation = defaultLevel;
    this.readOnlyTransaction = false;

    if (this.pendingBoundary === "end") this.pendingBoundary = "none";
  }

  #resetState(): void {
    this.failed = false;
    this.written = "nothing";
    this.hasLocked = this.hasLocalSettings = this.#hasSavepoint = false;
    this.snapshotNode = undefined;
    this.mayBlockMigration = false;
    this.hasSingleNodeRead = this.isSnapshotShared = false;
  }

  recordWrite(what: "data" | "savepoint" | "release"): void {
    this.#hasSavepoint ||= what !== "data";
    if (what === "savepoint" && this.wroteData) this.written = "saved";
    else if (!this.wroteData) this.written = what === "data" ? "data" : "savepoint";
  }

  recordLock(): void {
    if (this.status !== "I") this.hasLocked = true;
  }

  onRollbackTo(): void {
    this.#hasSavepoint = true;
    this.failed = false;
    if (this.written === "saved") return;
    this.written = "nothing";
    this.hasLocked = false;
  }

  /** Records characteristics from SET or from a server. Undefined means unchanged. */
  setModes(level: string | undefined, readOnly: boolean | undefined): void {
    if (level !== undefined) this.isolation = levelOf(level);
    if (readOnly !== undefined) this.setReadOnly(readOnly && this.written === "nothing");
  }

  setReadOnly(isReadOnly: boolean): void {
    this.readOnlyTransaction = isReadOnly && (this.readOnlyTransaction || !this.#hasSavepoint);
  }

  /** Records the node that takes the snapshot, unless one already has. */
  recordSnapshot(node: NodeId): void {
    if (this.status !== "I") this.snapshotNode ??= node;
  }

  /** Call for a statement that runs on the primary. */
  recordPrimaryLocks({ readTables, userFunctions }: StatementAnalysis): void {
    if (this.status === "I" || this.mayBlockMigration) return;
    this.mayBlockMigration =
      userFunctions.length > 0 || readTables.some(({ name }) => !name.startsWith("pg_"));
  }
}

function levelOf(level: string): Isolation {
  switch (level.toLowerCase()) {
    case "serializable":
      return "serializable";
    case "repeatable read":
      return "repeatable_read";
    default:
      return "read_committed";
  }
}
