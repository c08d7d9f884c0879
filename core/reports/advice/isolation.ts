/** The rules by which `pgpool doctor` names the causes of isolation work. */
import { printableLine } from "../../base/printable.ts";
import type { Advice } from "../../failover/diagnosis/diagnosis.ts";
import { recentCost } from "../isolation/counts.ts";
import { isolationWork } from "../isolation/isolation.ts";
import { isolationReasons } from "../isolation/reasons.ts";
import { poolKey } from "../view/pool_usage.ts";
import type { StatusSummary } from "../view/summary_schema.ts";

type Isolation = StatusSummary["isolation"];
type Cause = Isolation["causes"][number];
type Pool = Isolation["pools"][number] & { readonly causes: readonly Cause[] };

/** Smaller samples are dominated by manual queries. */
const RECENT_MIN = 500;
/** More than three minutes, after the decay. */
const BURST_MINUTES_MAX = 3;
/** In short transactions per client transaction. */
const OVERHEAD_MIN = 0.25;
const DOMINANT_OVERHEAD_MIN = 0.5;
const SOURCE_SHARE_MIN = 0.1;
const SOURCES_MAX = 3;
const QUERY_LENGTH_MAX = 100;

/** Each pool with its own causes, by `poolKey` of its database and user. */
export function isolationByPool({ pools, causes }: Isolation): ReadonlyMap<string, Pool> {
  const groups = Map.groupBy(causes, poolKey);
  return new Map(
    pools.map((pool) => [poolKey(pool), { ...pool, causes: groups.get(poolKey(pool)) ?? [] }]),
  );
}

const sumRecent = (counts: readonly Cause[]): number =>
  counts.reduce((sum, { recent }) => sum + recent, 0);

const perTransaction = (value: number, pool: Pool): number =>
  value / Math.max(1, pool.recent_transactions);

/** The counts of each reason that deserves advice, the costliest first. */
function significantReasons(pool: Pool) {
  return [...Map.groupBy(pool.causes, ({ reason }) => reason)]
    .map(([reason, counts]) => {
      return { reason, counts, overhead: perTransaction(recentCost(counts), pool) };
    })
    .filter(({ reason, counts, overhead }) => {
      const isSustained = counts.some(({ active_minutes }) => active_minutes > BURST_MINUTES_MAX);
      if (isolationReasons[reason].isBursty && !isSustained) return false;
      return sumRecent(counts) >= RECENT_MIN && overhead >= OVERHEAD_MIN;
    })
    .sort((a, b) => b.overhead - a.overhead);
}

/** Whether the work that `isolationAdvice` reports is enough to explain a full pool. */
export const isBusyWithIsolation = (pool: Pool): boolean =>
  significantReasons(pool).reduce((sum, { overhead }) => sum + overhead, 0) >=
  DOMINANT_OVERHEAD_MIN;

/** `user` is the one who read the statistics. */
export function isolationAdvice(pool: Pool, user: string): readonly Advice[] {
  const name = `the pool of user "${pool.user}" and database "${pool.database}"`;
  const hidden = `User "${printableLine(user)}" may not see which. Specify the application's user with -U, or run SHOW pool_isolation_causes in the console.`;
  return significantReasons(pool).map(({ reason, counts }) => {
    const { description, fix } = isolationReasons[reason];
    const sources = mainSources(counts);
    const subjects = sources.length > 0 ? sources : ["A function or statement"];
    return {
      impact: "load",
      message: `${name} needs ${ratesOf(counts, pool)} per 100 transactions (${reason})`,
      fix: [
        ...subjects.map((subject) => `${subject} ${description}.`),
        ...(pool.redacted ? [hidden] : []),
        fix,
      ].join("\n"),
    };
  });
}

/** Such as `98 probes and 98 resets`. */
function ratesOf(counts: readonly Cause[], pool: Pool): string {
  return isolationWork
    .flatMap((work) => {
      const recent = sumRecent(counts.filter((count) => count.work === work));
      const rate = Math.round(100 * perTransaction(recent, pool));
      return rate === 0 ? [] : `${rate} ${work.replace("_", " ")}${rate === 1 ? "" : "s"}`;
    })
    .join(" and ");
}

function mainSources(counts: readonly Cause[]): string[] {
  const costMin = recentCost(counts) * SOURCE_SHARE_MIN;
  return [...Map.groupBy(counts, sourceOf)]
    .map(([source, group]) => ({ source, cost: recentCost(group) }))
    .filter(({ source, cost }) => source !== "" && cost >= costMin)
    .sort((a, b) => b.cost - a.cost)
    .slice(0, SOURCES_MAX)
    .map(({ source }) => source);
}

function sourceOf({ function: name, via, query }: Cause): string {
  if (name !== null) return printableLine(`Function ${name}${via ? `, run by ${via},` : ""}`);
  if (via !== null) return printableLine(`The ${via}`);
  return query === null ? "" : `Statement "${printableLine(query, QUERY_LENGTH_MAX)}"`;
}
