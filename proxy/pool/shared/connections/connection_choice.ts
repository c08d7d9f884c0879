/** Chooses the idle connection for a borrower. */
import type { Fit } from "../../../isolation/connection_setup.ts";
import type { SessionSettings } from "../../../server/session_settings.ts";
import type { Requester, ServerConnection } from "./server_connection.ts";

export interface Chooser extends Requester {
  /** The settings that the connection must have. A connection that has them already is preferred. */
  readonly settings: SessionSettings;
  /** An idle connection with this `acquireId` is preferred to all others. */
  readonly preferredAcquireId?: number | undefined;
  /** It runs a frequent, brief query, which must not change the connections that clients get. */
  readonly isPoll?: boolean;
}

/**
 * For this long, a connection that a client needed is kept from those that would define a setting on
 * it. Otherwise each transaction of the former would need a new connection in a busy pool.
 */
const NEEDED_MS = 1000;

/** With an infinite `now`, no connection is kept for others. */
export const suits = (server: ServerConnection, borrower: Chooser, now: number): boolean =>
  isAcceptable(server.fitFor(borrower), server, now);

export const isAcceptable = (fit: Fit, { neededAt }: ServerConnection, now: number): boolean =>
  fit === "good" || (fit === "defines" && now - neededAt >= NEEDED_MS);

/** The index of the best connection that fits well; -1 if none. */
export function bestIndex(idle: readonly ServerConnection[], borrower: Chooser): number {
  const { preferredAcquireId, settings } = borrower;
  const last = idle.length - 1;
  if (borrower.isPoll) return last > 0 ? last - 1 : last;
  if (preferredAcquireId !== undefined)
    for (let at = last; at >= 0; at--) {
      const server = idle[at] as ServerConnection;
      if (server.acquireId === preferredAcquireId && server.fitFor(borrower) !== "unfit") return at;
    }
  for (let at = last; at >= 0; at--)
    if (idle[at]?.state.settings.key === settings.key && idle[at]?.fitFor(borrower) === "good")
      return at;
  for (let at = last; at >= 0; at--) if (idle[at]?.fitFor(borrower) === "good") return at;
  return -1;
}

/** The fallback for `bestIndex`. */
export const lastSuitableIndex = (
  idle: readonly ServerConnection[],
  borrower: Chooser,
  now: number,
): number => idle.findLastIndex((server) => suits(server, borrower, now));
