/** The pool table, pinned clients and read routing of `pgpool pcp status`. */

import type { StatusSummary } from "../../core/reports/view/summary_schema.ts";
import { formatTable } from "../cli/table.ts";

const POOLS_SHOWN = 10;
const REASONS_SHOWN = 3;

/** Prevents terminal escape injection through names and error messages. */
export const printable = (text: string): string => text.replace(/\p{Cc}/gu, "?");

const poolColumns = [
  ...["database", "user", "node", "in use", "pinned", "idle"],
  ...["waiting", "waits", "mean wait", "timeouts"],
];

const waitText = (seconds: number): string =>
  seconds < 1 ? `${(seconds * 1000).toFixed(1)} ms` : `${seconds.toFixed(1)} s`;

export function poolTable({ pools }: StatusSummary): string {
  const rows = pools
    .slice(0, POOLS_SHOWN)
    .map((pool) =>
      [
        pool.database,
        pool.user,
        pool.server ?? pool.node_id ?? "all",
        `${pool.in_use} of ${pool.size}`,
        pool.pinned,
        pool.idle,
        pool.waiting === 0 ? 0 : `${pool.waiting} (${waitText(pool.longest_wait_seconds)})`,
        pool.waits,
        pool.waits === 0 ? "" : waitText(pool.wait_seconds / pool.waits),
        pool.timeouts,
      ].map((cell) => printable(String(cell))),
    );
  const table = formatTable({ columns: poolColumns, rows });
  const omitted = pools.length - rows.length;
  return omitted === 0 ? table : `${table}\n(${omitted} more with --json)`;
}

export function pinLines({ pins }: StatusSummary): readonly string[] {
  const parts = pins.map(({ reason, clients }) => `${clients} by ${printable(reason)}`);
  return parts.length === 0 ? [] : [`pinned     ${parts.join(", ")}`];
}

export function readLines({ reads }: StatusSummary): readonly string[] {
  const total = reads.primary + reads.standby;
  if (total === 0) return [];
  const share = (count: number) => `${Math.round((100 * count) / total)} %`;
  return [
    `reads      ${total} since startup, ${share(reads.primary)} on the primary`,
    ...reads.reasons
      .slice(0, REASONS_SHOWN)
      .map(({ reason, count, text }) => `           ${share(count)} ${reason}: ${text}`),
  ];
}
