/**
 * How far a transaction of plain statements has come. The reason for the route of a read depends on it, so a
 * route is remembered only for one stage.
 */
import type { RoutingSession } from "./session_routing.ts";

export type Stage = number;

/** No transaction block is open. */
export const OUTSIDE: Stage = 0;

const BEGUN = 1;
const HAS_WRITTEN = 2;
const REPEATABLE_READ = 4;
const SERIALIZABLE = 8;

export function stageOf({ status, writing, isolation }: RoutingSession): Stage {
  if (status === "I") return OUTSIDE;
  const stage = writing ? BEGUN | HAS_WRITTEN : BEGUN;
  if (isolation === "repeatable_read") return stage | REPEATABLE_READ;
  return isolation === "serializable" ? stage | SERIALIZABLE : stage;
}
