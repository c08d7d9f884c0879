/**
 * Emulates a node whose BEGIN is deferred under transaction pooling. It needs no connection: pgpool
 * responds to BEGIN, COMMIT and ROLLBACK, buffers the messages, and replays them when a statement
 * needs the node.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import { flushMessage, runMessagesOf, syncMessage } from "../../protocol/internal_messages.ts";
import { readyWith, rolledBack, transactionFailed } from "../../protocol/messages.ts";
import {
  type ByteSink,
  endsRequest,
  FAILED,
  FORCED_ABORT,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
  type ResponseKind,
} from "../../protocol/pending_response.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import { endsWithoutChain } from "../../protocol/transaction_ends.ts";
import { analysisOfPending } from "../responses/pending_statements.ts";
import {
  ackOf,
  beginComplete,
  committed,
  EmulatedServer,
  type EmulationOptions,
} from "./emulated_server.ts";

/** In bytes. Beyond this, a connection is acquired. */
const BUFFER_SIZE_MAX = 8 * 1024;

export class DeferredBegin extends EmulatedServer {
  readonly isDeferred = true;
  /** The real server's sink. */
  readonly server: ByteSink;
  /** The messages for the server. */
  readonly #buffered: Uint8Array[] = [];
  #size = 0;
  /** The number of statements that were executed here. */
  #executed = 0;
  /** Whether the main node skips the rest of this request, which this node reads. */
  #mainSkips = false;
  /** Whether this node is idle after a COMMIT or ROLLBACK that the main node skipped. */
  #hasEndedAlone = false;
  /** The transaction status as the client knows it, even before a Sync reports it. */
  status = IDLE;
  /** The last status that the server will report during replay, if any. */
  reportedStatus: number | undefined;
  /** Record the buffered messages when they are actually sent. */
  readonly sendCallbacks: ((link: NodeLink) => void)[] = [];

  constructor(options: EmulationOptions) {
    super(options);
    this.server = options.link.sink;
  }

  override send(bytes: Uint8Array): boolean {
    if (bytes[0] === FRONTEND.Flush && bytes.length === flushMessage.length) return true;
    this.#buffered.push(Buffer.from(bytes));
    this.#size += bytes.length;
    return super.send(bytes);
  }

  /** Buffers a BEGIN that the fast path has already acknowledged. */
  onFastPathBegin(request: Uint8Array): void {
    this.#buffered.push(request);
    this.#size += request.length;
    this.#executed++;
    this.status = this.reportedStatus = IN_TRANSACTION;
  }

  /** Handles a Sync that needs no response from this node. It is replayed only after an error. */
  sync(): void {
    this.#mainSkips = false;
    if (this.status !== FAILED) return;
    this.#buffered.push(syncMessage);
    this.reportedStatus = FAILED;
  }

  /** Also pauses the real connection, which may take over at any time. */
  override pause(): void {
    this.server.pause();
    super.pause();
  }

  override resume(): void {
    this.server.resume();
    super.resume();
  }

  /**
   * Whether the statement needs no server. The client sees the response from `main`. Session-level
   * settings need one, or they would be lost with the buffer.
   */
  canEmulate(analysis: StatementAnalysis, main: NodeLink): boolean {
    const isMain = main === this.link;
    // If `main` is a real server, this node only mirrors it, even while the BEGIN is pending.
    const isOpen = this.status !== IDLE || main.sink.isDeferred !== true;
    if (analysis.multiStatement || setsSessionScope(analysis)) return false;
    if (analysis.statement.kind === "select") return false; // its columns cannot be emulated
    if (isOpen && endsWithoutChain(analysis)) return true;
    if (this.#size > BUFFER_SIZE_MAX) return false;
    return beginsTransaction(analysis) ? !isOpen || !isMain : isOpen && !isMain;
  }

  /** Whether one BEGIN has been executed here, and nothing else has been executed or has failed. */
  get hasOnlyBegin(): boolean {
    return this.status === IN_TRANSACTION && this.#executed === 1;
  }

  /**
   * The messages to replay and their response kinds. `isFollowed` avoids any ReadyForQuery, so that
   * a failed BEGIN skips the next statement instead of running it outside a transaction.
   */
  buffered(isFollowed: boolean): { bytes: Uint8Array; kinds: readonly ResponseKind[] } {
    const received = messagesIn(Buffer.concat(this.#buffered));
    const messages = isFollowed ? received.flatMap(withoutReady) : received;
    const kinds = messages.flatMap((message) => kindOf.get(message[0]) ?? []);
    return { bytes: Buffer.concat(messages), kinds };
  }

  protected responseTo(pending: PendingResponse): Uint8Array | undefined {
    const { main = this.link } = pending;
    // Wait for the main node's result.
    if (main !== this.link && isIn(main.queue, pending)) return undefined;
    // A real server would not know that the main node is skipping messages after an error.
    if (pending.outcome === "skipped") this.#mainSkips = true;
    const follows = main !== this.link && !this.#mainSkips;
    const wasOpen = this.status !== IDLE;
    // A server outside of the transaction accepts the BEGIN that the main node's failed one refuses.
    const isOutside = this.#hasEndedAlone && !main.lost;
    const response = this.#respond(pending, follows && pending.failed && !isOutside);
    if (wasOpen || this.status !== IDLE)
      this.#hasEndedAlone = this.#mainSkips && this.status === IDLE;
    if (!endsRequest(pending)) return response;
    // If only the main node failed, a buffered message aborts the transaction here. A lost main
    // node may have failed the BEGIN itself, so its status applies immediately.
    if (follows && (main.status !== FAILED || main.lost)) this.status = main.status;
    this.#mainSkips = false;
    this.reportedStatus = this.status;
    return Buffer.concat([response, readyWith(this.status)]);
  }

  /** The response without ReadyForQuery. */
  #respond(pending: PendingResponse, fails: boolean): Uint8Array {
    if (fails || pending.subject === FORCED_ABORT) {
      if (pending.kind === "Sync" && !fails) return empty;
      if (this.status === IN_TRANSACTION) this.status = FAILED;
      return transactionFailed;
    }
    switch (pending.kind) {
      case "Query":
      case "FunctionCall":
      case "Execute":
        return this.#execute(analysisOfPending(pending));
      case "Sync":
        return empty;
      default:
        return ackOf(pending);
    }
  }

  #execute(analysis: StatementAnalysis | undefined): Uint8Array {
    this.#executed++;
    if (analysis?.statement.kind !== "transaction") return done;
    const { control } = analysis.statement;
    const hasFailed = this.status === FAILED;
    if (control.kind === "begin") {
      this.status = IN_TRANSACTION;
      return beginComplete(analysis);
    }
    if (!endsWithoutChain(analysis)) {
      if (hasFailed) this.status = IN_TRANSACTION; // ROLLBACK TO, or the end of it with AND CHAIN
      return done;
    }
    this.status = IDLE;
    return control.kind === "commit" && !hasFailed ? committed : rolledBack;
  }
}

const zeros = (count: number) => new Uint8Array(count);
const runUnnamed = runMessagesOf("");
const empty = new Uint8Array(0);
/** The command tag is never read. */
const done = commandComplete("SET");

export function messagesIn(bytes: Uint8Array): Uint8Array[] {
  const messages: Uint8Array[] = [];
  for (let at = 0, end = 0; at < bytes.length; at = end) {
    end = endOfFrame(bytes, at);
    messages.push(bytes.subarray(at, end));
  }
  return messages;
}

/** Messages with the same effect in a transaction, to which the server sends no ReadyForQuery. */
function withoutReady(message: Uint8Array): readonly Uint8Array[] {
  if (message[0] === FRONTEND.Sync) return [];
  if (message[0] !== FRONTEND.Query) return [message];
  // The text keeps its bytes, as it is in the client's encoding. The statement has no name and no parameters.
  const parse = Buffer.concat([message.subarray(0, 5), zeros(1), message.subarray(5), zeros(2)]);
  parse[0] = FRONTEND.Parse;
  parse.writeInt32BE(parse.length - 1, 1);
  return [parse, ...runUnnamed];
}

function isIn(queue: NodeLink["queue"], pending: PendingResponse): boolean {
  for (let i = 0; i < queue.size; i++) if (queue.at(i) === pending) return true;
  return false;
}

/** Response kind by message type. Flush has none. */
const kindOf = new Map<number | undefined, ResponseKind>(
  (["Query", "Parse", "Bind", "Describe", "Execute", "Close", "Sync"] as const).map((kind) => [
    FRONTEND[kind],
    kind,
  ]),
);
