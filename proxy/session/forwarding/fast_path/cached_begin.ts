/** A BEGIN that the fast path responds to, with prebuilt messages for the server and the client. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import { beginComplete } from "../../../protocol/effects.ts";
import {
  bindComplete,
  noData,
  parseComplete,
  readyWith,
  text,
} from "../../../protocol/messages.ts";
import { IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import type { StatementRequest } from "../../../protocol/statement_request.ts";
import { runMessages } from "../../../transaction/block_log.ts";
import { isDeclarable } from "../../../transaction/transaction_block.ts";
import { hasNoValues } from "../route/request_shape.ts";

/** Common to all requests of one pattern. */
type RequestInfo = {
  readonly analysis: StatementAnalysis;
  /** Undefined for a Query. */
  readonly messages: StatementRequest | undefined;
  /** Empty for a Query. */
  readonly sql: string;
};

export class CachedBegin {
  readonly #request: Uint8Array;
  readonly sql: string;
  /** False if only a server can validate the request. */
  readonly isValid: boolean;
  readonly response: Uint8Array;
  /** The BEGIN without a Sync, so that the server skips the next statement if it fails. */
  readonly replay: Uint8Array;

  constructor({ analysis, messages, sql }: RequestInfo, request: Uint8Array) {
    this.#request = new Uint8Array(request);
    this.sql = messages === undefined ? text(request, 5, request.length - 1) : sql;
    this.isValid =
      isDeclarable({ analysis, sql: this.sql }) && (!messages || hasNoValues(request, messages));
    this.response = Buffer.concat([
      ...acks(messages),
      beginComplete(analysis),
      readyWith(IN_TRANSACTION),
    ]);
    this.replay = runMessages(this.sql);
  }

  /** Requests of one pattern may differ in their comments, and in the values of their Bind. */
  matches(request: Uint8Array): boolean {
    return areEqual(request, this.#request);
  }
}

/** The responses that precede the Execute's. */
function acks(messages: StatementRequest | undefined): readonly Uint8Array[] {
  if (messages === undefined) return [];
  const bound = messages.describes ? [bindComplete, noData] : [bindComplete];
  return messages.parse === undefined ? bound : [parseComplete, ...bound];
}
