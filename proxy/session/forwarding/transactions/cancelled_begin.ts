/**
 * Recovers from a cancel request that hit a deferred BEGIN already reported as successful. The
 * server has no transaction: it skips to the next Sync and then runs the remaining reads. Its
 * responses are discarded, and it is brought to the state it would have if the client's first
 * statement had been cancelled. Once it confirms that, the session receives matching synthetic
 * responses.
 */

import { BACKEND, FRONTEND } from "../../../../core/wire/codes.ts";
import { backendBodySizeMax, FrameDecoder } from "../../../../core/wire/frame.ts";
import {
  closeAndRun,
  closeOf,
  INTERNAL_NAME,
  parseOf,
  syncMessage,
} from "../../protocol/internal_messages.ts";
import {
  queryMessage,
  readyWith,
  rolledBack,
  text,
  transactionFailed,
} from "../../protocol/messages.ts";
import {
  endsRequest,
  FAILED,
  FORCED_ABORT,
  IDLE,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { endsWithoutChain } from "../../protocol/transaction_ends.ts";
import { Closing } from "../../statements/client_names.ts";
import { Prepared } from "../../statements/statements.ts";
import { analysisOfPending } from "../responses/pending_statements.ts";
import { type BeginReplay, subjectOf } from "../responses/subjects.ts";
import { messagesIn } from "./deferred_begin.ts";
import { ackOf } from "./emulated_server.ts";

const abortMessage = parseOf(INTERNAL_NAME, "pgpool: the BEGIN of this transaction was cancelled");
/** The cancel request may also have hit a savepoint or SET after the BEGIN. */
const undo = Buffer.concat([syncMessage, queryMessage("ROLLBACK")]);
const rollback = closeAndRun("ROLLBACK");
/** Message types that complete a Parse, Bind, Close, Describe or Execute. */
const completions = Buffer.from("123TnCIs");

export class CancelledBegin {
  readonly #replay: BeginReplay;
  readonly #onFailure: () => void;
  /** The server's error, until it is included in a response. */
  unreportedError: Uint8Array | undefined;
  /** Transaction status after the synthetic responses. */
  #status: number;
  #isSkipping = false;
  /** Whether a COMMIT or ROLLBACK is bound and not executed. */
  #hasPortal = false;
  readonly #responses: Uint8Array[] = [];
  /**
   * Sent before and after the repeated BEGIN, so that the server's names match the synthetic
   * responses.
   */
  readonly #before: Uint8Array[] = [];
  readonly #after: Uint8Array[] = [];
  /** Types of the messages that await a server response. */
  readonly #pendingTypes: (number | undefined)[] = [];
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });

  /** `onFailure` is called if the second BEGIN fails too. */
  constructor(replay: BeginReplay, error: Uint8Array, onFailure: () => void) {
    this.#replay = replay;
    this.#onFailure = onFailure;
    this.unreportedError = error.slice();
    this.#status = replay.finalStatus;
  }

  /** Returns the messages for the server; undefined when none can bring it to the state of the session. */
  repair({ queue }: NodeLink): Uint8Array | undefined {
    for (const pending of queue) {
      if (this.#status === IDLE && pending.kind !== "Sync") return undefined;
      this.#pendingTypes.push(FRONTEND[pending.kind]);
      this.#respond(pending);
    }
    if (this.#hasPortal) return undefined;
    const { bytes, finalStatus } = this.#replay;
    for (const message of messagesIn(bytes))
      if (message[0] === FRONTEND.Parse) this.#before.push(closeOf(nameIn(message)));
    if (this.#status !== finalStatus)
      this.#after.push(this.#status === IDLE ? rollback : abortMessage);
    const parts = [undo, ...this.#before, bytes, ...this.#after, syncMessage];
    const messages = Buffer.concat(parts);
    for (const [type] of messagesIn(messages)) this.#pendingTypes.push(type);
    return messages;
  }

  #respond(pending: PendingResponse): void {
    const { kind } = pending;
    const subject = subjectOf(pending);
    const isReplay = subject === this.#replay;
    if (kind === "Parse" && subject instanceof Prepared && subject.shared === undefined)
      this.#before.push(closeOf(subject.name));
    if (kind === "Sync") this.#isSkipping = false;
    else if (this.#isSkipping) return;
    else if (isReplay || !this.#fails(pending)) this.#accept(pending);
    else {
      this.#responses.push(this.unreportedError ?? transactionFailed);
      this.unreportedError = undefined;
      this.#status = FAILED;
      this.#isSkipping = !endsRequest(pending);
    }
    const status = isReplay ? this.#replay.reportedStatus : this.#status;
    if (endsRequest(pending)) this.#responses.push(readyWith(status));
  }

  /** The original error is saved for a response that the client sees. */
  #fails(pending: PendingResponse): boolean {
    if (pending.kind === "Close") return false;
    if (this.unreportedError !== undefined)
      return pending.visibility !== "nothing" || pending.failed || pending.subject === FORCED_ABORT;
    const analysis = analysisOfPending(pending);
    return analysis === undefined || !endsWithoutChain(analysis);
  }

  #accept(pending: PendingResponse): void {
    const { kind } = pending;
    const subject = subjectOf(pending);
    const runs = kind === "Query" || kind === "Execute";
    this.#responses.push(runs ? rolledBack : ackOf(pending)); // the client sees no other tag
    if (subject instanceof Closing) this.#after.push(closeOf(subject.name, subject.kind));
    if (analysisOfPending(pending) === undefined) return;
    if (kind === "Parse" && subject instanceof Prepared)
      this.#after.push(subject.shared?.messagesOf(subject.message) ?? subject.message);
    if (kind === "Bind" || runs) this.#hasPortal = !runs;
    if (runs) this.#status = IDLE;
  }

  /**
   * Consumes server output, starting at the error. Returns the synthetic responses once nothing is
   * pending.
   */
  receive(chunk: Uint8Array): Uint8Array | undefined {
    const pendingTypes = this.#pendingTypes;
    for (const { type, raw } of this.#decoder.push(new Uint8Array(chunk))) {
      while (pendingTypes[0] === FRONTEND.Flush) pendingTypes.shift();
      const isRequest = pendingTypes[0] === FRONTEND.Query || pendingTypes[0] === FRONTEND.Sync;
      if (isRequest ? type === BACKEND.ReadyForQuery : completions.includes(type))
        pendingTypes.shift();
      else if (!isRequest && type === BACKEND.ErrorResponse)
        pendingTypes.splice(0, pendingTypes.indexOf(FRONTEND.Sync));
      if (pendingTypes.length > 0) continue;
      const rest = chunk.subarray(chunk.length - this.#decoder.buffered);
      if (raw[5] === this.#status) return Buffer.concat([...this.#responses, rest]);
      this.#onFailure();
      break;
    }
    return undefined;
  }
}

const nameIn = (parse: Uint8Array): string => text(parse, 5, parse.indexOf(0, 5));
