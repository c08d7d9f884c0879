/** Helpers for both query protocols: decoding strings and building internal messages. */

import { Buffer } from "node:buffer";
import { PgpoolError } from "../../core/base/errors.ts";
import {
  commandComplete,
  decodeBackend,
  encodeBackend,
  errorResponse,
} from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { characterCount } from "../../core/wire/encodings.ts";
import { frameOf } from "../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../core/wire/frontend.ts";
import { decodeEscaping, decodeText } from "../../core/wire/text.ts";

/** Methods of Buffer that work on any bytes. They cost a third of TextDecoder and need no view. */
const { utf8Slice, latin1Slice } = Buffer.prototype as unknown as {
  readonly [name in "utf8Slice" | "latin1Slice"]: (
    this: Uint8Array,
    from: number,
    to: number,
  ) => string;
};

/** Decodes without loss, as `decodeText` does: pgpool may send the text again, whatever the client's encoding is. */
export function text(bytes: Uint8Array, from: number, to: number): string {
  if (from === to) return "";
  const decoded = utf8Slice.call(bytes, from, to);
  return decoded.includes("\ufffd") ? decodeEscaping(bytes.subarray(from, to)) : decoded;
}

/**
 * Offset of the NUL that terminates the string at `from`. Returns -1 if there is none before `end`,
 * or if `from` is not positive.
 */
export function cstringEnd(bytes: Uint8Array, from: number, end: number): number {
  const at = from <= 0 ? -1 : bytes.indexOf(0, from);
  return at < end ? at : -1;
}

/** PostgreSQL's error for an unterminated string. */
export const invalidString = "invalid string in message";

/** In bytes. Longer messages are streamed, and only their prefix is parsed. */
export const BUFFERED_SIZE_MAX = 4 * 1024 * 1024;
/** In bytes. Longer messages count toward the memory limits of the process. */
export const LARGE_MESSAGE_SIZE = 64 * 1024;
/** In bytes. The prefix contains the names and the statement type. */
export const PREFIX_SIZE = 16 * 1024;

/** The prefix of a string that continues past `to`. */
export const prefixOf = (bytes: Uint8Array, from: number, to: number): string =>
  `${text(bytes, from, Math.min(to, from + PREFIX_SIZE))}…`;

/** Decodes each byte to one character, so that any bytes can be compared. */
export function latin1Text(bytes: Uint8Array, from: number, to: number): string {
  return latin1Slice.call(bytes, from, to);
}

export const queryMessage = (sql: string): Uint8Array => encodeFrontend({ kind: "Query", sql });

/** Allocates each time, because `Responses` overwrites the status in place. */
export const readyWith = (status: number): Uint8Array =>
  Uint8Array.of(BACKEND.ReadyForQuery, 0, 0, 0, 5, status);

export const parseComplete = encodeBackend({ kind: "ParseComplete" });
export const bindComplete = encodeBackend({ kind: "BindComplete" });
export const closeComplete = encodeBackend({ kind: "CloseComplete" });
export const noData = encodeBackend({ kind: "NoData" });
export const committed = commandComplete("COMMIT");
export const rolledBack = commandComplete("ROLLBACK");

/** Matches PostgreSQL's message and SQLSTATE exactly. */
export const transactionFailed = errorResponse({
  severity: "ERROR",
  code: "25P02",
  message: "current transaction is aborted, commands ignored until end of transaction block",
});

/** PostgreSQL's error, for a cancelled statement that no server has received. */
export const cancelled = errorResponse({
  severity: "ERROR",
  code: "57014",
  message: "canceling statement due to user request",
});

const POSITION_FIELD = 0x50; // P

/** Returns the ErrorResponse with a changed or removed position (field P), if it has one. Works in every encoding. */
export function withPosition(
  error: Uint8Array,
  mapPosition: (position: number) => number | undefined,
): Uint8Array {
  for (let at = 5; error[at] !== 0 && at < error.length;) {
    const end = error.indexOf(0, at);
    if (end < 0) break;
    if (error[at] === POSITION_FIELD) {
      const position = mapPosition(Number(text(error, at + 1, end)));
      const field = Buffer.from(position === undefined ? "" : `P${position}\0`);
      const moved = Buffer.concat([error.subarray(0, at), field, error.subarray(end + 1)]);
      moved.writeInt32BE(moved.length - 1, 1);
      return moved;
    }
    at = end + 1;
  }
  return error;
}

/** The columns of a DataRow as strings. */
export function valuesOf(row: Uint8Array | undefined): readonly (string | null)[] | undefined {
  if (row === undefined) return undefined;
  const message = decodeBackend(frameOf(row));
  if (message.kind !== "DataRow") return undefined;
  return message.values.map((value) => (value === null ? null : decodeText(value)));
}

/**
 * The Describe response for a statement without parameters or columns: ParameterDescription,
 * NoData.
 */
export const emptyDescription = Uint8Array.of(
  BACKEND.ParameterDescription,
  0,
  0,
  0,
  6,
  0,
  0,
  BACKEND.NoData,
  0,
  0,
  0,
  4,
);

export type PositionMap = (position: number) => number;

/** The position of an error in the whole query string, which PostgreSQL counts in characters. */
export const positionAfter =
  (before: string, inPart: PositionMap = (position) => position): PositionMap =>
  (position) =>
    characterCount(before) + inPart(position);

/** Undefined if it is malformed, which the server reports. */
export function decodeBind(bytes: Uint8Array) {
  try {
    const message = decodeFrontend(frameOf(bytes));
    return message.kind === "Bind" ? message : undefined;
  } catch (error) {
    if (error instanceof PgpoolError) return undefined;
    throw error;
  }
}
