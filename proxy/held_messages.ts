/** The messages of a client that wait while its database is paused. */
import { errorResponse, readyForQuery } from "../core/wire/backend.ts";
import { FRONTEND } from "../core/wire/codes.ts";
import { HEADER_SIZE } from "../core/wire/frame.ts";
import { int32 } from "./session/server_frames.ts";

export const cancelledWhilePaused: Uint8Array = Buffer.concat([
  errorResponse({
    severity: "ERROR",
    code: "57014",
    message: "canceling statement due to user request",
    detail: "It was waiting for its paused database.",
  }),
  readyForQuery("I"),
]);

/** The bytes behind the first request, which is a Query, a FunctionCall or the messages up to a Sync. Undefined when it is not whole. */
export function behindFirstRequest(bytes: Uint8Array): Uint8Array | undefined {
  const isSimple = bytes[0] === FRONTEND.Query || bytes[0] === FRONTEND.FunctionCall;
  for (let at = 0; at + HEADER_SIZE <= bytes.length; ) {
    const end = at + 1 + int32(bytes, at + 1);
    if (end < at + HEADER_SIZE || end > bytes.length) return undefined;
    if (isSimple || bytes[at] === FRONTEND.Sync) return bytes.subarray(end);
    at = end;
  }
  return undefined;
}
