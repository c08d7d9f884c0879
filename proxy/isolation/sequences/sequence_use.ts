/**
 * One client's use of sequences on one server. currval() and lastval() must return the client's own
 * value or fail, also in a later transaction than its nextval().
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { Reference } from "../../../core/sql/analysis/code/references.ts";
import { isBegin } from "../../../core/sql/analysis/transaction_end.ts";
import type { SequenceGuard } from "../../session/handler/ports.ts";
import type { PoolContext } from "../pool_context.ts";
import type { CurrvalUsage } from "./currval_usage.ts";
import { conditionalDiscardSql, DISCARD_SEQUENCES, mentionsCurrval } from "./sequence_guard.ts";

/** Who may have called nextval() since the last DISCARD SEQUENCES: only the last client, or also others. */
export type SequenceState = "none" | "own" | "foreign";

type Connection = { sequenceState: SequenceState };

export class SequenceUse {
  readonly #pool: PoolContext;
  readonly #node: NodeId;
  readonly #usage: CurrvalUsage;
  /** Whether the client calls currval() or lastval() in a later transaction than nextval(). */
  usesCurrval = false;
  /** Applies to the last connection, since another client last used it. */
  #mayHaveCalledNextval = false;
  /** Whether the client may have locked a sequence on that connection without advancing it. */
  #mayHaveLocked = false;
  /** The target of the last INSERT, until currval() or lastval() follows. */
  #insertTable: string | undefined;
  /** Tables for which other clients need a pin, but this client let one expire. */
  #expiredTables: Set<string> | undefined;

  constructor(pool: PoolContext, node: NodeId) {
    this.#pool = pool;
    this.#node = node;
    this.#usage = pool.nodeOf(node).currvalUsage;
  }

  /** Whether the client's connection can hold only other clients' sequence state. */
  get #hasNoState(): boolean {
    return !this.usesCurrval && !this.#mayHaveCalledNextval;
  }

  isCall(analysis: StatementAnalysis): boolean {
    return analysis.readsCurrval || this.#pool.implicitCode.readsCurrval(this.#node, analysis);
  }

  /** Whether the acquired connection needs DISCARD SEQUENCES before a call, or a block that may have one. */
  needsDiscard({ sequenceState }: Connection, analysis: StatementAnalysis): boolean {
    const isCall = this.isCall(analysis);
    if (isCall && this.#hasNoState) return true;
    if (!isCall && !analysis.multiStatement && !isBegin(analysis.statement)) return false;
    return (
      sequenceState === "foreign" && !this.#pool.implicitCode.defersSequenceDiscard(this.#node)
    );
  }

  /** Returns whether DISCARD SEQUENCES must run. `lone` is the whole next transaction, if that is known. */
  onAcquire(
    connection: Connection,
    isOtherClient: boolean,
    lone: StatementAnalysis | undefined,
  ): boolean {
    if (isOtherClient) this.#mayHaveCalledNextval = false;
    this.#mayHaveLocked = false;
    if (isOtherClient && connection.sequenceState === "own") connection.sequenceState = "foreign";
    const mustDiscard =
      (isOtherClient && this.usesCurrval) ||
      (connection.sequenceState === "foreign" && this.#mayCallSoon(lone));
    if (mustDiscard) connection.sequenceState = "none";
    return mustDiscard;
  }

  /** A discard just before a call would also remove the client's own values. */
  #mayCallSoon(lone: StatementAnalysis | undefined): boolean {
    const { implicitCode } = this.#pool;
    if (lone?.readsCurrval) return true;
    const isStateless = lone !== undefined && implicitCode.isKnownStateless(this.#node, lone);
    const mayWait =
      isStateless ||
      (implicitCode.defersSequenceDiscard(this.#node) && !lone?.userFunctions.length);
    return !mayWait || this.#usage.takeTrial();
  }

  /** Called before `record`. Covers the calls for which `onAcquire` has not discarded the values. */
  guardOf(
    connection: Connection,
    analysis: StatementAnalysis,
    sql: string,
    isInBlock: boolean,
  ): SequenceGuard | undefined {
    const { implicitCode } = this.#pool;
    const isForeign = connection.sequenceState === "foreign";
    if (!isForeign && !implicitCode.defersSequenceDiscard(this.#node)) return undefined;
    if (!this.isCall(analysis) && !mayHideCall(analysis, sql)) return undefined;
    const isProvable =
      this.#mayHaveCalledNextval &&
      !this.#mayHaveLocked &&
      !implicitCode.readsCurrval(this.#node, analysis);
    const conditional = isProvable ? conditionalDiscardSql(sql, analysis.boundSequence) : undefined;
    if (this.#mayHaveCalledNextval && (conditional === undefined || !isInBlock))
      this.#usage.requireDiscards();
    if (!isForeign) return undefined;
    if (conditional !== undefined) return { sql: conditional };
    return {
      sql: DISCARD_SEQUENCES,
      onSuccess: () => {
        connection.sequenceState = "own";
      },
    };
  }

  /** Called when a statement is sent for execution. Says whether to pin the connection for a call. */
  record(
    analysis: StatementAnalysis,
    sql: string,
    connection: Connection | undefined,
  ): "pin" | "unpin" | undefined {
    const hadNoState = this.#hasNoState;
    if (connection?.sequenceState === "foreign") this.#mayHaveLocked ||= mayOnlyLock(analysis, sql);
    if (connection !== undefined && this.#mayCallNextval(analysis, sql)) {
      this.#mayHaveCalledNextval = true;
      if (connection.sequenceState === "none") connection.sequenceState = "own";
    }
    if (this.isCall(analysis)) {
      if (connection !== undefined && hadNoState) this.#countCall();
      this.#insertTable = undefined;
      return "unpin";
    }
    if (analysis.counter !== "insert") return undefined;
    const table = analysis.changedTables[0] ?? "";
    this.#insertTable = table;
    if (!this.usesCurrval && this.#expiredTables?.has(table)) return undefined;
    return this.#usage.isExpectedAfter(table) ? "pin" : undefined;
  }

  /**
   * Called before a connection is acquired for currval() or lastval(). Returns whether the sequence
   * state on the client's last connection is another client's.
   */
  beforeCurrval(): boolean {
    if (this.#mayHaveCalledNextval || this.#insertTable !== undefined)
      this.#usage.requireDiscards();
    this.#countCall();
    const isForeign = this.#hasNoState;
    this.usesCurrval = true;
    return isForeign;
  }

  #countCall(): void {
    this.#usage.onCall(this.#insertTable, this.#pool.engine.steadyClock());
  }

  onCurrvalPinExpired(): void {
    const table = this.#insertTable;
    if (table === undefined) return;
    this.#usage.onPinExpired(table);
    if (!this.#usage.isExpectedAfter(table)) return;
    this.#expiredTables ??= new Set();
    this.#expiredTables.add(table);
  }

  #mayCallNextval(analysis: StatementAnalysis, sql: string): boolean {
    const { implicitCode } = this.#pool;
    if (mayCallNextvalItself(analysis, sql) || implicitCode.callsSql(this.#node, analysis))
      return true;
    return analysis.writes.length > 0 && implicitCode.mayRunCode(this.#node, analysis);
  }
}

const sequenceFreeKinds: ReadonlySet<string> = new Set(["deallocate", "discard", "empty"]);
const cache = new WeakMap<StatementAnalysis, boolean>();

function mayCallNextvalItself(analysis: StatementAnalysis, sql: string): boolean {
  const { usedTables, writes, statement, multiStatement, isAnalysed } = analysis;
  if (!isAnalysed) return true;
  // PDO deallocates a statement between its INSERT and lastval().
  if (usedTables === undefined) return multiStatement || !sequenceFreeKinds.has(statement.kind);
  let mayCall = cache.get(analysis);
  if (mayCall === undefined) {
    mayCall = writes.some(isInsert) || /\b(?:nextval|setval|default)\b/i.test(sql);
    cache.set(analysis, mayCall);
  }
  return mayCall;
}

/** These lock a sequence as nextval() does, but need not set the session's values. */
const mayOnlyLock = (analysis: StatementAnalysis, sql: string): boolean =>
  ((analysis.calledFunctions.length > 0 || analysis.multiStatement) &&
    /\b(?:setval|pg_sequence_last_value)\b/i.test(sql)) ||
  analysis.readTables.some(isSequencesView);

const isSequencesView = ({ name }: { readonly name: string }): boolean => name === "pg_sequences";

/** The analysis omits calls that follow a write of the same query, and those in strings. */
function mayHideCall(analysis: StatementAnalysis, sql: string): boolean {
  const { multiStatement, isAnalysed, userFunctions, statement, passedSql } = analysis;
  const mayRunCode = userFunctions.length > 0 || statement.kind === "other";
  if (!multiStatement && isAnalysed && !mayRunCode) return false;
  return mentionsCurrval(sql) || passedSql?.some(mentionsCurrval) === true;
}

const isInsert = ({ access }: Reference): boolean => access === "insert";
