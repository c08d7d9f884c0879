/** Keeps what a client sends while its database is paused. */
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
}

/** Whether only further messages of the client can end what it has begun on a server. */
export function isUnfinished(session: Session): boolean {
  const { expects, links } = session.requests;
  if (session.inTransaction) return true;
  if (expects === "request" && session.router.transaction.own !== "none") return true;
  if (expects === "data" || expects === "sync" || session.stream.isMidMessage) return true;
  return links.some((link) => link?.inSegment);
}
