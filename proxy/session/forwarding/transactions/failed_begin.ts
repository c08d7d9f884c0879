/**
 * The transaction block that remains when pgpool rejects a BEGIN, as after query_wait_timeout.
 * Without it, a client that ignores the error or has pipelined more would run in autocommit.
 * No server has this block, so ending it needs no connection.
 *
 * Drivers send no ROLLBACK after a failed BEGIN. So a standalone BEGIN succeeds, and the block's
 * first statement reports the error.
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
import { FAILED, IN_TRANSACTION, nullLink } from "../../protocol/pending_response.ts";
import { isTwoPhase, mayEnd, standaloneEnd } from "../../protocol/transaction_ends.ts";
import { peekStatement, type StatementText } from "../../statements/peek_statement.ts";
import { Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import { standbyParse } from "../extended/client_parses.ts";
import type { Extended } from "../extended/extended.ts";
import type { SimpleQueries } from "../simple/simple_queries.ts";
import { beginComplete, committed, isStandaloneBegin } from "./emulated_server.ts";
import { boundaryIn, isLongBegin, skippedIn } from "./waiting_begin.ts";

/** `beginning`: the BEGIN is not executed yet. `begun`: it succeeded, and `error` is not reported yet. */
type State =
  | { readonly name: "closed" | "failed" }
  | { readonly name: "beginning" | "begun"; readonly error: Uint8Array };

export class FailedBegin {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #queries: SimpleQueries;
  #state: State = { name: "closed" };
  /** Whether the rejected request continues until a Sync. */
  #isInRequest = false;
  /** The portal that is bound to a statement that `#accepts`. */
  #portal: { readonly name: string; readonly analysis: StatementAnalysis } | undefined;

  constructor(session: SessionContext, extended: Extended, queries: SimpleQueries) {
    this.#session = session;
    this.#extended = extended;
    this.#queries = queries;
  }

  /** The status for ReadyForQuery. Undefined if there is no such block. */
  get status(): number | undefined {
    if (this.#state.name === "closed") return undefined;
    return this.#state.name === "failed" ? FAILED : IN_TRANSACTION;
  }

  get #isOpen(): boolean {
    return this.#state.name !== "closed";
  }

  get #isBetweenBlocks(): boolean {
    const { transaction } = this.#session;
    return !this.#isOpen && !transaction.isOpen && transaction.status === "I";
  }

  /** Saves the error if `bytes` start with a message of a standalone BEGIN, which `handle` then accepts. */
  defer(bytes: Uint8Array, error: Uint8Array): boolean {
    const { ports, router, segment } = this.#session;
    // Work in an open segment needs its Sync, and statement pooling allows no block.
    if (!this.#isBetweenBlocks || segment.isOpen || ports.leases?.rejectsBlocks) return false;
    if (!isStandaloneBegin(boundaryIn(bytes, router, this.#extended.names))) return false;
    this.#state = { name: "beginning", error };
    this.#isInRequest = !isSimple(bytes[0]);
    return true;
  }

  /** `bytes` start with the rejected message, which may be incomplete. */
  onRejected(bytes: Uint8Array): void {
    this.onError();
    if (!this.#isBetweenBlocks) return;
    this.#isInRequest = !isSimple(bytes[0]);
    if (isLongBegin(bytes)) this.#state = { name: "failed" };
    this.#track(boundaryIn(bytes, this.#session.router, this.#extended.names));
  }

  /** The client receives an error, which aborts the block. */
  onError(): void {
    if (this.#isOpen) this.#state = { name: "failed" };
  }

  /** Returns whether the message belongs to the rejected request or the failed transaction. */
  onSkipped(message: Uint8Array): boolean {
    if (!this.#isInRequest) return this.#isOpen;
    this.#track(skippedIn(message, this.#session.router, this.#extended.names));
    return true;
  }

  onSync(): void {
    this.#isInRequest = false;
    if (this.#state.name === "beginning") this.#close(); // the BEGIN was only prepared
  }

  /** A request that contains its whole transaction leaves none open. */
  #track(analysis: StatementAnalysis | undefined): void {
    if (analysis === undefined) return;
    if (mayEnd(analysis)) this.#state = { name: "closed" };
    else if (beginsTransaction(analysis)) this.#state = { name: "failed" };
  }

  /** Responds to a message in the block. Returns false if it must wait. */
  handle(message: Uint8Array, isComplete: boolean): boolean {
    const { responses } = this.#session;
    if (!responses.empty) return this.#session.waitDrained();
    const endsRequest = isSimple(message[0]);
    if (endsRequest) this.#isInRequest = false;
    const response = isComplete ? this.#responseTo(message) : undefined;
    if (response === undefined) this.#reject(endsRequest);
    else {
      responses.toClient(response);
      if (endsRequest) responses.sendReady();
    }
    return true;
  }

  #reject(endsRequest: boolean): void {
    const error = "error" in this.#state ? this.#state.error : transactionFailed;
    this.onError();
    if (endsRequest) this.#queries.reject(error);
    else this.#session.segment.reject(error);
  }

  /** Undefined if the message fails. */
  #responseTo(message: Uint8Array): Uint8Array | undefined {
    const [type] = message;
    if (type === FRONTEND.Describe) return this.#describe(message);
    if (type === FRONTEND.Execute) {
      const portal = this.#portalAt(message, HEADER_SIZE);
      return this.#accepts(portal) ? this.#execute(portal.analysis) : undefined;
    }
    const statement = peekStatement(this.#session.router, message, 0);
    if (!this.#accepts(statement)) return undefined;
    if (type === FRONTEND.Parse) return this.#parse(message, statement);
    if (type === FRONTEND.Bind) {
      this.#portal = { name: nameAt(message, HEADER_SIZE), analysis: statement.analysis };
      return bindComplete;
    }
    this.#extended.querySent(statement.analysis);
    return this.#execute(statement.analysis);
  }

  /** Only the block's own BEGIN and its end need no server. */
  #accepts<T extends Pick<StatementText, "analysis">>(statement: T | undefined): statement is T {
    if (statement === undefined) return false;
    const { analysis } = statement;
    const { name } = this.#state;
    if (isStandaloneBegin(analysis)) return name === "beginning";
    // PREPARE TRANSACTION needs a server, unless it only rolls back.
    return standaloneEnd(analysis) !== undefined && (name === "failed" || !isTwoPhase(analysis));
  }

  /** Drivers reuse the name later. The statement is then prepared on a server. */
  #parse(bytes: Uint8Array, { sql, analysis }: StatementText): Uint8Array | undefined {
    const { ports, router } = this.#session;
    const name = nameAt(bytes, HEADER_SIZE);
    if (router.statements.isTaken(name)) return undefined;
    const message = new Uint8Array(bytes);
    const standbyMessage = standbyParse(name, analysis);
    const isShared = name !== "" && standbyMessage === undefined;
    const statement = new Prepared({
      name,
      sql,
      analysis,
      message,
      standbyMessage,
      entry: isShared ? ports.statements?.of(message) : undefined,
      links: [nullLink],
      why: "prepared_statement",
    });
    statement.confirm();
    router.statements.set(name, statement);
    return parseComplete;
  }

  #describe(message: Uint8Array): Uint8Array | undefined {
    if (message[HEADER_SIZE] === TARGET.Portal)
      return this.#portalAt(message, HEADER_SIZE + 1) && noData;
    const statement = this.#session.router.statements.parsed(nameAt(message, HEADER_SIZE + 1));
    return this.#accepts(statement) ? emptyDescription : undefined;
  }

  #portalAt(message: Uint8Array, at: number) {
    return this.#portal?.name === nameAt(message, at) ? this.#portal : undefined;
  }

  #execute(analysis: StatementAnalysis): Uint8Array {
    const state = this.#state;
    if (state.name === "beginning" && beginsTransaction(analysis)) {
      this.#state = { name: "begun", error: state.error };
      return beginComplete(analysis);
    }
    this.#close();
    // An empty block has lost nothing.
    return state.name !== "failed" && standaloneEnd(analysis) === "commit" ? committed : rolledBack;
  }

  #close(): void {
    this.#state = { name: "closed" };
    this.#isInRequest = false;
    this.#portal = undefined;
  }
}

const isSimple = (type: number | undefined): boolean =>
  type === FRONTEND.Query || type === FRONTEND.FunctionCall;

const nameAt = (message: Uint8Array, at: number): string =>
  text(message, at, Math.max(at, cstringEnd(message, at, message.length)));
