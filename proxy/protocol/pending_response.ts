/** Pending responses and the node links that deliver them. `Responses` keeps them in order. */
import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { TransactionStatus } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import type { PartialFrame } from "./partial_frame.ts";
import { Ring } from "./ring.ts";

/** The part of a connection that a session may use. */
export interface ByteSink {
  /**
   * Returns false on backpressure: the bytes were accepted, but the caller must wait for a drain.
   */
  send(bytes: Uint8Array): boolean;
  pause(): void;
  resume(): void;
  /** Whether a client disconnect is detected while paused. */
  readonly reportsHangup?: boolean;
  /**
   * Acquires a pooled connection. Returns false if the session must wait. Absent under session
   * pooling.
   */
  acquire?(): boolean;
  /** The fast path's form of `PooledConnections.beforeStatement`, for an idle session. */
  beforeStatement?(analysis: StatementAnalysis, sql: string, isAlone: boolean): void;
}

/** Discards all bytes. */
export const nullSink: ByteSink = { send: () => true, pause() {}, resume() {} };

export type ResponseKind =
  "Query" | "FunctionCall" | "Parse" | "Bind" | "Describe" | "Execute" | "Close" | "Sync";

export const noLinks: readonly NodeLink[] = [];

/** The `subject` of internal messages that abort a transaction. */
export const FORCED_ABORT = "forced_abort";

/** One pending response. Instances are reused and must not be retained after completion. */
export class PendingResponse {
  kind: ResponseKind = "Query";
  link = nullLink;
  /** Whether the node has responded, or never will. */
  isComplete = false;
  /**
   * What the client sees of the response. Internal responses are hidden, except for errors that
   * also fail the client's message, such as when re-preparing for a Bind.
   */
  visibility: Visibility = "all";
  /**
   * The result so far. `skipped`: an earlier message has failed, and the server has
   * discarded this one.
   */
  outcome: Outcome = "good";
  /** It failed because of a cancel request or a timeout. */
  wasCanceled = false;
  /** The server was lost while it was running the message, so the result is not known. */
  interrupted = false;
  /** The response for the client when the node was lost. */
  lossResponse: Uint8Array | undefined;
  /** The message is a COMMIT or ROLLBACK that was lost with the server of its block. */
  endsLostBlock = false;
  /** Sent to the client before this internal message's error. */
  beforeError: Uint8Array | undefined;
  /**
   * Replaces this internal message's error with the one PostgreSQL would raise first for the
   * client's message.
   */
  errorOverride: Uint8Array | undefined;
  /** The message ends a request of which a part was lost with its node. */
  hasLostPart = false;
  /** The number of statements of a Query that have completed. */
  completed = 0;
  /** Whether the last of them had a tag such as `SELECT 0`. */
  hasNoRows = false;
  /**
   * Whether the server reads the message. It ignores a Sync that arrives while COPY reads (manual: "COPY
   * Operations"), and never answers it.
   */
  isRead: "yes" | "maybe" | "no" = "yes";
  /** The client's BEGIN follows statements of its own segment, which become part of its transaction. */
  joinsWork = false;
  /** Opaque in this layer. The forwarding code narrows it to `Subject` with `subjectOf`. */
  subject: unknown;
  /** Called when the message has succeeded. */
  onSuccess: ((pending: PendingResponse) => void) | undefined;
  /** Receives the DataRows of an internal response, or the response to a Describe. */
  collect: ((row: Uint8Array) => void) | undefined;

  get failed(): boolean {
    return this.outcome !== "good";
  }

  /**
   * Whether this message type is forwarded. ParameterStatus always is: a server
   * sends it only once, possibly in an internal response after a reload or forced abort.
   */
  forwards(type: number): boolean {
    if (this.visibility === "all") return true;
    if (type === BACKEND.ErrorResponse) return this.visibility === "errors";
    return type === BACKEND.ParameterStatus;
  }

  /** The server sent an ErrorResponse, or will never respond. */
  fail(): void {
    if (this.outcome === "good") this.outcome = "failed";
  }

  /** No node will read the message. */
  skip(): void {
    this.visibility = "nothing";
    this.outcome = "skipped";
  }

  /** Clears the entry for reuse. `PendingQueue` sets the other fields. */
  reset(): void {
    this.link = nullLink;
    this.subject = undefined;
    this.onSuccess = undefined;
    this.collect = undefined;
    this.lossResponse = undefined;
    this.endsLostBlock = false;
    this.beforeError = undefined;
    this.errorOverride = undefined;
    this.hasLostPart = false;
    this.visibility = "all";
    this.outcome = "good";
    this.wasCanceled = false;
    this.interrupted = false;
    this.completed = 0;
    this.hasNoRows = false;

    this.isRead = "yes";
    this.joinsWork = false;
  }
}

export type Visibility = "all" | "errors" | "nothing";

export type Outcome = "good" | "failed" | "skipped";

export const IDLE = 0x49; // 'I'
export const IN_TRANSACTION = 0x54; // 'T'
export const FAILED = 0x45; // 'E'

type ConnectionState = "open" | "terminating" | "lost";

/** The connection to one node as the session sees it. */
export class NodeLink {
  readonly id: NodeId;
  sink: ByteSink;
  /**
   * `terminating`: the server sent FATAL or PANIC and will disconnect; the client knows why. `lost`: the
   * connection is closed, and `LostServer` supplies the missing responses.
   */
  #connection: ConnectionState = "open";
  readonly queue = new Ring<PendingResponse>();
  /** Preallocated so that single-node requests need no array. */
  readonly asList: readonly NodeLink[] = [this];
  /**
   * IDLE, IN_TRANSACTION or FAILED, as last reported or assumed. `ClientTransaction` has the
   * client's status.
   */
  #status = IDLE;
  /** Whether the session has sent anything, so that the connection must be reset for the next client. */
  #dirty = false;
  /**
   * Under transaction pooling: settings that may have changed but were not read back yet.
   * `committed` ones cannot be restored if the connection is lost.
   */
  uninspected: "nothing" | "uncommitted" | "committed" = "nothing";
  /** The node has received messages of a segment without its Sync. */
  #inSegment = false;
  /** The server sent an error and discards messages until Sync. */
  #skipping = false;
  /** Output that waits for an earlier response from another node. */
  buffered: Uint8Array[] | undefined;
  bufferedBytes = 0;
  /** The beginning of a message whose end has not arrived. */
  partial: PartialFrame | undefined;
  /** Remaining bytes of a message that is being streamed or discarded. */
  bodyLeft = 0;
  bodyForward = false;
  /** Intercepts server output until it returns replacement bytes for the session. */
  filter: { receive(chunk: Uint8Array): Uint8Array | undefined } | undefined;
  /** Whether `auto_prepare` was ever used, so that the server may lack the unnamed statement. */
  hasAutoPrepared = false;
  /**
   * The node became the primary, but functions may have changed settings that this connection lacks.
   * It stays open after it is dropped, to look up their source.
   */
  awaitsFunctionCheck = false;
  /** Why a standby's connection was lost, while it is unknown whether its server is shutting down. */
  uncheckedLoss: string | undefined;

  constructor(id: NodeId, sink: ByteSink) {
    this.id = id;
    this.sink = sink;
  }

  get status(): number {
    return this.#status;
  }

  /** The server reported its transaction status. */
  onReadyForQuery(status: number): void {
    this.#status = status;
    this.#skipping = false;
  }

  /** Sets a status that pgpool has inferred. The next ReadyForQuery overrides it. */
  assumeStatus(status: number): void {
    this.#status = status;
  }

  get skipping(): boolean {
    return this.#skipping;
  }

  /** An extended-protocol message has failed, or is certain to fail. */
  skipUntilSync(): void {
    this.#skipping = true;
  }

  get dirty(): boolean {
    return this.#dirty;
  }

  markDirty(): void {
    this.#dirty = true;
  }

  /** The connection was released, and the next one starts clean. */
  markClean(): void {
    this.#dirty = false;
  }

  get inSegment(): boolean {
    return this.#inSegment;
  }

  joinSegment(): void {
    this.#inSegment = true;
  }

  leaveSegment(): void {
    this.#inSegment = false;
  }

  get connection(): ConnectionState {
    return this.#connection;
  }

  /** The server sent FATAL or PANIC. */
  markTerminating(): void {
    if (this.#connection !== "lost") this.#connection = "terminating";
  }

  markDisconnected(): void {
    this.#connection = "lost";
  }

  /** A terminating pooled connection was released, so the link can acquire another. */
  reopen(): void {
    this.#connection = "open";
  }

  get statusCode(): TransactionStatus {
    return this.#status === IDLE ? "I" : this.#status === FAILED ? "E" : "T";
  }

  get lost(): boolean {
    return this.#connection === "lost";
  }

  /** Whether the server has sent FATAL or PANIC. */
  get fatal(): boolean {
    return this.#connection === "terminating";
  }

  /** Whether the client has received a part of a message of this node. */
  get isMidMessage(): boolean {
    return this.bodyLeft > 0 && this.bodyForward;
  }

  /** Whether the session has read all that has come from the server, and the next byte begins a message. */
  get hasReadAll(): boolean {
    return this.bodyLeft === 0 && (this.partial ?? this.buffered ?? this.filter) === undefined;
  }

  /** Whether no statement runs and no transaction is open here, and no notification has arrived in part. */
  get isQuiescent(): boolean {
    return (
      this.#status === IDLE &&
      this.queue.size === 0 &&
      !this.#inSegment &&
      this.partial === undefined
    );
  }

  /** Whether the client's transaction has failed here. */
  get hasFailed(): boolean {
    return this.#status === FAILED || (this.#skipping && this.#status === IN_TRANSACTION);
  }

  /** Whether a response is pending. */
  get busy(): boolean {
    return this.queue.size > 0;
  }

  /** Whether the running statement may be cancelled. */
  get isCancellable(): boolean {
    return this.busy;
  }
}

/** Whether the message is answered with ReadyForQuery. */
export function endsRequest(pending: PendingResponse | undefined): boolean {
  return pending?.kind === "Sync" || pending?.kind === "Query" || pending?.kind === "FunctionCall";
}

/** Placeholder for a missing connection, such as a released one. */
export const nullLink = new NodeLink(-1 as NodeId, nullSink);
