/** Chooses the idle connection for a borrower. */
import type { Compatibility } from "../../../isolation/connection_setup.ts";
import type { SessionSettings } from "../../../server/session_settings.ts";
import type { Requester, ServerConnection } from "./server_connection.ts";

export interface ConnectionRequest extends Requester {
  /** The settings that the connection must have. A connection that has them already is preferred. */
  readonly settings: SessionSettings;
  /** It runs a frequent, brief query, which must not change the connections that clients get. */
  readonly isPoll?: boolean;
}

/**
 * For this long, a connection that a client needed is kept from those that would define a setting on
 * it. Otherwise each transaction of the former would need a new connection in a busy pool.
 */
const NEEDED_MS = 1000;

/** With an infinite `now`, no connection is kept for others. */
export const canAssign = (
  server: ServerConnection,
  borrower: ConnectionRequest,
  now: number,
): boolean => isAssignable(server.compatibilityFor(borrower), server, now);

export const isAssignable = (
  compatibility: Compatibility,
  { neededAt }: ServerConnection,
  now: number,
): boolean =>
  compatibility === "compatible" ||
  (compatibility === "defines_setting" && now - neededAt >= NEEDED_MS);

/** The index of the best connection that is fully compatible; -1 if none. */
export function bestIndex(idle: readonly ServerConnection[], borrower: ConnectionRequest): number {
  const { affinity, settings } = borrower;
  const preferredAcquireId = affinity?.preferredAcquireId;
  const last = idle.length - 1;
  if (borrower.isPoll) return last > 0 ? last - 1 : last;
  if (preferredAcquireId !== undefined)
    for (let at = last; at >= 0; at--) {
      const server = idle[at] as ServerConnection;
      if (
        server.acquireId === preferredAcquireId &&
        server.compatibilityFor(borrower) !== "incompatible"
      )
        return at;
    }
  for (let at = last; at >= 0; at--)
    if (
      idle[at]?.state.settings.key === settings.key &&
      idle[at]?.compatibilityFor(borrower) === "compatible"
    )
      return at;
  for (let at = last; at >= 0; at--)
    if (idle[at]?.compatibilityFor(borrower) === "compatible") return at;
  return -1;
}

/** The fallback for `bestIndex`. */
export const lastAssignableIndex = (
  idle: readonly ServerConnection[],
  borrower: ConnectionRequest,
  now: number,
): number => idle.findLastIndex((server) => canAssign(server, borrower, now));
