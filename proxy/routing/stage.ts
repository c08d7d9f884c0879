/**
 * The state of a transaction of stateless statements, as bit flags. Routes and their reasons depend
 * on it, so they are cached per stage.
 */

import type { RoutingSession } from "./session_routing.ts";

export type Stage = number;

export const NO_TRANSACTION: Stage = 0;

/** Where the block is open. */
export type Place = "nowhere" | "primary" | "reader";

const OPEN = 1;
const HAS_WRITTEN = 2;
const HAS_SET = 4;
const READ_ONLY = 8;
const PLACE_SHIFT = 4;
const LEVEL_SHIFT = 6;

const places = ["primary", "nowhere", "reader"] as const;
const levels = ["unknown", "read_committed", "serializable", "repeatable_read"] as const;

/** The stage of the session's open transaction. */
export function stageOf(session: RoutingSession, place: Place): Stage {
  if (session.status === "I") return NO_TRANSACTION;
  const hasSet = session.setOnPrimary === "transaction" || session.hasLocalSettings;
  return (
    stageAfterBegin(session, place) | (session.writing ? HAS_WRITTEN : 0) | (hasSet ? HAS_SET : 0)
  );
}

/** The stage of the open transaction right after its BEGIN. */
export const stageAfterBegin = (session: RoutingSession, place: Place): Stage =>
  OPEN |
  (session.readOnlyTransaction ? READ_ONLY : 0) |
  (places.indexOf(place) << PLACE_SHIFT) |
  (levels.indexOf(session.isolation) << LEVEL_SHIFT);

export const isolationIn = (stage: Stage): RoutingSession["isolation"] =>
  levels[stage >> LEVEL_SHIFT] ?? "unknown";

/** For a stage in a transaction. */
export const placeIn = (stage: Stage): Place => places[(stage >> PLACE_SHIFT) & 3] ?? "primary";
