/**
 * Tracks DDL that the server may have committed although its response has not arrived. The server
 * releases locks before it responds, so other transactions can run the new code and complete first.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  isBegin,
  isChained,
  transactionEndOf,
} from "../../../core/sql/analysis/transaction_end.ts";

/** Applications routinely copy and drop tables, which adds no code. */
function mayAddCode({ ddlScope, statement, multiStatement }: StatementAnalysis): boolean {
  if (ddlScope !== "catalog") return false;
  if (multiStatement) return true;
  if (statement.kind === "other") return statement.tag !== "CreateTableAsStmt";
  return statement.kind !== "drop_table" && statement.kind !== "select";
}

const mayEndTransaction = (analysis: StatementAnalysis): boolean =>
  transactionEndOf(analysis.statement) !== "none" ||
  analysis.containsTransactionEnd ||
  (analysis.multiStatement && !analysis.isAnalysed);

const isPlainCommit = ({ statement, multiStatement }: StatementAnalysis): boolean =>
  !multiStatement && transactionEndOf(statement) === "commit" && !isChained(statement);

type Connection = { readonly closed: boolean };

/** The pending DDL of one database, in the shared pools of this process. */
export class PendingDdl {
  /** Whether the last statement on each connection was a plain COMMIT. */
  readonly #connections = new Map<Connection, boolean>();

  get isEmpty(): boolean {
    if (this.#connections.size === 0) return true;
    for (const connection of this.#connections.keys())
      if (connection.closed) this.#connections.delete(connection);
    return this.#connections.size === 0;
  }

  /** Whether a plain COMMIT is running. That is usually brief, whereas a script may run for hours. */
  get isCommitting(): boolean {
    return !this.isEmpty && [...this.#connections.values()].includes(true);
  }

  set(connection: Connection, isCommitting: boolean): void {
    this.#connections.set(connection, isCommitting);
  }

  delete(connection: Connection): void {
    this.#connections.delete(connection);
  }
}

/** Adds a connection to `PendingDdl` while its DDL may commit. */
export class DdlTracker {
  readonly #connection: Connection;
  #isInBlock = false;
  #hasDdl = false;
  #isPending = false;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** `callsDdl`: the statement's functions may add code. */
  onStatement(pending: PendingDdl, analysis: StatementAnalysis, callsDdl: boolean): void {
    if (mayEndTransaction(analysis)) this.#isInBlock = false;
    else if (isBegin(analysis.statement)) this.#isInBlock = true;
    this.#hasDdl ||= callsDdl || mayAddCode(analysis);
    this.#isPending ||= this.#hasDdl && !this.#isInBlock;
    if (this.#isPending) pending.set(this.#connection, isPlainCommit(analysis));
  }

  /** Called when the connection is idle or released. */
  reset(pending: PendingDdl): void {
    if (this.#isPending) pending.delete(this.#connection);
    this.#isInBlock = this.#hasDdl = this.#isPending = false;
  }
}
