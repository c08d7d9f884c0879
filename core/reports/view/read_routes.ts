/** Summarizes where reads were routed since startup, and why they used the primary. */

import { hasPrimary } from "../../base/state.ts";
import { primaryReasonText, REASON_INDEX, type RouteReason } from "./route_reasons.ts";
import type { AdminView } from "./view.ts";

const STANDBY_REASONS: readonly RouteReason[] = [
  "load_balanced",
  "other_standby",
  "target_standby",
];

/** Omits reasons that also apply to writes, such as `multi_statement`. */
const PRIMARY_REASONS: readonly RouteReason[] = [
  "load_balanced",
  "no_standby",
  "target_primary",
  "load_balance_off",
  "not_a_read",
  "old_protocol",
  "wrote_earlier",
  "wrote_in_transaction",
  "read_write_transaction",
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
  "faster_on_primary",
  "retried",
  "prepared_again",
  "primary_only",
  "one_snapshot",
  "open_on_primary",
  "exclusive_lock",
  "transaction_time",
  "row_lock",
  "unclean_stop",
  "different_settings",
  "custom_setting",
  "unverified_standby",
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

/** `load_balanced` counts by the node's current role. Empty in modes without a primary. */
export function readRoutesOf(view: AdminView): ReadRoutes {
  const { cluster } = view;
  const nodes = (hasPrimary(cluster) ? cluster.nodes : []).map(({ id }) => ({
    role: id === cluster.primary ? "primary" : "standby",
    counts: view.node(id).reasons,
  }));
  const countOf = (reason: RouteReason, role: "primary" | "standby") =>
    nodes
      .filter((node) => reason !== "load_balanced" || node.role === role)
      .reduce((sum, { counts }) => sum + (counts[REASON_INDEX[reason]] ?? 0), 0);
  const reasons = PRIMARY_REASONS.map((reason) => {
    return { reason, count: countOf(reason, "primary"), text: primaryReasonText(reason) };
  });
  const attempts = STANDBY_REASONS.reduce((sum, reason) => sum + countOf(reason, "standby"), 0);
  return {
    // A retried read was routed twice, but only the primary served it.
    standby: Math.max(0, attempts - countOf("retried", "primary")),
    primary: reasons.reduce((sum, { count }) => sum + count, 0),
    reasons: reasons.filter(({ count }) => count > 0).sort((a, b) => b.count - a.count),
  };
}
