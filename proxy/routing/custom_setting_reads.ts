/**
 * A configuration file can define custom settings, and only a superuser can list them. So the control
 * plane compares those that statements read, and a read uses the primary unless they are known to match.
 */

import { isCustomName } from "../../core/base/setting_names.ts";
import { type ClusterState, isLive } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { Setting } from "../../core/sql/analysis/code/findings.ts";
import type { RoutingView } from "./view.ts";

/** Why the custom settings that the statement may read keep it on the primary; undefined if they do not. */
export function customSettingProblem(
  analysis: StatementAnalysis,
  { cluster, catalog, comparisons }: RoutingView,
): string | undefined {
  const { comparedSettings } = cluster;
  if (comparedSettings === undefined || cluster.nodes.length === 1) return undefined;
  const [own, stored] = [analysis.customSettingsRead, catalog.settingsReadBy(analysis)];
  if (own.length + stored.length === 0) return undefined;
  const names = [...own, ...stored];
  const uncompared = names.filter(isCustomName).filter((name) => !comparedSettings.includes(name));
  if (uncompared.length > 0) comparisons?.request(uncompared);
  const unknown = uncompared.find((name) => comparisons?.isAssigned(name) !== true);
  if (unknown === undefined) return differenceIn(names, cluster);
  return `${unknown} has not been compared between the servers`;
}

/** A computed name may be any setting. */
function differenceIn(names: readonly Setting[], cluster: ClusterState): string | undefined {
  for (const node of cluster.nodes) {
    if (node.id === cluster.primary || !isLive(node)) continue;
    const name = node.differingCustomSettings?.find(
      (each) => names.includes(each) || names.includes(undefined),
    );
    if (name !== undefined) return `node ${node.id} differs from the primary in ${name}`;
  }
  return undefined;
}
