/**
 * Requests the transaction start time from the main node before a write that uses it. A
 * FunctionCall needs no parsing or planning.
 */
import { timestampText } from "../../../core/sql/syntax/time_expressions.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { concatenated } from "../../protocol/partial_frame.ts";
import { IN_TRANSACTION } from "../../protocol/pending_response.ts";
import { int32 } from "../../protocol/server_frames.ts";

/** The OID of pg_catalog.now(), which is the same in all versions of PostgreSQL. */
const NOW_OID = 1299;

export const timestampRequest = encodeFrontend({
  kind: "FunctionCall",
  functionId: NOW_OID,
  argumentFormats: [],
  arguments: [],
  resultFormat: 1,
});

/** Prepends the request to a Query, since one buffer is sent faster than two. */
export function withTimestampRequest(query: Uint8Array): Uint8Array {
  return concatenated([timestampRequest, query]);
}

/** The value follows its length in the FunctionCallResponse, and ReadyForQuery follows that. */
const VALUE_AT = HEADER_SIZE + 4;
const READY_AT = VALUE_AT + 8;
export const TIMESTAMP_RESPONSE_SIZE = READY_AT + HEADER_SIZE + 1;

/** Whether the bytes start with a success response to `timestampRequest`. */
export const startsWithTimestamp = (bytes: Uint8Array): boolean =>
  bytes[0] === BACKEND.FunctionCallResponse &&
  int32(bytes, 1) === READY_AT - 1 &&
  bytes[READY_AT] === BACKEND.ReadyForQuery &&
  bytes[TIMESTAMP_RESPONSE_SIZE - 1] === IN_TRANSACTION;

/** Formats the timestamp in a FunctionCallResponse for the other nodes. */
export const decodeTimestamp = (response: Uint8Array): string =>
  timestampText(int32(response, VALUE_AT) * 2 ** 32 + (int32(response, VALUE_AT + 4) >>> 0));
