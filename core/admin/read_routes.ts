/** Summarizes where reads were routed since startup, and why they used the primary. */

import { hasPrimary } from "../base/state.ts";
import { REASON_INDEX, REASON_TEXTS, type RouteReason } from "../routing/reasons.ts";
import type { AdminView } from "./view.ts";

const STANDBY_REASONS: readonly RouteReason[] = [
  "load_balanced",
  "other_standby",
  "target_standby",
];

/** Omits reasons that also apply to writes, such as `multi_statement`. */
const PRIMARY_REASONS: readonly RouteReason[] = [
  "primary_selected",
  "no_standby",
  "target_primary",
  "load_balance_off",
  "not_a_read",
  "old_protocol",
  "wrote_earlier",
  "wrote_in_transaction",
  "serializable",
  "system_catalog",
  "unreadable_catalogs",
  "temporary_table",
  "unlogged_table",
  "sequence",
  "asks_session",
  "set_on_primary",
  "query_pattern",
  "writing_function",
  "dml_adaptive",
  "written_lately",
  "cold_start",
  "delayed",
  "not_replayed",
  "prepared_again",
  "primary_only",
  "one_snapshot",
  "not_begun",
  "exclusive_lock",
  "row_lock",
];

export type ReadRoutes = {
  readonly standby: number;
  readonly primary: number;
  /** Why reads used the primary, the most frequent first. */
  readonly reasons: readonly {
    readonly reason: RouteReason;
    readonly count: number;
    readonly text: string;
  }[];
};

/** Counts by reason, since node roles change in a failover. Empty in modes without a primary. */
export function readRoutesOf(view: AdminView): ReadRoutes {
  const nodes = hasPrimary(view.cluster) ? view.cluster.nodes.map(({ id }) => view.node(id)) : [];
  const countOf = (reason: RouteReason) =>
    nodes.reduce((sum, { reasons }) => sum + (reasons[REASON_INDEX[reason]] ?? 0), 0);
  const totalOf = (reasons: readonly RouteReason[]) =>
    reasons.reduce((sum, reason) => sum + countOf(reason), 0);
  return {
    standby: totalOf(STANDBY_REASONS),
    primary: totalOf(PRIMARY_REASONS),
    reasons: PRIMARY_REASONS.map((reason) => {
      return { reason, count: countOf(reason), text: REASON_TEXTS[reason] };
    })
      .filter(({ count }) => count > 0)
      .sort((a, b) => b.count - a.count),
  };
}
