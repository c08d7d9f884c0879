/**
 * Recovers from a cancel request that hit a deferred BEGIN already reported as successful. The
 * server has no transaction: it skips to the next Sync and then runs the remaining reads. Its
 * responses are discarded, and it is brought to the state it would have if the client's first
 * statement had been cancelled. Once it confirms that, the session receives matching synthetic
 * responses.
 */
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { backendBodySizeMax, FrameDecoder } from "../../../core/wire/frame.ts";
import {
  type DueResponse,
  endsRequest,
  FAILED,
  FAILING,
  IDLE,
  type NodeLink,
} from "../protocol/due_response.ts";
import {
  queryMessage,
  readyWith,
  rolledBack,
  text,
  transactionFailed,
} from "../protocol/messages.ts";
import { closeOf, OWN_NAME, parseOf, runAnew, syncMessage } from "../protocol/own_messages.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";
import { Closing } from "../statements/client_names.ts";
import { Prepared } from "../statements/statements.ts";
import { factsOf } from "./due_statements.ts";
import { acceptanceOf } from "./emulated_server.ts";
import { type Joining, messagesIn } from "./unbegun.ts";

const failing = parseOf(OWN_NAME, "pgpool: the BEGIN of this transaction was cancelled");
/** The cancel request may also have hit a savepoint or SET after the BEGIN. */
const undo = Buffer.concat([syncMessage, queryMessage("ROLLBACK")]);
const rollback = runAnew("ROLLBACK");
/** Message types that complete a Parse, Bind, Close, Describe or Execute. */
const completions = Buffer.from("123TnCIs");

export class CancelledBegin {
  readonly #joining: Joining;
  readonly #refused: () => void;
  /** The server's error, until it is included in a response. */
  untold: Uint8Array | undefined;
  /** Transaction status after the synthetic responses. */
  #status: number;
  #isSkipping = false;
  /** Whether a COMMIT or ROLLBACK is bound and not executed. */
  #hasPortal = false;
  readonly #answers: Uint8Array[] = [];
  /**
   * Sent before and after the repeated BEGIN, so that the server's names match the synthetic
   * responses.
   */
  readonly #before: Uint8Array[] = [];
  readonly #behind: Uint8Array[] = [];
  /** Types of the messages that await a server response. */
  readonly #unanswered: (number | undefined)[] = [];
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });

  /** `onFailure` is called if the second BEGIN fails too. */
  constructor(joining: Joining, error: Uint8Array, refused: () => void) {
    this.#joining = joining;
    this.#refused = refused;
    this.untold = error.slice();
    this.#status = joining.reached;
  }

  /** Returns the messages for the server; undefined when none can bring it to the state of the session. */
  repair({ queue }: NodeLink): Uint8Array | undefined {
    for (const due of queue) {
      if (this.#status === IDLE && due.kind !== "Sync") return undefined;
      this.#unanswered.push(FRONTEND[due.kind]);
      this.#answer(due);
    }
    if (this.#hasPortal) return undefined;
    const { bytes, reached } = this.#joining;
    for (const message of messagesIn(bytes))
      if (message[0] === FRONTEND.Parse) this.#before.push(closeOf(nameIn(message)));
    if (this.#status !== reached) this.#behind.push(this.#status === IDLE ? rollback : failing);
    const parts = [undo, ...this.#before, bytes, ...this.#behind, syncMessage];
    const messages = Buffer.concat(parts);
    for (const [type] of messagesIn(messages)) this.#unanswered.push(type);
    return messages;
  }

  #answer(due: DueResponse): void {
    const { kind, subject } = due;
    const isJoining = subject === this.#joining;
    if (kind === "Parse" && subject instanceof Prepared && subject.shared === undefined)
      this.#before.push(closeOf(subject.name));
    if (kind === "Sync") this.#isSkipping = false;
    else if (this.#isSkipping) return;
    else if (isJoining || !this.#fails(due)) this.#accept(due);
    else {
      this.#answers.push(this.untold ?? transactionFailed);
      this.untold = undefined;
      this.#status = FAILED;
      this.#isSkipping = !endsRequest(due);
    }
    const status = isJoining ? this.#joining.told : this.#status;
    if (endsRequest(due)) this.#answers.push(readyWith(status));
  }

  /** The original error is saved for a response that the client sees. */
  #fails(due: DueResponse): boolean {
    if (due.kind === "Close") return false;
    if (this.untold !== undefined)
      return due.shows !== "nothing" || due.failed || due.subject === FAILING;
    const facts = factsOf(due);
    return facts === undefined || !endsPlainly(facts);
  }

  #accept(due: DueResponse): void {
    const { kind, subject } = due;
    const runs = kind === "Query" || kind === "Execute";
    this.#answers.push(runs ? rolledBack : acceptanceOf(due)); // the client sees no other tag
    if (subject instanceof Closing) this.#behind.push(closeOf(subject.name, subject.kind));
    if (factsOf(due) === undefined) return;
    if (kind === "Parse" && subject instanceof Prepared)
      this.#behind.push(subject.shared?.messages ?? subject.message);
    if (kind === "Bind" || runs) this.#hasPortal = !runs;
    if (runs) this.#status = IDLE;
  }

  /**
   * Consumes server output, starting at the error. Returns the synthetic responses once nothing is
   * pending.
   */
  receive(chunk: Uint8Array): Uint8Array | undefined {
    const unanswered = this.#unanswered;
    for (const { type, raw } of this.#decoder.push(new Uint8Array(chunk))) {
      while (unanswered[0] === FRONTEND.Flush) unanswered.shift();
      const isRequest = unanswered[0] === FRONTEND.Query || unanswered[0] === FRONTEND.Sync;
      if (isRequest ? type === BACKEND.ReadyForQuery : completions.includes(type))
        unanswered.shift();
      else if (!isRequest && type === BACKEND.ErrorResponse)
        unanswered.splice(0, unanswered.indexOf(FRONTEND.Sync));
      if (unanswered.length > 0) continue;
      const rest = chunk.subarray(chunk.length - this.#decoder.buffered);
      if (raw[5] === this.#status) return Buffer.concat([...this.#answers, rest]);
      this.#refused();
      break;
    }
    return undefined;
  }
}

const nameIn = (parse: Uint8Array): string => text(parse, 5, parse.indexOf(0, 5));
