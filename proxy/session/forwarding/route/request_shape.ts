/** Looks ahead in the client's input, for the messages that run one statement. */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { text } from "../../../protocol/messages.ts";
import { int32 } from "../../../protocol/server_frames.ts";
import type { StatementRequest } from "../../../protocol/statement_request.ts";
import { statementRequestAt } from "../../../protocol/statement_request.ts";
import { int16 } from "../../statements/parameters.ts";
import { endOfMessage } from "../../statements/peek_statement.ts";

/**
 * `whole`: a Query, or messages that run the statement to its end and then send Sync. `limited`:
 * likewise, with a row limit. `portal`: a named portal may stay open. `part`: anything else.
 */
export type RequestShape = "whole" | "limited" | "portal" | "part";

/** `at` is the offset of a Query, Parse or Bind. */
export function shapeOf(bytes: Uint8Array, at: number): RequestShape {
  if (bytes[at] === FRONTEND.Query) return isComplete(bytes, at) ? "whole" : "part";
  const request = statementRequestAt(bytes, at);
  if (request !== undefined) return request.isLimited ? "limited" : "whole";
  const bindAt = skip(bytes, skip(bytes, at, FRONTEND.Parse), FRONTEND.Describe);
  const isNamed = bytes[bindAt] === FRONTEND.Bind && (bytes[bindAt + HEADER_SIZE] ?? 0) !== 0;
  if (!isNamed) return "part";
  const executeAt = skip(bytes, skip(bytes, bindAt, FRONTEND.Bind), FRONTEND.Describe);
  if (bytes[executeAt] !== FRONTEND.Execute || !isComplete(bytes, executeAt)) return "portal";
  const isSame = nameAt(bytes, executeAt) === nameAt(bytes, bindAt);
  return isSame && int32(bytes, endOfMessage(bytes, executeAt) - 4) === 0 ? "part" : "portal";
}

/** The offset of the messages for the statement after the one at `at`. */
export function nextStatementAt(bytes: Uint8Array, at: number): number {
  let next = at;
  for (const type of statementMessages) next = skip(bytes, next, type);
  return bytes[at] === FRONTEND.Query ? endOfMessage(bytes, at) : next;
}

const { Parse, Describe, Bind, Execute, Sync } = FRONTEND;
const statementMessages = [Parse, Describe, Bind, Describe, Execute, Sync];

/** The size of the message at `at`, and of the Bind that follows if it is a Parse. */
export function statementSize(bytes: Uint8Array, at: number): number {
  const end = endOfMessage(bytes, at);
  const hasBind = bytes[at] === Parse && bytes[end] === Bind && end + HEADER_SIZE <= bytes.length;
  return (hasBind ? endOfMessage(bytes, end) : end) - at;
}

/** Whether the Bind has no parameters and no trailing bytes. */
export function hasNoValues(bytes: Uint8Array, { valuesAt, bindEnd }: StatementRequest): boolean {
  const formats = int16(bytes, valuesAt);
  const countAt = valuesAt + 2 + 2 * formats;
  const end = countAt + 4 + 2 * int16(bytes, countAt + 2);
  return formats <= 1 && int16(bytes, countAt) === 0 && end === bindEnd;
}

const isComplete = (bytes: Uint8Array, at: number): boolean =>
  at + HEADER_SIZE <= bytes.length && endOfMessage(bytes, at) <= bytes.length;

const skip = (bytes: Uint8Array, at: number, type: number): number =>
  bytes[at] === type && isComplete(bytes, at) ? endOfMessage(bytes, at) : at;

const nameAt = (bytes: Uint8Array, at: number): string =>
  text(bytes, at + HEADER_SIZE, Math.max(at, bytes.indexOf(0, at + HEADER_SIZE)));
