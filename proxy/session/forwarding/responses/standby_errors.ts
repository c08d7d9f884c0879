/** Recognizes the failures of a standby that the primary might not have. */
import { BACKEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import {
  endOfFrame,
  fieldOf,
  int32,
  isCrashWarning,
  isFatal,
  isStreamable,
  isValidHeader,
} from "../../../protocol/server_frames.ts";

/**
 * Connection failure, recovery conflict, insufficient resources, operator intervention, and system
 * or internal errors. Excludes 57014, the code of a cancel request and of statement_timeout.
 */
const serverFaultCodes = /^(?:080|40|53[0-3]|57P|58|F0|XX)/;
/** An undefined table, column, function, object or schema, or a missing privilege. */
const notReplayedCodes = /^(?:42P01|42703|42883|42704|3F000|42501)$/;

export function isServerFault(error: Uint8Array): boolean {
  const code = fieldOf(error, "C") ?? "XX";
  return serverFaultCodes.test(code) || (code === "08P01" && isFatal(error));
}

/**
 * Whether the statement writes, calls a function that is unavailable during recovery, or reads an
 * unlogged table. Messages may be translated, so the routine identifies the last case.
 */
export function requiresPrimary(error: Uint8Array): boolean {
  const code = fieldOf(error, "C");
  const routine = fieldOf(error, "R");
  if (code === "0A000") return routine === "get_relation_info";
  return code === "25006" || (code === "55000" && routine !== "MarkPortalActive");
}

/** Whether the statement may depend on DDL that the standby has not replayed, such as a new enum value or role. */
const mayBeReplayLag = (error: Uint8Array): boolean =>
  notReplayedCodes.test(fieldOf(error, "C") ?? "") ||
  ["enum_in", "call_string_check_hook"].includes(fieldOf(error, "R") ?? "");

export const maySucceedOnPrimary = (error: Uint8Array): boolean =>
  isServerFault(error) || requiresPrimary(error) || mayBeReplayLag(error);

export type ResponsePreview =
  /** The request failed with this error. */
  | { readonly kind: "error"; readonly error: Uint8Array }
  /** The message at this offset announces that the server will close the connection. */
  | { readonly kind: "terminating"; readonly at: number }
  /** No row has arrived, and the last message is incomplete until offset `end`. */
  | { readonly kind: "incomplete"; readonly end: number };

/**
 * Looks ahead in the response that starts at `from`. A server sends its buffered output together
 * with an error, and forwarding that output would prevent a retry.
 */
export function previewResponse(bytes: Uint8Array, from: number): ResponsePreview | undefined {
  let hasData = false;
  for (let at = from, end = from; at < bytes.length; at = end) {
    const type = bytes[at] as number;
    const hasHeader = at + HEADER_SIZE <= bytes.length;
    if (type === BACKEND.ReadyForQuery) break;
    if (hasHeader && !isValidHeader(type, int32(bytes, at + 1))) break;
    hasData ||= isStreamable(type) || type === BACKEND.NoticeResponse;
    end = hasHeader ? endOfFrame(bytes, at) : at + HEADER_SIZE;
    if (end > bytes.length) return hasData ? undefined : { kind: "incomplete", end };
    if (type === BACKEND.NoticeResponse && isCrashWarning(bytes.subarray(at, end)))
      return { kind: "terminating", at };
    if (type !== BACKEND.ErrorResponse) continue;
    const error = bytes.subarray(at, end);
    if (isFatal(error)) return isServerFault(error) ? { kind: "terminating", at } : undefined;
    return { kind: "error", error };
  }
  return undefined;
}
