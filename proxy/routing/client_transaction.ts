/**
 * The state of the client's transaction, which all parts of a session ask. It has two statuses: `told` is that of
 * a ReadyForQuery for the client, and `status` is the one in which the next statement is routed. They differ while
 * a request is under way. `told` changes first when the primary answers before other nodes, and last when BEGIN,
 * COMMIT or ROLLBACK is executed without a Sync.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts, TransactionControl } from "../../core/sql/analysis/facts.ts";
import { endOf, isBegin, isChained } from "../../core/sql/analysis/transaction_end.ts";
import type { TransactionStatus } from "../../core/wire/backend.ts";
import { Serializable } from "./serializable.ts";

type Isolation = "unknown" | "read_committed" | "repeatable_read" | "serializable";
export type FailurePlace = "primary" | "elsewhere";

/** What the session's servers have said last. */
interface Servers {
  /** The primary or main node; undefined when it cannot have a transaction of the client. */
  readonly primaryLink: { readonly statusLetter: TransactionStatus } | undefined;
  readonly links: readonly ({ readonly hasFailed: boolean } | undefined)[];
}

export class ClientTransaction {
  servers: Servers | undefined;
  /** The status after the last statement that all its nodes have answered. The fields below change with it. */
  status: TransactionStatus = "I";
  /**
   * Where pgpool replicates, the block in which it runs the client's implicit transaction. No status shows it.
   * `doomed`: it must be rolled back. `adopted`: a BEGIN of the client is running, which makes it the client's block.
   */
  own: "none" | "open" | "doomed" | "adopted" = "none";
  /** Where the first error occurred. */
  failure: "none" | FailurePlace = "none";
  /**
   * Whether a transaction was open after the last statement. `primary`: it began within a query string of several
   * statements, so no other node has it. With `all` a node may still lack it, which its link's status shows.
   */
  begunOn: "none" | "all" | "primary" = "none";
  /** What ROLLBACK TO depends on. `savepoint`: only SAVEPOINT or RELEASE. `saved`: a savepoint follows data. */
  written: "nothing" | "savepoint" | "data" | "saved" = "nothing";
  /** Whether a statement may have taken a lock that standbys replay. */
  hasLocked = false;
  isolation: Isolation = "unknown";
  /** Unlike `isolation`, this also knows of query strings, and of a default that has not been asked for. */
  readonly serializable = new Serializable();
  /** Whether `isolation` is the session's default, as BEGIN has named no level. */
  isolationByDefault = true;
  /** Whether a SET of this transaction has named its level. */
  isLevelSet = false;
  /** Whether the transaction is read-only until its end. */
  readOnlyTransaction = false;
  /** Whether it has had a savepoint. A READ ONLY behind that ends with its ROLLBACK TO or RELEASE. */
  #hasSavepoint = false;
  /** Where the first statement went that looks at data. */
  snapshotNode: NodeId | undefined;
  /** Whether the nodes besides `snapshotNode` know that the transaction has read, or need not know it. */
  areReadsShown = false;
  /** Where pgpool replicates: whether a node has read without the knowledge of the others. */
  hasReadAlone = false;
  /** In native replication: whether the nodes that need the snapshot of this transaction have been made to take it. */
  isSnapshotShared = false;
  /**
   * Whether the node for reads may lack the transaction: it was chosen after the BEGIN, or it has run a COMMIT
   * that the primary skipped.
   */
  mayLackBegin = false;

  /** The status of the primary, or failed when the transaction has failed on any node. */
  get told(): TransactionStatus {
    const status = this.servers?.primaryLink?.statusLetter ?? "I";
    return status === "T" && this.servers?.links.some((link) => link?.hasFailed) ? "E" : status;
  }

  /** Whether `told` shows a transaction block, be it failed or not. */
  get isOpen(): boolean {
    return (this.servers?.primaryLink?.statusLetter ?? "I") !== "I";
  }

  /** Whether the next statement runs in a transaction that has begun, be it the client's block or pgpool's. */
  get hasBegun(): boolean {
    return this.status !== "I" || this.own !== "none";
  }

  get failed(): boolean {
    return this.failure !== "none";
  }

  /** Whether PostgreSQL refuses the next statement. A message that is still running may end the transaction. */
  get refusesStatements(): boolean {
    return this.failed && this.told === "E";
  }

  get wroteData(): boolean {
    return this.written === "data" || this.written === "saved";
  }

  // ---------------------------------------------------------------- transitions

  /** Call this at each ReadyForQuery of the primary, before `noteSuccess` for the statement. */
  noteReady(status: TransactionStatus): void {
    this.status = status;
  }

  /** In a pipeline the next statement is routed before the ReadyForQuery with the status. */
  noteBoundary(statement: StatementFacts["statement"]): void {
    const end = endOf(statement);
    if (end === "commit" || end === "rollback") this.status = isChained(statement) ? "T" : "I";
    else if (end === "none" && this.status === "I" && isBegin(statement)) this.status = "T";
  }

  /** A statement has succeeded or failed, and has left a transaction block open or not. */
  noteStatement(inTransaction: boolean): void {
    if (!inTransaction) this.begunOn = "none";
    else if (this.begunOn === "none") this.begunOn = "all";
  }

  /** `inTransaction`: whether the primary or the node with the error is in a transaction block. */
  noteError(where: FailurePlace, inTransaction: boolean): void {
    if (this.begunOn !== "primary") this.noteStatement(inTransaction);
    if (inTransaction && this.failure === "none") this.failure = where;
  }

  /** No transaction is open after a Sync or an error, although no statement may have ended the last one. */
  noteOver(): void {
    this.failure = "none";
    this.begunOn = "none";
  }

  /** A query string may have begun a transaction that only the primary has. `false`: it turns out that it has not. */
  noteBegunInText(hasBegun: boolean): void {
    if (hasBegun) this.begunOn = "primary";
    else if (this.begunOn === "primary") this.begunOn = "all";
  }

  noteBegin(modes: Extract<TransactionControl, { kind: "begin" }>, byDefault: Isolation): void {
    if (this.own === "adopted") this.own = "none";
    else this.#forgetWork();
    this.isolationByDefault = modes.isolation === undefined;
    this.isolation = modes.isolation === undefined ? byDefault : levelOf(modes.isolation);
    this.readOnlyTransaction = modes.readOnly;
    this.mayLackBegin = false;
  }

  /** pgpool begins or ends its own block. */
  noteOwn(own: "open" | "none", byDefault: Isolation): void {
    this.own = own;
    this.noteEnd(false, byDefault);
  }

  /** A chained transaction keeps the characteristics and the nodes of its predecessor. */
  noteEnd(chain: boolean, byDefault: Isolation): void {
    this.#forgetWork();
    if (chain) return;
    this.noteBegunInText(false);
    this.isolationByDefault = true;
    this.isLevelSet = false;
    this.isolation = byDefault;
    this.readOnlyTransaction = false;
    this.mayLackBegin = false;
  }

  #forgetWork(): void {
    this.failure = "none";
    this.written = "nothing";
    this.hasLocked = this.#hasSavepoint = false;
    this.snapshotNode = undefined;
    this.areReadsShown = this.hasReadAlone = this.isSnapshotShared = false;
  }

  noteWritten(what: "data" | "savepoint" | "release"): void {
    this.#hasSavepoint ||= what !== "data";
    if (what === "savepoint" && this.wroteData) this.written = "saved";
    else if (!this.wroteData) this.written = what === "data" ? "data" : "savepoint";
  }

  noteLock(): void {
    if (this.status !== "I") this.hasLocked = true;
  }

  noteRollbackTo(): void {
    this.#hasSavepoint = true;
    this.failure = "none";
    if (this.written === "saved") return;
    this.written = "nothing";
    this.hasLocked = false;
  }

  /** SET has changed the characteristics, or a server has told them. Undefined ones stay. */
  noteModes(level: string | undefined, readOnly: boolean | undefined): void {
    if (level !== undefined) this.isolation = levelOf(level);
    if (readOnly !== undefined) this.noteReadOnly(readOnly && this.written === "nothing");
  }

  /** The transaction is read-only at present, or is not. */
  noteReadOnly(isReadOnly: boolean): void {
    this.readOnlyTransaction = isReadOnly && (this.readOnlyTransaction || !this.#hasSavepoint);
  }

  /** A statement that looks at data goes to this node, which takes the snapshot if no other node has. */
  noteSnapshot(node: NodeId): void {
    if (this.status !== "I") this.snapshotNode ??= node;
  }

  /** Returns the node that has read without the knowledge of the others. `ends`: they never need to know. */
  takeUnshownRead(ends: boolean): NodeId | undefined {
    const node = this.areReadsShown ? undefined : this.snapshotNode;
    // Reads that follow the end at once belong to another transaction.
    this.areReadsShown = ends || node !== undefined;
    return node;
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
