/** How `pgpool doctor` describes who fills a pool. */
import { printableLine } from "../base/printable.ts";
import type { HolderState, HolderTime } from "./holder.ts";
import { sumHoldersBy, totalSeconds } from "./pool_holders.ts";
import { statementsSharingId, whyNotBlockable } from "./statement_blocks.ts";

const ITEMS_MAX = 5;
const SHARE_MIN = 0.05;
const DOMINANT_SHARE_MIN = 0.5;
const QUERY_LENGTH_MAX = 100;

type Cause = { readonly subject: string; readonly fix: string };

/** The states for which a larger pool is not the first fix. */
const CAUSES: { readonly [S in HolderState]?: Cause } = {
  idle_in_transaction: {
    subject: "idle transactions",
    fix: "Commit before the application does other work, or set idle_in_transaction_session_timeout on the server.",
  },
  pinned: {
    subject: "pinned clients",
    fix: "Avoid that session state, or set kept_connection_timeout.",
  },
  abandoned: {
    subject: "statements whose clients have disconnected",
    fix: "Set query_wait_timeout and statement_timeout so that their sum is below the application's timeout.",
  },
};

export function dominantCause(holders: readonly HolderTime[]): Cause | undefined {
  const [top] = sumHoldersBy(holders, ({ state }) => state);
  if (top === undefined || top.seconds < totalSeconds(holders) * DOMINANT_SHARE_MIN)
    return undefined;
  return CAUSES[top.state];
}

/** Lines that show how to block the active statement that dominates a pool, if one does. */
export function blockCommandAdvice(holders: readonly HolderTime[]): string[] {
  const active = holders.filter(({ state, queryId }) => state === "active" && queryId);
  const [top] = sumHoldersBy(active, ({ queryId }) => queryId);
  if (top === undefined || top.seconds <= totalSeconds(holders) * DOMINANT_SHARE_MIN) return [];
  if (whyNotBlockable(top.query) ?? statementsSharingId(top.query)) return [];
  return [
    "One statement uses most of the pool. To reject it for all clients until it is fixed, run:",
    `  pgpool pcp block_statement --duration 10min ${top.queryId}`,
  ];
}

/** Lines that list the main holders of one pool. `user` is the one who read the statistics. */
export function describeHolders(holders: readonly HolderTime[], user: string): string[] {
  const total = totalSeconds(holders);
  const section = (title: string, labelOf: (holder: HolderTime) => string): string[] => {
    const lines = sumHoldersBy(holders, labelOf)
      .filter(
        (sum, rank) => labelOf(sum) !== "" && (rank === 0 || sum.seconds >= total * SHARE_MIN),
      )
      .slice(0, ITEMS_MAX)
      .map((sum) => `${`${Math.round((100 * sum.seconds) / total)}%`.padStart(5)} ${labelOf(sum)}`);
    return lines.length === 0 ? [] : [title, ...lines];
  };
  const hidden = `User "${printableLine(user)}" may not see other users' statements. Specify one of stats_users with -U.`;
  return [
    ...section("Connection time while the pool was full (SHOW pool_holders):", activityOf),
    ...section("By application:", ({ application }) => printableLine(application)),
    ...(holders.some(({ isRedacted }) => isRedacted) ? [hidden] : []),
  ];
}

function activityOf({ state, pinReason, query, pid }: HolderTime): string {
  if (state === "pinned")
    return printableLine(`pinned: ${pinReason}${pid === 0 ? "" : `, such as pool_pid ${pid}`}`);
  const label = state.replaceAll("_", " ");
  if (query === "") return label;
  const isRunning = state === "active" || state === "abandoned";
  return `${label}${isRunning ? "" : " after"}: ${printableLine(query, QUERY_LENGTH_MAX)}`;
}
