/** What a statement leaves in its transaction block. */

import type { RouteReason } from "../../core/reports/view/route_reasons.ts";
import type { NodeLink } from "../protocol/pending_response.ts";

export type BlockUse =
  /** It runs by itself, outside the block. */
  | "alone"
  /** It leaves nothing that a move would lose. */
  | "none"
  /** It is repeated after a move. */
  | "log"
  /** It is repeated if the block changes its connection to the primary, which it cannot leave. */
  | "set"
  /** It reads, and may give up its table locks. */
  | "read"
  /** The block must stay on the primary. */
  | "fix";

export const isLogged = (use: BlockUse): boolean => use === "log" || use === "set";

export const needsPrimary = (use: BlockUse): boolean => use === "fix" || use === "set";

/** The server of a statement, and its use of the block there. */
export type Target = {
  readonly link: NodeLink;
  readonly reason: RouteReason;
  readonly use: BlockUse;
};
