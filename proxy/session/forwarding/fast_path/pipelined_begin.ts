/**
 * A BEGIN pipelined with the transaction's first statement. Npgsql sends it as a Query, pgjdbc as
 * extended-protocol messages without a Sync.
 */
import { areEqual, hasAt } from "../../../../core/wire/compare.ts";
import type { Role } from "../../../routing/stage.ts";
import { IN_TRANSACTION, type NodeLink } from "../../protocol/pending_response.ts";
import {
  isSuccessResponse,
  READY_SIZE,
  stripDeferredBegin,
} from "../../protocol/success_response.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";
import type { FastPathRequest } from "./fast_path_cache.ts";
import type { TransactionBoundary } from "./transaction_boundary.ts";

export class PipelinedBegin {
  /** The BEGIN as a standalone request. */
  readonly cached: FastPathRequest;
  readonly boundary: TransactionBoundary;
  readonly request: Uint8Array;
  /** The client's messages and their response. */
  readonly messages: Uint8Array;
  readonly response: Uint8Array;
  /** `messages` with the shared statement's server-side name. */
  readonly #renamed: Uint8Array;

  /** The client's messages are the first `size` bytes of the request. */
  constructor(
    cached: FastPathRequest,
    boundary: TransactionBoundary,
    request: Uint8Array,
    size: number,
  ) {
    this.cached = cached;
    this.boundary = boundary;
    this.request = request;
    this.messages = request.subarray(0, size);
    const renamed = cached.renaming?.of(request) ?? request;
    this.#renamed = renamed.subarray(0, renamed.length - (request.length - size));
    this.response =
      size === request.length ? boundary.response : boundary.response.subarray(0, -READY_SIZE);
  }

  /** Whether the bytes begin with these messages, and more follows. */
  isPrefixOf(bytes: Uint8Array): boolean {
    return bytes.length > this.messages.length && hasAt(bytes, 0, this.messages);
  }

  /** The messages for a node. `isFollowed`: it also receives the statement. */
  messagesFor(role: Role, isFollowed: boolean): Uint8Array {
    const forStandby = role === "reader" ? this.boundary.forStandby : undefined;
    return forStandby ?? (isFollowed ? this.#renamed : this.request);
  }
}

/** Reads the responses to a `PipelinedBegin` and the statement after it. */
export class PipelinedBeginResponses {
  readonly pipelined: PipelinedBegin;
  /** The node that runs the statement. */
  readonly #link: NodeLink;
  /** The node that gets only the BEGIN. */
  readonly other: NodeLink | undefined;
  /** pgpool responds to the BEGIN itself and sends it in deferred form. */
  readonly isDeferred: boolean;
  #hasBegun = false;
  #hasOtherBegun = false;
  /** The statement's response, buffered until the other node responds. */
  #buffered: Uint8Array | undefined;

  /** `links` receive the BEGIN now; empty if it is deferred. */
  constructor(pipelined: PipelinedBegin, link: NodeLink, links: readonly NodeLink[]) {
    this.pipelined = pipelined;
    this.#link = link;
    this.other = links[0] === link ? links[1] : links[0];
    this.isDeferred = links.length === 0;
  }

  /** The server's state when it reads the statement. */
  get requestStart(): RequestStart {
    const isQuery = !this.isDeferred && this.pipelined.cached.messages === undefined;
    return isQuery ? "after_begin_query" : "after_begin";
  }

  /**
   * Whether the BEGIN is a Query, whose response a server flushes immediately, and is pending on no
   * node.
   */
  get canAckBegin(): boolean {
    if (this.pipelined.cached.messages !== undefined) return false;
    return this.isDeferred || (this.#hasBegun && (this.other === undefined || this.#hasOtherBegun));
  }

  /**
   * Returns the statement's response once all responses have arrived. Unexpected input changes no
   * state.
   */
  receive(link: NodeLink, bytes: Uint8Array): Uint8Array | "incomplete" | "unexpected" {
    if (link === this.other) {
      if (this.#hasOtherBegun || !areEqual(bytes, this.pipelined.boundary.response))
        return "unexpected";
      this.#hasOtherBegun = true;
      return this.#buffered ?? "incomplete";
    }
    const response =
      link === this.#link && this.#buffered === undefined && this.#withoutBegin(bytes);
    if (!response || (response.length > 0 && !isSuccessResponse(response, IN_TRANSACTION)))
      return "unexpected";
    this.#hasBegun = true;
    if (response.length === 0) return "incomplete";
    if (this.other === undefined || this.#hasOtherBegun) return response;
    this.#buffered = new Uint8Array(response);
    return "incomplete";
  }

  #withoutBegin(bytes: Uint8Array): Uint8Array | undefined {
    if (this.isDeferred)
      return isSuccessResponse(bytes, IN_TRANSACTION) ? stripDeferredBegin(bytes) : undefined;
    if (this.#hasBegun) return bytes;
    const { response } = this.pipelined;
    return hasAt(bytes, 0, response) ? bytes.subarray(response.length) : undefined;
  }

  /** Replays copies of the responses received so far. */
  replay(receive: (link: NodeLink, response: Uint8Array) => void): void {
    const { pipelined, other } = this;
    if (other !== undefined && this.#hasOtherBegun)
      receive(other, new Uint8Array(pipelined.boundary.response));
    if (this.#hasBegun) receive(this.#link, new Uint8Array(pipelined.response));
    if (this.#buffered !== undefined) receive(this.#link, this.#buffered);
  }
}
