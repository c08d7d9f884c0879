/**
 * A BEGIN pipelined with the transaction's first statement. Npgsql sends it as a Query, pgjdbc as
 * extended-protocol messages without a Sync.
 */

import { hasAt } from "../../../../core/wire/compare.ts";
import { IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import {
  isSuccessResponse,
  READY_SIZE,
  stripDeferredBegin,
} from "../../../protocol/success_response.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";
import { afterBegin } from "../../statements/statement_sharing.ts";
import type { CachedBegin } from "./cached_begin.ts";
import type { FastPathRequest } from "./fast_path_cache.ts";

export class PipelinedBegin {
  /** The BEGIN as a standalone request. */
  readonly cached: FastPathRequest;
  readonly boundary: CachedBegin;
  readonly request: Uint8Array;
  /** The client's messages and their response. */
  readonly messages: Uint8Array;
  readonly response: Uint8Array;
  /** `messages` with the shared statement's server-side name. */
  readonly renamed: Uint8Array;

  /** The client's messages are the first `size` bytes of the request. */
  constructor(cached: FastPathRequest, boundary: CachedBegin, request: Uint8Array, size: number) {
    this.cached = cached;
    this.boundary = boundary;
    this.request = request;
    this.messages = request.subarray(0, size);
    const renamed = cached.renaming?.of(request) ?? request;
    this.renamed = renamed.subarray(0, renamed.length - (request.length - size));
    this.response =
      size === request.length ? boundary.response : boundary.response.subarray(0, -READY_SIZE);
  }

  /** Whether the bytes begin with these messages, and more follows. */
  isPrefixOf(bytes: Uint8Array): boolean {
    return bytes.length > this.messages.length && hasAt(bytes, 0, this.messages);
  }
}

/** Reads the responses to a `PipelinedBegin` and the statement after it. */
export class PipelinedBeginResponses {
  readonly pipelined: PipelinedBegin;
  /** pgpool responds to the BEGIN itself, and the server gets its replay. */
  readonly isDeferred: boolean;
  /** Whether the server's response to the client's own BEGIN has arrived. */
  hasBegun = false;

  constructor(pipelined: PipelinedBegin, isDeferred: boolean) {
    this.pipelined = pipelined;
    this.isDeferred = isDeferred;
  }

  /** The server's state when it reads the statement. */
  get requestStart(): RequestStart {
    const isQuery = !this.isDeferred && this.pipelined.cached.messages === undefined;
    return isQuery ? "after_begin_query" : afterBegin;
  }

  /** Whether the BEGIN is a Query, whose response a server flushes immediately, and is not pending. */
  get canAckBegin(): boolean {
    return this.pipelined.cached.messages === undefined && (this.isDeferred || this.hasBegun);
  }

  /** Returns the statement's response once it has arrived. Unexpected input changes no state. */
  receive(bytes: Uint8Array): Uint8Array | "incomplete" | "unexpected" {
    const response = this.#withoutBegin(bytes);
    if (!response || (response.length > 0 && !isSuccessResponse(response, IN_TRANSACTION)))
      return "unexpected";
    this.hasBegun = true;
    return response.length === 0 ? "incomplete" : response;
  }

  #withoutBegin(bytes: Uint8Array): Uint8Array | undefined {
    if (this.isDeferred)
      return isSuccessResponse(bytes, IN_TRANSACTION) ? stripDeferredBegin(bytes) : undefined;
    if (this.hasBegun) return bytes;
    const { response } = this.pipelined;
    return hasAt(bytes, 0, response) ? bytes.subarray(response.length) : undefined;
  }
}
