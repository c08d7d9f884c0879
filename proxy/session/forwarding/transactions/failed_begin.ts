/**
 * The failed transaction that remains when pgpool rejects a BEGIN, as after query_wait_timeout.
 * Without it, a client that ignores the error or has pipelined more would run in autocommit.
 * No server knows this transaction, so ending it needs no connection.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND, TARGET } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import {
  bindComplete,
  cstringEnd,
  emptyDescription,
  noData,
  parseComplete,
  rolledBack,
  text,
  transactionFailed,
} from "../../protocol/messages.ts";
import { nullLink } from "../../protocol/pending_response.ts";
import { mayEnd, standaloneEnd } from "../../protocol/transaction_ends.ts";
import { peekStatement, type StatementText } from "../../statements/peek_statement.ts";
import { Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended/extended.ts";
import type { SimpleQueries } from "../simple/simple_queries.ts";
import { boundaryIn, isLongBegin, skippedIn } from "./waiting_begin.ts";

export class FailedBegin {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #queries: SimpleQueries;
  #isOpen = false;
  /** Whether the rejected request continues until a Sync. */
  #isSkipping = false;
  /** The portal that is bound to a COMMIT or ROLLBACK. */
  #portal: string | undefined;

  constructor(session: SessionContext, extended: Extended, queries: SimpleQueries) {
    this.#session = session;
    this.#extended = extended;
    this.#queries = queries;
  }

  get isOpen(): boolean {
    return this.#isOpen;
  }

  /** `bytes` start with the rejected message, which may be incomplete. */
  onRejected(bytes: Uint8Array): void {
    const { router, transaction } = this.#session;
    if (this.#isOpen || transaction.isOpen || transaction.status !== "I") return;
    this.#isSkipping = !isSimple(bytes[0]);
    this.#isOpen = isLongBegin(bytes);
    this.#track(boundaryIn(bytes, router, this.#extended.names));
  }

  /** Returns whether the message belongs to the rejected request or the failed transaction. */
  onSkipped(message: Uint8Array): boolean {
    if (!this.#isSkipping) return this.#isOpen;
    this.#track(skippedIn(message, this.#session.router, this.#extended.names));
    return true;
  }

  onSync(): void {
    this.#isSkipping = false;
  }

  /** A request that contains its whole transaction leaves none open. */
  #track(analysis: StatementAnalysis | undefined): void {
    if (analysis === undefined) return;
    this.#isOpen = !mayEnd(analysis) && (this.#isOpen || beginsTransaction(analysis));
  }

  /** Accepts only COMMIT and ROLLBACK. Returns false if the message must wait. */
  handle(message: Uint8Array, isComplete: boolean): boolean {
    const { responses, segment } = this.#session;
    if (!responses.empty) return this.#session.waitDrained();
    const response = isComplete ? this.#accept(message) : undefined;
    if (response !== undefined) {
      responses.toClient(response);
      if (isSimple(message[0])) responses.sendReady();
    } else if (isSimple(message[0])) this.#queries.reject(transactionFailed);
    else segment.reject(transactionFailed);
    return true;
  }

  #accept(message: Uint8Array): Uint8Array | undefined {
    const [type] = message;
    if (type === FRONTEND.Describe) return this.#describe(message);
    if (type === FRONTEND.Execute)
      return nameAt(message, HEADER_SIZE) === this.#portal ? this.#rollBack() : undefined;
    const statement = peekStatement(this.#session.router, message, 0);
    if (!isEnd(statement)) return undefined;
    if (type === FRONTEND.Parse) return this.#parse(message, statement);
    if (type === FRONTEND.Bind) {
      this.#portal = nameAt(message, HEADER_SIZE);
      return bindComplete;
    }
    this.#extended.querySent(statement.analysis);
    return this.#rollBack();
  }

  /** Drivers reuse the name later. The statement is then prepared on a server. */
  #parse(bytes: Uint8Array, { sql, analysis }: StatementText): Uint8Array | undefined {
    const { ports, router } = this.#session;
    const name = nameAt(bytes, HEADER_SIZE);
    if (router.statements.isTaken(name)) return undefined;
    const message = new Uint8Array(bytes);
    const why = "prepared_statement";
    const entry = name === "" ? undefined : ports.statements?.of(message);
    const statement = new Prepared({ name, sql, analysis, message, entry, links: [nullLink], why });
    statement.confirm();
    router.statements.set(name, statement);
    return parseComplete;
  }

  #describe(message: Uint8Array): Uint8Array | undefined {
    const name = nameAt(message, HEADER_SIZE + 1);
    if (message[HEADER_SIZE] === TARGET.Portal) return name === this.#portal ? noData : undefined;
    return isEnd(this.#session.router.statements.parsed(name)) ? emptyDescription : undefined;
  }

  #rollBack(): Uint8Array {
    this.#isOpen = false;
    this.#portal = undefined;
    return rolledBack;
  }
}

const isSimple = (type: number | undefined): boolean =>
  type === FRONTEND.Query || type === FRONTEND.FunctionCall;

const isEnd = (statement: StatementText | undefined): statement is StatementText =>
  statement !== undefined && standaloneEnd(statement.analysis) !== undefined;

const nameAt = (message: Uint8Array, at: number): string =>
  text(message, at, Math.max(at, cstringEnd(message, at, message.length)));
