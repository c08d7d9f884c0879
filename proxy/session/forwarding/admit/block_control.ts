/**
 * Responds without a server: to a BEGIN whose first statement should choose the server, to the end
 * of a block that no server has, and to the statements of one that has failed there.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { isAscii } from "../../../../core/wire/encodings.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { beginComplete } from "../../../protocol/effects.ts";
import {
  bindComplete,
  committed,
  cstringEnd,
  noData,
  parseComplete,
  readyWith,
  rolledBack,
  text,
  transactionFailed,
} from "../../../protocol/messages.ts";
import { concatenated } from "../../../protocol/partial_frame.ts";
import { nullLink } from "../../../protocol/pending_response.ts";
import { executionAt } from "../../../protocol/statement_request.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { isAllowedWhenAborted, standaloneEnd } from "../../../protocol/transaction_ends.ts";
import { onlySetsLocally } from "../../../routing/local_settings.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { isDeclarable } from "../../../transaction/transaction_block.ts";
import type { BlockDefaults } from "../../handler/ports.ts";
import type { SessionRouter } from "../../router/router.ts";
import { int16 } from "../../statements/parameters.ts";
import { notBegin, peekStatement } from "../../statements/peek_statement.ts";
import { Portal, Prepared } from "../../statements/statements.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { Segment } from "../queue/segment.ts";
import type { HandlerEvents, SessionCore } from "../queue/session_core.ts";
import { hasNoValues, nextStatementAt } from "../route/request_shape.ts";
import type { ResponseEffects } from "../settle/response_effects.ts";
import type { Rejections } from "../transactions/rejections.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";

type BlockControlContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "stream"
  | "responses"
  | "transaction"
  | "names"
  | "cache"
  | "primaryLink"
  | "waitDrained"
  | "resume"
> & {
  readonly handler: HandlerEvents;
  readonly effects: ResponseEffects;
  readonly block: TransactionBlock;
  readonly acquisition: Acquisition;
  readonly transactions: TransactionManager;
  readonly rejections: Rejections;
  readonly segment: Segment;
};

/** now() is the time of the server's BEGIN, so only a lazy block stays offline for longer. */
const OPEN_AFTER_MS = 10;

/** `standby`: only because the block may read there, which the fast path can repeat. */
type DeclareReason = "standby" | "other" | undefined;

export class BlockControl {
  readonly #session: BlockControlContext;
  /** The result for which the waiting BEGIN has waited. */
  #defaults: { readonly value: BlockDefaults | undefined } | "pending" | undefined;
  #declaredCount = 0;
  #isTimerSet = false;

  constructor(session: BlockControlContext) {
    this.#session = session;
  }

  /** Handles the Query, Parse or Bind at `at`. Undefined if it needs a server. */
  handle(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean | undefined {
    const { block, responses, router, segment, transaction } = this.#session;
    if (!block.isOffline) {
      const mayBegin = isComplete && transaction.isBetweenBlocks;
      const statement = mayBegin ? peekStatement(router, bytes, at, notBegin) : undefined;
      return statement && isDeclarable(statement)
        ? this.#begin(statement, bytes, at, end)
        : undefined;
    }
    if (!responses.empty) {
      // The Bind of a statement that runs outside the block follows its Parse.
      const followsParse =
        bytes[at] === FRONTEND.Bind && block.error === undefined && segment.isOpen;
      return followsParse ? undefined : this.#session.waitDrained();
    }
    const statement = isComplete ? peekStatement(router, bytes, at) : undefined;
    const mustCommit = block.error === undefined && block.log?.needsPrimary === true;
    if (
      statement !== undefined &&
      !mustCommit &&
      endsOffline(statement, transaction.reportedStatus === "E")
    )
      return this.#respond(statement, bytes, at, end, () => this.#end(statement.analysis));
    const { error } = block;
    if (
      error === undefined ||
      (error === transactionFailed && needsServer(statement, bytes[at], isComplete))
    )
      return undefined;
    return this.#session.rejections.statement(bytes.subarray(at, end), error);
  }

  // ---------------------------------------------------------------- BEGIN

  reasonToDeclare({ statement }: StatementAnalysis): DeclareReason {
    const { ports, primaryLink, responses, router, transactions } = this.#session;
    if (statement.kind !== "transaction" || statement.control.kind !== "begin") return undefined;
    if (!transactions.mayMove || responses.clientFull) return undefined;
    const { leases } = ports;
    if (leases?.hasLazyTransactions || leases?.needsFirstStatement?.(primaryLink)) return "other";
    if (primaryLink.lost) return "other";
    return router.mayBeginOnStandby(statement.control) ? "standby" : undefined;
  }

  #begin(begin: StatementText, bytes: Uint8Array, at: number, end: number): boolean | undefined {
    const session = this.#session;
    const { primaryLink, rejections, responses, router, segment, transaction, transactions } =
      session;
    const mayDeclare =
      rejections.deferredError !== undefined || this.reasonToDeclare(begin.analysis) !== undefined;
    if (!mayDeclare || segment.hasExecuted || segment.hasPortals) return undefined;
    const mayWait = primaryLink.lost || session.ports.leases?.needsFirstStatement?.(primaryLink);
    if (!rejections.deferredError && !mayWait && startsPrimaryPipeline(bytes, at, router))
      return undefined;
    if (responses.empty && segment.isOpen) segment.close();
    if (!responses.empty) return session.waitDrained();
    if (transaction.isOpen) return undefined;

    const defaults = this.#readCommittedDefaults(begin.analysis);
    if (defaults === "pending") return false;
    return this.#respond(begin, bytes, at, end, () => {
      const isLazy = defaults !== undefined && session.ports.leases?.hasLazyTransactions === true;
      transactions.declare(begin, isLazy ? defaults : undefined, rejections.deferredError);
      rejections.deferredError = this.#defaults = undefined;
      this.#recordSuccess(begin.analysis);
      if (!isLazy) this.startTimer();
      if (defaults !== undefined) transaction.setModes("read committed", undefined);
      return beginComplete(begin.analysis);
    });
  }

  /** Undefined unless the block should stay replayable after its reads, and is READ COMMITTED. */
  #readCommittedDefaults({ statement }: StatementAnalysis): BlockDefaults | "pending" | undefined {
    const { ports, primaryLink } = this.#session;
    const { leases } = ports;
    if (leases === undefined || this.#session.rejections.deferredError !== undefined)
      return undefined;
    if (!leases.hasLazyTransactions && !leases.defersChoice?.(primaryLink)) return undefined;
    const level =
      statement.kind === "transaction" && statement.control.kind === "begin"
        ? statement.control.isolation
        : undefined;
    if (level !== undefined && level !== "read committed") return undefined;
    // The client may have changed its defaults.
    if (primaryLink.uninspected !== "nothing" || leases.state.awaitsInspection(primaryLink.id))
      return undefined;
    if (this.#defaults === "pending") return "pending";
    const defaults = this.#defaults ? this.#defaults.value : leases.blockDefaults();
    if (!(defaults instanceof Promise))
      return level !== undefined || defaults?.isReadCommitted ? defaults : undefined;
    this.#defaults = "pending";
    void defaults.then((value) => {
      this.#defaults = { value };
      ports.soon(() => this.#session.resume());
    });
    return "pending";
  }

  /** Call for each block that is declared and not lazy. */
  startTimer(): void {
    this.#declaredCount++;
    if (!this.#isTimerSet) this.#setTimer();
  }

  /** One timer serves a series of blocks, since most have a server within microseconds. */
  #setTimer(): void {
    const count = this.#declaredCount;
    this.#isTimerSet = true;
    this.#session.ports.later?.(() => {
      this.#isTimerSet = false;
      if (!this.#session.handler.hasOfflineBlock) return;
      if (this.#declaredCount === count) this.#session.handler.onBeginTimeout();
      else this.#setTimer();
    }, OPEN_AFTER_MS);
  }

  /** Call while the client is idle, when a connection may have become available. */
  openIfDue(): void {
    if (!this.#isTimerSet) this.#session.acquisition.openIfIdle();
  }

  onSync(): void {
    if (this.#defaults !== "pending") this.#defaults = undefined;
  }

  // ---------------------------------------------------------------- responses

  /** Returns the command tag. A block that has run nothing since it lost its server has lost nothing. */
  #end(analysis: StatementAnalysis): Uint8Array {
    const { cache, transaction, transactions } = this.#session;
    const commits = standaloneEnd(analysis) === "commit" && transaction.reportedStatus === "T";
    transactions.end();
    this.#recordSuccess(analysis);
    cache?.onDrained();
    return commits ? committed : rolledBack;
  }

  #recordSuccess(analysis: StatementAnalysis): void {
    const { cache, effects, primaryLink, router } = this.#session;
    router.onSent(analysis);
    cache?.onSent(analysis, undefined);
    effects.onStatelessSuccess(analysis, primaryLink);
  }

  /** Responds to a Query, a Parse, or a Bind with its Execute. `run` returns the command tag. */
  #respond(
    statement: StatementText,
    bytes: Uint8Array,
    at: number,
    end: number,
    run: () => Uint8Array,
  ): true | undefined {
    const { block, names, ports, responses, stream } = this.#session;
    const isQuery = bytes[at] === FRONTEND.Query;
    const execution = isQuery ? undefined : executionAt(bytes, at);
    const runs = isQuery || (execution !== undefined && hasNoValues(bytes, execution));
    if (isQuery ? bytes[end - 1] !== 0 : bytes[at] === FRONTEND.Bind && !runs) return undefined;
    if (statement instanceof Prepared && statement.parameterCount !== 0) return undefined;
    const response: Uint8Array[] = [];
    const isParse = bytes[at] === FRONTEND.Parse;
    const prepared = isParse ? this.#tryParse(statement, bytes.subarray(at, end)) : statement;
    if (prepared === undefined) return undefined;
    if (isParse) response.push(parseComplete);
    if (isQuery) names.querySent(statement.analysis, false);
    else if (runs && execution !== undefined) {
      names.portals.delete("");
      names.internal?.deletePortal("");
      response.push(bindComplete, ...(execution.describes ? [noData] : []));
      stream.skip(execution.end - end);
    }
    if (runs) {
      ports.recorder.statement(statement.sql);
      response.push(run());
    }
    if (runs && prepared instanceof Prepared && block.isOffline)
      names.portals.set("", Portal.local(prepared));
    if (isQuery) response.push(readyWith(this.#session.transaction.reportedStatus.charCodeAt(0)));
    responses.isMidRequest = !isQuery;
    responses.toClient(concatenated(response));
    return true;
  }

  /** A server prepares the statement when it first needs it. */
  #tryParse({ sql, analysis }: StatementText, parse: Uint8Array): Prepared | undefined {
    const { names, ports } = this.#session;
    const nameEnd = cstringEnd(parse, HEADER_SIZE, parse.length);
    const name = text(parse, HEADER_SIZE, nameEnd);
    const hasNoTypes =
      cstringEnd(parse, nameEnd + 1, parse.length) === parse.length - 3 &&
      int16(parse, parse.length - 2) === 0;
    if (!hasNoTypes || (name !== "" && names.statements.isTaken(name))) return undefined;
    const message = new Uint8Array(parse);
    const statement = new Prepared({
      name,
      sql,
      analysis,
      message,
      entry: name === "" ? undefined : ports.statements?.of(message),
      links: [nullLink],
      why: "prepared_statement",
      serial: names.nextSerial(),
    });
    statement.confirm();
    names.statements.set(name, statement);
    return statement;
  }
}

/** PREPARE TRANSACTION needs a server, unless it only rolls back. */
const endsOffline = ({ analysis, sql }: StatementText, hasFailed: boolean): boolean =>
  isAscii(sql) && (isPlainEnd(analysis) || (hasFailed && standaloneEnd(analysis) !== undefined));

/** Whether PostgreSQL would do more than reject the message in a failed transaction. */
function needsServer(
  statement: StatementText | undefined,
  type: number | undefined,
  isComplete: boolean,
): boolean {
  if (statement === undefined) return isComplete && type === FRONTEND.Bind;
  const { kind } = statement.analysis.statement;
  return isAllowedWhenAborted(statement.analysis) || kind === "empty" || kind === "unparsable";
}

/**
 * Whether the BEGIN at `at` is followed by a statement for the primary and by another one. After a
 * replay, a second request would have to wait for the first.
 */
function startsPrimaryPipeline(bytes: Uint8Array, at: number, router: SessionRouter): boolean {
  const first = nextStatementAt(bytes, at);
  const second = first + HEADER_SIZE <= bytes.length ? nextStatementAt(bytes, first) : first;
  if (second === first || second + HEADER_SIZE > bytes.length) return false;
  const analysis = peekStatement(router, bytes, first)?.analysis;
  return analysis !== undefined && analysis.destination === "primary" && !onlySetsLocally(analysis);
}
