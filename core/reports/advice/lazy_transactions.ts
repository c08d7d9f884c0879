/** When `pgpool doctor` and the dashboard recommend lazy_transactions. */
import type { HolderSummary } from "../view/summary_schema.ts";

const SHARE_MIN = 0.2;

/** `holders` are those of one pool. */
export function lazyTransactionsAdvice(holders: readonly HolderSummary[]): string | undefined {
  const share = holders.reduce((sum, holder) => sum + (holder.only_read ? holder.share : 0), 0);
  if (share < SHARE_MIN) return undefined;
  return `lazy_transactions = on would free about ${Math.round(100 * share)}% of the connection time: that of idle transactions that have only read. DDL would no longer wait for them.`;
}
