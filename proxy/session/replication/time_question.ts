/**
 * Requests the transaction start time from the main node before a write that uses it. A
 * FunctionCall needs no parsing or planning.
 */
import { momentText } from "../../../core/sql/syntax/time_of_day.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { IN_TRANSACTION } from "../protocol/due_response.ts";
import { int32 } from "../protocol/server_frames.ts";

/** The OID of pg_catalog.now(), which is the same in all versions of PostgreSQL. */
const NOW_OID = 1299;

export const timeQuestion = encodeFrontend({
  kind: "FunctionCall",
  functionId: NOW_OID,
  argumentFormats: [],
  arguments: [],
  resultFormat: 1,
});

/** Prepends the request to a Query, since one buffer is sent faster than two. */
export function withTimeQuestion(query: Uint8Array): Uint8Array {
  const both = new Uint8Array(timeQuestion.length + query.length);
  both.set(timeQuestion);
  both.set(query, timeQuestion.length);
  return both;
}

/** The value follows its length in the FunctionCallResponse, and ReadyForQuery follows that. */
const VALUE_AT = HEADER_SIZE + 4;
const READY_AT = VALUE_AT + 8;
export const TIME_ANSWER_SIZE = READY_AT + HEADER_SIZE + 1;

/** Whether the bytes start with a success response to `timestampRequest`. */
export const beginsWithTime = (bytes: Uint8Array): boolean =>
  bytes[0] === BACKEND.FunctionCallResponse &&
  int32(bytes, 1) === READY_AT - 1 &&
  bytes[READY_AT] === BACKEND.ReadyForQuery &&
  bytes[TIME_ANSWER_SIZE - 1] === IN_TRANSACTION;

/** Formats the timestamp in a FunctionCallResponse for the other nodes. */
export const timeIn = (answer: Uint8Array): string =>
  momentText(int32(answer, VALUE_AT) * 2 ** 32 + (int32(answer, VALUE_AT + 4) >>> 0));
