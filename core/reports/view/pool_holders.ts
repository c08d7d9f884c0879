/** Sums the samples of who held the connections of full pools. */

import type { HolderTime } from "./holder.ts";
import { poolKey } from "./pool_usage.ts";
import type { PoolHolder } from "./view.ts";

export const holderKey = (of: PoolHolder): string =>
  [
    ...[poolKey(of), of.state, of.pinReason, of.hasOnlyRead === true],
    ...[of.clientUser, of.application, of.queryId || of.query],
  ].join("\0");

export const totalSeconds = (holders: readonly HolderTime[]): number =>
  holders.reduce((sum, { seconds }) => sum + seconds, 0);

/** Sums the time of each group, the longest first. Its first holder supplies the other fields. */
const sumHoldersBy = <T extends HolderTime>(
  holders: readonly T[],
  keyOf: (holder: T) => string,
): T[] =>
  [...Map.groupBy(holders, keyOf).values()]
    .map((group) => ({ ...(group[0] as T), seconds: totalSeconds(group) }))
    .sort((a, b) => b.seconds - a.seconds);

export const mergeHolders = (holders: readonly PoolHolder[]): PoolHolder[] =>
  sumHoldersBy(holders, holderKey);

/** Adds each holder's share, from 0 to 1, of its pool's connection time. */
export function withShares(
  holders: readonly PoolHolder[],
): (PoolHolder & { readonly share: number })[] {
  const totals = new Map(sumHoldersBy(holders, poolKey).map((sum) => [poolKey(sum), sum.seconds]));
  return holders.map((each) => ({
    ...each,
    share: each.seconds / (totals.get(poolKey(each)) ?? 1),
  }));
}
