/** Keeps what a client sends while its database is paused. */

import { int32At } from "../core/wire/bytes.ts";
import { FRONTEND } from "../core/wire/codes.ts";
import type { Session } from "./session/session.ts";

/** The client's socket is read up to this size, so that its end is noticed. */
const HELD_BYTES_MAX = 16 * 1024;

export class HeldMessages {
  readonly chunks: Uint8Array[] = [];
  #size = 0;

  /** Returns whether there is room for more. */
  add(chunk: Uint8Array): boolean {
    this.chunks.push(new Uint8Array(chunk));
    this.#size += chunk.length;
    return this.#size < HELD_BYTES_MAX;
  }

  /** The Terminate at the end, if whole messages lead up to it. */
  get terminate(): Uint8Array | undefined {
    const bytes = Buffer.concat(this.chunks);
    const last = bytes.length - 5;
    let at = 0;
    while (at < last) at += 1 + Math.max(4, int32At(bytes, at + 1));
    const isThere = at === last && bytes[at] === FRONTEND.Terminate && int32At(bytes, at + 1) === 4;
    return isThere ? bytes.subarray(at) : undefined;
  }
}

/** Whether only further messages of the client can end what it has begun on a server. */
export function isUnfinished(session: Session): boolean {
  const { expects, segment } = session.requests;
  if (session.inTransaction) return true;
  if (expects !== "nothing" && session.router.transaction.own !== "none") return true;
  if (expects === "data" || session.stream.isMidMessage) return true;
  // asyncpg sends no Sync behind the Parse of a statement that it only prepares.
  return segment?.isOpen === true && (segment.hasExecuted || session.busy);
}
