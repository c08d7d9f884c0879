/** How `pgpool doctor` describes who fills a pool. */
import { printableLine } from "../../base/printable.ts";
import { statementsSharingId, whyNotBlockable } from "../console/statement_blocks.ts";
import type { HolderState } from "../view/holder.ts";
import type { HolderSummary } from "../view/summary_schema.ts";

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

export function dominantCause(holders: readonly HolderSummary[]): Cause | undefined {
  const [top] = sumSharesBy(holders, ({ state }) => state);
  if (top === undefined || top.share < DOMINANT_SHARE_MIN) return undefined;
  return CAUSES[top.state];
}

/** Lines that show how to block the active statement that dominates a pool, if one does. */
export function blockCommandAdvice(holders: readonly HolderSummary[]): string[] {
  const active = holders.filter(({ state, query_id }) => state === "active" && query_id);
  const [top] = sumSharesBy(active, ({ query_id }) => query_id);
  if (top === undefined || top.share <= DOMINANT_SHARE_MIN) return [];
  const query = top.query ?? "";
  if (whyNotBlockable(query) ?? statementsSharingId(query)) return [];
  return [
    "One statement uses most of the pool. To reject it for all clients until it is fixed, run:",
    `  pgpool pcp block_statement --duration 10min ${top.query_id}`,
  ];
}

/** Lines that list the main holders of one pool. `user` is the one who read the statistics. */
export function describeHolders(holders: readonly HolderSummary[], user: string): string[] {
  const section = (title: string, labelOf: (holder: HolderSummary) => string): string[] => {
    const lines = sumSharesBy(holders, labelOf)
      .filter((sum, rank) => labelOf(sum) !== "" && (rank === 0 || sum.share >= SHARE_MIN))
      .slice(0, ITEMS_MAX)
      .map((sum) => `${`${Math.round(100 * sum.share)}%`.padStart(5)} ${labelOf(sum)}`);
    return lines.length === 0 ? [] : [title, ...lines];
  };
  const hidden = `User "${printableLine(user)}" may not see other users' statements. Specify one of stats_users with -U.`;
  return [
    ...section("Connection time while the pool was full (SHOW pool_holders):", activityOf),
    ...section("By application:", ({ application }) => printableLine(application ?? "")),
    ...(holders.some(({ redacted }) => redacted) ? [hidden] : []),
  ];
}

function activityOf({ state, pin_reason, query, pid }: HolderSummary): string {
  if (state === "pinned")
    return printableLine(`pinned: ${pin_reason}${pid === null ? "" : `, such as pool_pid ${pid}`}`);
  const label = state.replaceAll("_", " ");
  if (query === null) return label;
  const isRunning = state === "active" || state === "abandoned";
  return `${label}${isRunning ? "" : " after"}: ${printableLine(query, QUERY_LENGTH_MAX)}`;
}

const addShare = (a: HolderSummary, b: HolderSummary): HolderSummary => ({
  ...a,
  share: a.share + b.share,
});

/** Sums the shares of each group, the largest first. Its first holder supplies the other fields. */
const sumSharesBy = (
  holders: readonly HolderSummary[],
  keyOf: (holder: HolderSummary) => string | null,
): HolderSummary[] =>
  [...Map.groupBy(holders, keyOf).values()]
    .map((group) => group.reduce(addShare))
    .sort((a, b) => b.share - a.share);
