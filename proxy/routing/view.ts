import type { Random } from "../../core/base/ports.ts";
import type { ClusterState } from "../../core/base/state.ts";
import type { CatalogLookups } from "./catalog_lookups.ts";
import type { Freshness } from "./freshness.ts";
import type { RecentlyWritten } from "./recently_written.ts";
import type { RoutingRules } from "./rules.ts";
import type { SettingComparisons } from "./setting_comparisons.ts";

/** The arguments of a decision besides the statement and its session. */
export type RoutingView = {
  readonly cluster: ClusterState;
  readonly rules: RoutingRules;
  readonly catalog: CatalogLookups;
  readonly random: Random;
  /** For dml_adaptive_global. */
  readonly writes: RecentlyWritten;
  /** Undefined while read_consistency is `eventual`. */
  readonly freshness?: Freshness | undefined;
  readonly comparisons?: SettingComparisons;
  /** Whether the open block can move, and its pool is stalled. */
  readonly mayBeEvicted?: boolean;
  /** The route is only being explained, so the reason matters even with a single node. */
  readonly isPreview?: boolean;
};
