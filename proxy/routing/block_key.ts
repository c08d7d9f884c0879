/**
 * Encodes what routing depends on in a transaction of stateless statements, as a key for cached routes.
 * It is derived from `ClientTransaction`, which owns that state.
 */

import type { RoutingSession } from "./session_routing.ts";

export type BlockKey = number;

export const NO_TRANSACTION: BlockKey = 0;

/** Where the block is open. */
export type BlockServer = "none" | "primary" | "standby";

const OPEN = 1;
const HAS_WRITTEN = 2;
const HAS_SET = 4;
const READ_ONLY = 8;
const SERVER_SHIFT = 4;
const LEVEL_SHIFT = 6;

const servers = ["primary", "none", "standby"] as const;
const levels = ["unknown", "read_committed", "serializable", "repeatable_read"] as const;

/** The block key of the session's open transaction. */
export function blockKeyOf(session: RoutingSession, server: BlockServer): BlockKey {
  if (session.status === "I") return NO_TRANSACTION;
  const hasSet = session.setOnPrimary === "transaction" || session.hasLocalSettings;
  return (
    blockKeyAfterBegin(session, server) |
    (session.writing ? HAS_WRITTEN : 0) |
    (hasSet ? HAS_SET : 0)
  );
}

/** The block key of the open transaction right after its BEGIN. */
export const blockKeyAfterBegin = (session: RoutingSession, server: BlockServer): BlockKey =>
  OPEN |
  (session.readOnlyTransaction ? READ_ONLY : 0) |
  (servers.indexOf(server) << SERVER_SHIFT) |
  (levels.indexOf(session.isolation) << LEVEL_SHIFT);

export const isolationIn = (blockKey: BlockKey): RoutingSession["isolation"] =>
  levels[blockKey >> LEVEL_SHIFT] ?? "unknown";

/** Requires the key of an open block. */
export const serverIn = (blockKey: BlockKey): BlockServer =>
  servers[(blockKey >> SERVER_SHIFT) & 3] ?? "primary";
