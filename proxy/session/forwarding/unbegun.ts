/**
 * A node on which the client's transaction has not begun, where clients share connections. Such a node needs
 * no connection: pgpool answers BEGIN, COMMIT and ROLLBACK in its place. It keeps what the node was sent. The
 * node receives that when a statement of the transaction needs it.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { commandComplete } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { isForSession } from "../../routing/session_routing.ts";
import {
  type ByteSink,
  type DueResponse,
  endsRequest,
  FAILED,
  FAILING,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type ResponseKind,
} from "../protocol/due_response.ts";
import { begins } from "../protocol/effects.ts";
import { readyWith, rolledBack, transactionFailed } from "../protocol/messages.ts";
import { flushMessage, runMessagesOf, syncMessage } from "../protocol/own_messages.ts";
import { endOfFrame } from "../protocol/server_frames.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";
import { factsOf } from "./due_statements.ts";
import {
  acceptanceOf,
  completionOfBegin,
  EmulatedServer,
  type EmulationOptions,
} from "./emulated_server.ts";

/** In bytes. A node gets a connection before pgpool keeps more than this for it. */
const KEPT_MAX = 8 * 1024;

/** Marks the answers of a server to what it receives late. */
export class Joining {
  /** The messages for the server. */
  readonly bytes: Uint8Array;
  /** The status of the transaction as the client knows it. */
  readonly status: number;
  /** The last status that the server must tell. A COMMIT may have followed in an open segment. */
  readonly told: number;
  /** The status behind the last of the messages. */
  readonly reached: number;
  /** Whether the server has not received the end of the segment. After an error it skips what follows. */
  readonly isOpen: boolean;
  /** The last of these answers. */
  last: DueResponse | undefined;

  constructor(unbegun: Unbegun, status: number, bytes: Uint8Array, isOpen: boolean) {
    this.bytes = bytes;
    this.status = status;
    this.told = unbegun.told ?? status;
    this.reached = unbegun.status;
    this.isOpen = isOpen;
  }
}

export class Unbegun extends EmulatedServer {
  readonly isUnbegun = true;
  /** The way to the server. */
  readonly server: ByteSink;
  /** The messages for the server. */
  readonly #kept: Uint8Array[] = [];
  #size = 0;
  /** The number of statements that were executed here. */
  #executed = 0;
  /** Whether the main node skips the rest of this request, which this node reads. */
  #mainSkips = false;
  /** Whether this node is idle behind a COMMIT or ROLLBACK that the main node has skipped. */
  #hasEndedAlone = false;
  /** The status of the transaction as the client knows it, without the Sync that would tell it. */
  status = IDLE;
  /** The last status that the server will tell when it receives what is kept; undefined if it tells none. */
  told: number | undefined;
  /** Functions that tell of the kept messages when the server receives them. */
  readonly notes: ((link: NodeLink) => void)[] = [];

  constructor(options: EmulationOptions) {
    super(options);
    this.server = options.link.sink;
  }

  override send(bytes: Uint8Array): boolean {
    if (bytes[0] === FRONTEND.Flush && bytes.length === flushMessage.length) return true;
    this.#kept.push(Buffer.from(bytes));
    this.#size += bytes.length;
    return super.send(bytes);
  }

  /** The relay has answered this request with a BEGIN. */
  noteOpened(request: Uint8Array): void {
    this.#kept.push(request);
    this.#size += request.length;
    this.#executed++;
    this.status = this.told = IN_TRANSACTION;
  }

  /** The client has sent a Sync, which needs no answer from here. A server that has failed must get it. */
  sync(): void {
    this.#mainSkips = false;
    if (this.status !== FAILED) return;
    this.#kept.push(syncMessage);
    this.told = FAILED;
  }

  /** The server's connection stops and goes on, too, as it may have to take this place at any time. */
  override pause(): void {
    this.server.pause();
    super.pause();
  }

  override resume(): void {
    this.server.resume();
    super.resume();
  }

  /**
   * Whether a message about this statement needs no server. The client sees the answer of `main`. What is set for later
   * transactions must not be lost with this one.
   */
  canAnswer(facts: StatementFacts, main: NodeLink): boolean {
    const isAlone = main === this.link;
    // Beside a server this node only follows, also while the BEGIN is under way.
    const isOpen = this.status !== IDLE || main.sink.isUnbegun !== true;
    if (facts.multiStatement || isForSession(facts)) return false;
    if (isOpen && endsPlainly(facts)) return true;
    if (this.#size > KEPT_MAX) return false;
    return begins(facts) ? !isOpen || !isAlone : isOpen && !isAlone;
  }

  /** Whether one BEGIN has been executed here, and nothing else has been executed or has failed. */
  get isOpened(): boolean {
    return this.status === IN_TRANSACTION && this.#executed === 1;
  }

  /**
   * What the server must receive, with the kinds of its answers. `isFollowed`: it gets no ReadyForQuery. If the
   * BEGIN fails, the server then skips the statement behind it, which would otherwise run outside of a transaction.
   */
  kept(isFollowed: boolean): { bytes: Uint8Array; kinds: readonly ResponseKind[] } {
    const received = messagesIn(Buffer.concat(this.#kept));
    const messages = isFollowed ? received.flatMap(withoutReady) : received;
    const kinds = messages.flatMap((message) => kindOf.get(message[0]) ?? []);
    return { bytes: Buffer.concat(messages), kinds };
  }

  protected answerTo(due: DueResponse): Uint8Array | undefined {
    const { main = this.link } = due;
    // The result is that of the node whose answer the client sees.
    if (main !== this.link && isIn(main.queue, due)) return undefined;
    // A server would not know that the main node skips messages behind a statement that has failed there alone.
    if (due.outcome === "skipped") this.#mainSkips = true;
    const follows = main !== this.link && !this.#mainSkips;
    const wasOpen = this.status !== IDLE;
    // A server outside of the transaction accepts the BEGIN that the main node's failed one refuses.
    const isOutside = this.#hasEndedAlone && !main.lost;
    const answer = this.#answer(due, follows && due.failed && !isOutside);
    if (wasOpen || this.status !== IDLE)
      this.#hasEndedAlone = this.#mainSkips && this.status === IDLE;
    if (!endsRequest(due)) return answer;
    // After an error of the main node alone, pgpool makes the transaction fail here by a message that is kept.
    // A lost main node may have failed the BEGIN itself, so its status counts at once.
    if (follows && (main.status !== FAILED || main.lost)) this.status = main.status;
    this.#mainSkips = false;
    this.told = this.status;
    return Buffer.concat([answer, readyWith(this.status)]);
  }

  /** The answer without a ReadyForQuery. */
  #answer(due: DueResponse, fails: boolean): Uint8Array {
    if (fails || due.subject === FAILING) {
      if (due.kind === "Sync" && !fails) return nothing;
      if (this.status === IN_TRANSACTION) this.status = FAILED;
      return transactionFailed;
    }
    switch (due.kind) {
      case "Query":
      case "FunctionCall":
      case "Execute":
        return this.#execute(factsOf(due));
      case "Sync":
        return nothing;
      default:
        return acceptanceOf(due);
    }
  }

  #execute(facts: StatementFacts | undefined): Uint8Array {
    this.#executed++;
    if (facts?.statement.kind !== "transaction") return done;
    const { control } = facts.statement;
    const hasFailed = this.status === FAILED;
    if (control.kind === "begin") {
      this.status = IN_TRANSACTION;
      return completionOfBegin(facts);
    }
    if (!endsPlainly(facts)) {
      if (hasFailed) this.status = IN_TRANSACTION; // ROLLBACK TO, or the end of it with AND CHAIN
      return done;
    }
    this.status = IDLE;
    return control.kind === "commit" && !hasFailed ? committed : rolledBack;
  }
}

const zeros = (count: number) => new Uint8Array(count);
const runUnnamed = runMessagesOf("");
const nothing = new Uint8Array(0);
/** Nobody reads which statement was done. */
const done = commandComplete("SET");
const committed = commandComplete("COMMIT");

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

function isIn(queue: NodeLink["queue"], due: DueResponse): boolean {
  for (let i = 0; i < queue.size; i++) if (queue.at(i) === due) return true;
  return false;
}

/** The kind of the answer by the type of a kept message. A Flush has none. */
const kindOf = new Map<number | undefined, ResponseKind>(
  (["Query", "Parse", "Bind", "Describe", "Execute", "Close", "Sync"] as const).map((kind) => [
    FRONTEND[kind],
    kind,
  ]),
);
