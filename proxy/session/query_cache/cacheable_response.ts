/**
 * Validates a response before the query cache stores it: it must be exactly one SELECT result
 * (manual: "Message Flow").
 */

import { BACKEND } from "../../../core/wire/codes.ts";
import { hasAt } from "../../../core/wire/compare.ts";
import { joined } from "../../protocol/partial_frame.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";

const READY_SIZE = 6;
const SELECT_TAG = Buffer.from("SELECT ");

/**
 * Joins the chunks (`size` bytes), truncates after ReadyForQuery and sets its status to idle.
 * Returns undefined if they contain a notice, an error or another statement's result, or exceed
 * `bytesMax` without the ReadyForQuery.
 */
export function cacheableResponse(
  chunks: readonly Uint8Array[],
  size: number,
  bytesMax: number,
): Uint8Array | undefined {
  const bytes = joined(chunks, size);
  const end = endOfResponse(bytes);
  if (end === undefined || end - READY_SIZE > bytesMax) return undefined;
  bytes[end - 1] = IDLE;
  return end === size ? bytes : bytes.slice(0, end);
}

/** The offset just past ReadyForQuery. */
function endOfResponse(bytes: Uint8Array): number | undefined {
  let at = 0;
  let isComplete = false;
  while (at + 5 <= bytes.length) {
    const type = bytes[at] as number;
    const end = endOfFrame(bytes, at);
    if (end <= at || end > bytes.length) return undefined;
    switch (type) {
      case BACKEND.DataRow:
      case BACKEND.RowDescription:
      case BACKEND.ParseComplete:
      case BACKEND.BindComplete:
        if (isComplete) return undefined;
        break;
      case BACKEND.CommandComplete:
        if (isComplete || !hasAt(bytes, at + 5, SELECT_TAG)) return undefined;
        isComplete = true;
        break;
      case BACKEND.ReadyForQuery:
        return isComplete ? end : undefined;
      default:
        return undefined;
    }
    at = end;
  }
  return undefined;
}
