/** Finds where requests end in a client's messages. The last message may be incomplete. */
import { FRONTEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { endOfFrame } from "./server_frames.ts";

/** Whether this message is a request by itself, without a Sync. */
export const isSimpleRequest = (type: number | undefined): boolean =>
  type === FRONTEND.Query || type === FRONTEND.FunctionCall;

/** The end of the message at `at`. Infinity if it is incomplete. */
export function endOfClientMessage(bytes: Uint8Array, at: number): number {
  const end = at + HEADER_SIZE <= bytes.length ? endOfFrame(bytes, at) : Number.POSITIVE_INFINITY;
  return end <= bytes.length ? Math.max(end, at + HEADER_SIZE) : Number.POSITIVE_INFINITY;
}

/** The end of the first message from `from` on that gets a ReadyForQuery. Infinity if there is none. */
export function endOfRequest(bytes: Uint8Array, from: number): number {
  for (let at = from; at < bytes.length; at = endOfClientMessage(bytes, at))
    if (bytes[at] === FRONTEND.Sync || isSimpleRequest(bytes[at]))
      return endOfClientMessage(bytes, at);
  return Number.POSITIVE_INFINITY;
}
