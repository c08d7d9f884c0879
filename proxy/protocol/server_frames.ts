/** Reads the header of a message, and the fields of an error. */
import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import {
  backendBodySizeMax,
  frontendBodySizeMax,
  SMALL_BODY_SIZE_MAX,
} from "../../core/wire/frame.ts";

/** Maximum length by message type; 0 for types that servers do not send. */
const lengthMax = new Float64Array(256);
for (const type of Object.values(BACKEND)) lengthMax[type] = backendBodySizeMax(type) + 4;

/** Maximum length by client message type. Messages with only names and numbers are short. */
const clientLengths = new Float64Array(256).fill(0x3fffffff);
for (const type of Object.values(FRONTEND)) {
  if (frontendBodySizeMax(type) === SMALL_BODY_SIZE_MAX) {
    clientLengths[type] = SMALL_BODY_SIZE_MAX + 4;
  }
}

export const clientLengthMax = (type: number): number => clientLengths[type] as number;

/** Whether a server can send a message of this type and length. */
export function isValidHeader(type: number, length: number): boolean {
  if (type === BACKEND.ReadyForQuery) return length === 5;
  return length >= 4 && length <= (lengthMax[type] as number);
}

/**
 * Whether the message may be large and completes nothing, as DataRow, CopyData and FunctionCallResponse.
 */
export function isStreamable(type: number): boolean {
  return (
    type === BACKEND.DataRow || type === BACKEND.CopyData || type === BACKEND.FunctionCallResponse
  );
}

/** Whether the server may send this message at any time (manual: "Asynchronous Operations"). */
export const isAsynchronous = (type: number): boolean =>
  type === BACKEND.NoticeResponse ||
  type === BACKEND.ParameterStatus ||
  type === BACKEND.NotificationResponse;

/** End offset of the run of complete messages of this type that starts at `from`. */
export function endOfSeries(bytes: Uint8Array, from: number, type: number): number {
  const end = bytes.length;
  let at = from;
  while (end - at >= 5 && bytes[at] === type) {
    const length = int32(bytes, at + 1);
    if (length >= end - at || !isValidHeader(type, length)) break;
    at += 1 + length;
  }
  return at;
}

/** Offset after the message that starts at `at`. */
export const endOfFrame = (bytes: Uint8Array, at: number): number => at + 1 + int32(bytes, at + 1);

export function int32(bytes: Uint8Array, at: number): number {
  return (
    ((bytes[at] as number) << 24) |
    ((bytes[at + 1] as number) << 16) |
    ((bytes[at + 2] as number) << 8) |
    (bytes[at + 3] as number)
  );
}

/**
 * Whether the severity is FATAL or PANIC. The field V is never translated; before PostgreSQL 9.6 there is
 * only S.
 */
export function isFatal(frame: Uint8Array): boolean {
  const severity = fieldOf(frame, "V") ?? fieldOf(frame, "S");
  return severity === "FATAL" || severity === "PANIC";
}

/** Returns one field of an ErrorResponse. */
export function fieldOf(frame: Uint8Array, code: string): string | undefined {
  const bytes = Buffer.from(frame.buffer, frame.byteOffset, frame.length);
  for (let at = 5; at < bytes.length && bytes[at] !== 0;) {
    const end = bytes.indexOf(0, at);
    if (end < 0) return undefined;
    if (bytes[at] === code.charCodeAt(0)) return bytes.toString("utf8", at + 1, end);
    at = end + 1;
  }
  return undefined;
}

/** Whether the error is admin_shutdown or crash_shutdown. */
export function isShutdownError(frame: Uint8Array): boolean {
  const code = fieldOf(frame, "C");
  return code === "57P01" || code === "57P02";
}

/** Whether idle_in_transaction_session_timeout has caused the error. */
export const isIdleTimeout = (frame: Uint8Array): boolean => fieldOf(frame, "C") === "25P03";

/** The same for transaction_timeout. */
export const isTransactionTimeout = (frame: Uint8Array): boolean => fieldOf(frame, "C") === "25P04";

/** Whether the notice announces a crash or an immediate shutdown. A user's RAISE names another routine. */
export const isCrashWarning = (notice: Uint8Array): boolean =>
  isShutdownError(notice) && (fieldOf(notice, "R") ?? "quickdie") === "quickdie";

/** The warning that precedes the success of a commit whose wait for a standby was canceled. */
export const isCanceledSyncWait = (notice: Uint8Array): boolean =>
  fieldOf(notice, "R") === "SyncRepWaitForLSN" && !isShutdownError(notice);

/**
 * Whether a Bind has failed before PostgreSQL made its portal: the statement or the transaction did not allow it,
 * the name was taken, or the number of values was wrong.
 */
export function isBeforePortal(error: Uint8Array): boolean {
  const code = fieldOf(error, "C");
  if (code === "08P01") return (fieldOf(error, "R") ?? "exec_bind_message") === "exec_bind_message";
  return code === "26000" || code === "25P02" || code === "42P03";
}

/** A cancel request, or a timeout such as statement_timeout. */
export const isCancellation = (error: Uint8Array): boolean => fieldOf(error, "C") === "57014";

/** Only the text distinguishes a cancel request from a timeout. */
export const isCancelRequest = (error: Uint8Array): boolean =>
  isCancellation(error) && fieldOf(error, "M")?.includes("timeout") !== true;
