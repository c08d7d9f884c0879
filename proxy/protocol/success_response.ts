/**
 * Recognizes a complete success response in one chunk: optional RowDescription and rows,
 * CommandComplete or PortalSuspended, and ReadyForQuery. It can be forwarded without per-message
 * handling.
 */
import { BACKEND } from "../../core/wire/codes.ts";
import { IDLE } from "./pending_response.ts";
import { int32 } from "./server_frames.ts";

const successTypes = new Uint8Array(256);
for (const type of [
  BACKEND.ParseComplete,
  BACKEND.BindComplete,
  BACKEND.RowDescription,
  BACKEND.NoData,
  BACKEND.DataRow,
  BACKEND.CommandComplete,
  BACKEND.PortalSuspended,
]) {
  successTypes[type] = 1;
}
export const READY_SIZE = 6;

/** Whether the bytes are a complete success response that ends with this transaction status. */
export function isSuccessResponse(bytes: Uint8Array, status = IDLE): boolean {
  const readyAt = bytes.length - READY_SIZE;
  if (bytes[readyAt] !== BACKEND.ReadyForQuery || bytes[readyAt + 5] !== status) return false;
  if (int32(bytes, readyAt + 1) !== READY_SIZE - 1) return false;
  let at = 0;
  while (at < readyAt) {
    const length = int32(bytes, at + 1);
    if (successTypes[bytes[at] as number] === 0 || length < 4) return false;
    at += 1 + length;
  }
  return at === readyAt;
}

/**
 * Strips the deferred BEGIN's Parse, Bind and Execute responses. Returns undefined if they are
 * missing.
 */
export function stripDeferredBegin(response: Uint8Array): Uint8Array | undefined {
  const isBound = response[0] === BACKEND.ParseComplete && response[5] === BACKEND.BindComplete;
  if (!isBound || response[10] !== BACKEND.CommandComplete) return undefined;
  return response.subarray(11 + int32(response, 11));
}
