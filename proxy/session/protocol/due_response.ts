/**
 * The answers that the client still waits for, and the nodes that will send them. `Replies` keeps their
 * order.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import type { PartialFrame } from "./partial_frame.ts";
import { Ring } from "./ring.ts";

/** The part of a connection that a session may use. */
export interface ByteSink {
  /**
   * Returns false when the bytes were accepted but the peer is slow. The caller must then stop until it is
   * told to go on.
   */
  send(bytes: Uint8Array): boolean;
  pause(): void;
  resume(): void;
  /** Whether the end of a client is noticed while it is paused. */
  readonly reportsLeaving?: boolean;
  /** Only a shared connection has this. Whether it can be used now; otherwise the session waits for it. */
  hold?(): boolean;
  /** pgpool keeps the bytes and answers them, as the transaction has not begun on this node. */
  readonly isUnbegun?: boolean;
}

/** Accepts bytes for a connection that the session does not have, and drops them. */
export const nobody: ByteSink = { send: () => true, pause() {}, resume() {} };

export type ResponseKind =
  | "Query"
  | "FunctionCall"
  | "Parse"
  | "Bind"
  | "Describe"
  | "Execute"
  | "Close"
  | "Sync";

export const noLinks: readonly NodeLink[] = [];

/** The `subject` of pgpool's messages that make a transaction fail. */
export const FAILING = "failing";

/** One expected answer. The objects are reused, so nobody may keep one after its answer has come. */
export class DueResponse {
  kind: ResponseKind = "Query";
  main: NodeLink | undefined;
  /** All nodes that were sent the message. */
  links: readonly NodeLink[] = noLinks;
  /** The number of nodes that have not answered yet. */
  left = 0;
  /** The number of nodes that were sent the message. */
  asked = 0;
  /**
   * The part of the answer that the client sees. It sees nothing of the answer to pgpool's own question, or
   * only an error if that answers the client's message too: for example when a statement is prepared again
   * for the client's Bind.
   */
  shows: "all" | "errors" | "nothing" = "all";
  /**
   * The result on the main node so far. `skipped`: an earlier message has failed, and the server has
   * discarded this one.
   */
  outcome: Outcome = "good";
  /** The server was lost while it was running the message, so the result is not known. */
  interrupted = false;
  /** The error for the client when the main node was lost. */
  instead: Uint8Array | undefined;
  /** The part of the answer to the client's message that comes before an error of pgpool's own one. */
  beforeError: Uint8Array | undefined;
  /** The error of the client's message, which PostgreSQL would report before that of pgpool's own one. */
  insteadOfError: Uint8Array | undefined;
  /** The message ends a request of which a part was lost with its node. */
  hasLost = false;
  /** The number of statements of a Query that the main node has completed. */
  completed = 0;
  /** Whether another node than the main one has completed a statement. */
  ranElsewhere = false;
  /** Nodes that have answered with an ErrorResponse that the client does not see. */
  othersFailed: NodeLink[] | undefined;
  /**
   * Whether the server reads the message. It ignores a Sync that arrives while COPY reads (manual: "COPY
   * Operations"), and never answers it.
   */
  isRead: "yes" | "maybe" | "no" = "yes";
  /**
   * `plain`: a Query of a plain statement, whose usual answer passes as a whole. `unit`: the Sync of such a
   * statement in the extended protocol; this entry also stands for the messages before the Sync.
   */
  form: "usual" | "plain" | "unit" = "usual";
  /** pgpool's own message begins the client's transaction, and the client's statements were sent behind it. */
  begins = false;
  /** The client's BEGIN follows statements of its own segment, which become part of its transaction. */
  joinsWork = false;
  /** The message describes a statement without columns, which no server refuses. So messages for other nodes need not wait. */
  cannotFail = false;
  /** The Query is a part of the client's query string, behind the text `before`. */
  part: { readonly before: string; readonly isLast: boolean } | undefined;
  /** A value of the session that belongs to this answer. `Replies` does not read it. */
  subject: unknown;
  /**
   * Receives the DataRow messages of an answer that the client does not see, and the answer to a Describe.
   */
  collect: ((row: Uint8Array) => void) | undefined;

  get failed(): boolean {
    return this.outcome !== "good";
  }

  /** Whether this Parse or Close is only for a node on which the transaction has not begun. It cannot fail then. */
  get isAcceptedByPgpool(): boolean {
    const isName = this.kind === "Parse" || this.kind === "Close";
    return (
      isName && this.asked === 1 && this.subject !== FAILING && this.main?.sink.isUnbegun === true
    );
  }

  /** Whether the client's query string goes on behind this part, so that no ReadyForQuery is due. */
  get goesOn(): boolean {
    return this.part?.isLast === false && !this.failed;
  }

  /**
   * Whether the client receives a message of this type from the main node. A server reports a changed parameter only once,
   * and may do so in an answer to pgpool: after a reload, or when pgpool has made the transaction fail.
   */
  passes(type: number): boolean {
    if (this.shows === "all") return true;
    if (type === BACKEND.ErrorResponse) return this.shows === "errors";
    return type === BACKEND.ParameterStatus;
  }

  /** The server has answered with an ErrorResponse, or the answer will never come. */
  fail(): void {
    if (this.outcome === "good") this.outcome = "failed";
  }

  /** No node will read the message. */
  skip(): void {
    this.shows = "nothing";
    this.outcome = "skipped";
  }

  /** Clears the entry for its next use. `DueOrder` sets the other fields. */
  reset(): void {
    this.main = undefined;
    this.subject = undefined;
    this.links = noLinks;
    this.collect = undefined;
    this.instead = undefined;
    this.beforeError = undefined;
    this.insteadOfError = undefined;
    this.hasLost = false;
    this.shows = "all";
    this.outcome = "good";
    this.interrupted = false;
    this.completed = 0;
    this.othersFailed = undefined;
    this.isRead = "yes";
    this.begins = false;
    this.joinsWork = false;
    this.cannotFail = false;
    this.ranElsewhere = false;
    this.part = undefined;
  }
}

export type Outcome = "good" | "failed" | "skipped";

export const IDLE = 0x49; // 'I'
export const IN_TRANSACTION = 0x54; // 'T'
export const FAILED = 0x45; // 'E'

/** The connection to one node as the session sees it. */
export class NodeLink {
  readonly id: NodeId;
  sink: ByteSink;
  /**
   * `ending`: the server has sent a FATAL or PANIC error and will close the connection; the client knows
   * why. `lost`: the connection is closed, and `LostServer` gives the missing answers.
   */
  connection: "sound" | "ending" | "lost" = "sound";
  readonly queue = new Ring<DueResponse>();
  /** The list with only this node. It is created once, so that the usual request allocates none. */
  readonly alone: readonly NodeLink[] = [this];
  /**
   * The transaction status of this server's last ReadyForQuery: IDLE, IN_TRANSACTION or FAILED. It changes from
   * FAILED when a segment ends the failed transaction. `ClientTransaction` has that of the client.
   */
  status = IDLE;
  /** Whether the session has sent anything, so that the connection must be reset for the next client. */
  touched = false;
  /**
   * On a shared connection: the client may have set something here that the server was not asked for yet.
   * `committed` settings cannot be restored when the connection is lost.
   */
  unexamined: "nothing" | "uncommitted" | "committed" = "nothing";
  /** The node has received messages of a segment without its Sync. */
  inSegment = false;
  /** The server has answered with an error, and discards messages until the next Sync. */
  skipping = false;
  /**
   * The node's state is not the session's any more: it has failed where the main node has not, or it shuts down.
   * The session stops using it when all answers have come.
   */
  diverged = false;
  /** Received bytes that wait for an earlier answer of another node. */
  held: Uint8Array[] | undefined;
  heldBytes = 0;
  /** The beginning of a message whose end has not arrived. */
  partial: PartialFrame | undefined;
  /** The missing bytes of a message that is passed on or dropped in pieces. */
  bodyLeft = 0;
  bodyForward = false;
  /** Reads the server's bytes in the place of the session, until it returns those that the session must read. */
  filter: { receive(chunk: Uint8Array): Uint8Array | undefined } | undefined;

  constructor(id: NodeId, sink: ByteSink) {
    this.id = id;
    this.sink = sink;
  }

  get statusLetter(): TransactionStatus {
    return this.status === IDLE ? "I" : this.status === FAILED ? "E" : "T";
  }

  get lost(): boolean {
    return this.connection === "lost";
  }

  /** Whether the server has announced the end of the connection. */
  get fatal(): boolean {
    return this.connection === "ending";
  }

  /** Whether the client has received a part of a message of this node. */
  get isMidMessage(): boolean {
    return this.bodyLeft > 0 && this.bodyForward;
  }

  /** Whether the session has read all that has come from the server, and the next byte begins a message. */
  get hasReadAll(): boolean {
    return this.bodyLeft === 0 && (this.partial ?? this.held ?? this.filter) === undefined;
  }

  /** Whether no statement runs and no transaction is open here, and no notification has arrived in part. */
  get isAtRest(): boolean {
    return (
      this.status === IDLE && this.queue.size === 0 && !this.inSegment && this.partial === undefined
    );
  }

  /** Whether the client's transaction has failed here. */
  get hasFailed(): boolean {
    if (this.diverged) return false;
    return this.status === FAILED || (this.skipping && this.status === IN_TRANSACTION);
  }

  /** Whether the server still has to answer. */
  get busy(): boolean {
    return this.queue.size > 0;
  }

  /** Whether the running statement may be cancelled. */
  get isCancellable(): boolean {
    return this.busy;
  }
}

/** Whether the message is answered with ReadyForQuery. */
export function endsRequest(due: DueResponse | undefined): boolean {
  return due?.kind === "Sync" || due?.kind === "Query" || due?.kind === "FunctionCall";
}

/** Stands for a connection that the session does not have, such as one that serves other clients now. */
export const nowhere = new NodeLink(-1 as NodeId, nobody);
