/**
 * One client's use of sequences on one server. currval() and lastval() must return the client's own
 * value or fail, also in a later transaction than its nextval().
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { CurrvalUsage } from "./currval_usage.ts";

export interface SequencePool {
  readonly currvalUsage: CurrvalUsage;
  clock(): number;
}

type Connection = { mayHaveSequenceState: boolean };

export class SequenceUse {
  readonly #pool: SequencePool;
  /** Whether the client calls currval() or lastval() in a later transaction than nextval(). */
  usesCurrval = false;
  /** Applies to the last connection, since another client last used it. */
  #mayHaveCalledNextval = false;
  /** The target of the last INSERT, until currval() or lastval() follows. */
  #insertTable: string | undefined;
  /** Tables for which other clients need a reservation, but this client let one expire. */
  #expiredTables: Set<string> | undefined;

  constructor(pool: SequencePool) {
    this.#pool = pool;
  }

  /** Whether the client's connection can hold only other clients' sequence state. */
  get hasNoState(): boolean {
    return !this.usesCurrval && !this.#mayHaveCalledNextval;
  }

  /** Records that another client used this connection last. Returns whether DISCARD SEQUENCES must run. */
  takeOver(connection: Connection): boolean {
    this.#mayHaveCalledNextval = false;
    // A client's first lastval() may follow an INSERT that advanced no sequence.
    const mustDiscard =
      this.usesCurrval || (connection.mayHaveSequenceState && this.#pool.currvalUsage.isActive);
    if (mustDiscard) connection.mayHaveSequenceState = false;
    return mustDiscard;
  }

  /** Called when a statement is sent for execution. Returns what follows for the connection's reservation. */
  record(
    analysis: StatementAnalysis,
    connection: Connection | undefined,
  ): "reserve" | "end" | undefined {
    if (connection !== undefined && mayCallNextval(analysis))
      this.#mayHaveCalledNextval = connection.mayHaveSequenceState = true;
    if (analysis.readsCurrval) {
      // In a transaction block it is too late to discard, but later calls can be protected.
      if (connection !== undefined && this.hasNoState) this.#countCall();
      this.#insertTable = undefined;
      return "end";
    }
    if (analysis.counter !== "insert") return undefined;
    const table = analysis.changedTables[0] ?? "";
    this.#insertTable = table;
    if (!this.usesCurrval && this.#expiredTables?.has(table)) return undefined;
    return this.#pool.currvalUsage.isExpectedAfter(table) ? "reserve" : undefined;
  }

  /**
   * Called before a connection is acquired for currval() or lastval(). Returns whether the sequence
   * state on the client's last connection is another client's.
   */
  beforeCurrval(): boolean {
    this.#countCall();
    const isForeign = this.hasNoState;
    this.usesCurrval = true;
    return isForeign;
  }

  #countCall(): void {
    this.#pool.currvalUsage.onCall(this.#insertTable, this.#pool.clock());
  }

  onReservationExpired(): void {
    const table = this.#insertTable;
    if (table === undefined) return;
    const { currvalUsage } = this.#pool;
    currvalUsage.onReservationExpired(table);
    if (!currvalUsage.isExpectedAfter(table)) return;
    this.#expiredTables ??= new Set();
    this.#expiredTables.add(table);
  }
}

const sequenceFreeKinds: ReadonlySet<string> = new Set([
  "deallocate",
  "set",
  "show",
  "transaction",
]);

/**
 * Whether the statement may advance a sequence. In a catalog read, which DBD::Pg sends before
 * currval(), only nextval() and setval() count.
 */
function mayCallNextval(analysis: StatementAnalysis): boolean {
  const { calledFunctions, changedTables, multiStatement, readTables, userFunctions, statement } =
    analysis;
  if (multiStatement) return true;
  if (statement.kind !== "select") return !sequenceFreeKinds.has(statement.kind);
  const readsCatalog = readTables.some(({ schema }) => schema === "pg_catalog");
  if (changedTables.length > 0 || (userFunctions.length > 0 && !readsCatalog)) return true;
  return calledFunctions.some(({ name }) => name === "nextval" || name === "setval");
}
