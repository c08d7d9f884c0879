/** Which statements cost most. The server sorts, since the page has only the top rows. */

import type { Blocks, StatementRow, StatementSort, Statements } from "../schema.ts";
import {
  type Confirmation,
  confirmAction,
  fetchBlocks,
  fetchStatements,
  showDetails,
} from "./actions.ts";
import type { BlockDialog } from "./blocks.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { poll } from "./poll.ts";
import { formatCount, milliseconds, percent } from "./units.ts";
import { badge, type Column, emptyState, meter, table } from "./widgets.ts";

type Row = StatementRow & { readonly isBlocked: boolean };

/** Longer than for the other views, because each request copies all entries from the workers. */
const PERIOD_MS = 5000;
const ROWS_MAX = 50;

const measures: readonly (readonly [string, StatementSort, (value: number) => string])[] = [
  ["Total", "total_ms", milliseconds],
  ["Calls", "calls", formatCount],
  ["Mean", "mean_ms", milliseconds],
  ["Max", "max_ms", milliseconds],
  ["Pool wait", "wait_ms", milliseconds],
  ["Errors", "errors", formatCount],
  ["Standby", "standby_share", percent],
  ["Cache", "cache_share", percent],
  ["Prepared", "prepared_share", percent],
];

const reset: Confirmation = {
  title: "Reset the statement statistics?",
  text: "The statistics of all users and databases are discarded.",
  verb: "Reset",
  action: "reset_statements",
  input: {},
};

export function watchStatements(block: BlockDialog): void {
  let sort: StatementSort = "total_ms";
  const load = () => Promise.all([fetchStatements(sort, ROWS_MAX), fetchBlocks()]);
  const refresh = poll(PERIOD_MS, load, render);
  byId("reset").addEventListener("click", () => confirmAction(reset, refresh));

  function sortBy(key: StatementSort): void {
    sort = key;
    refresh();
  }

  function render([report, { blocks }]: readonly [Statements, Blocks]): void {
    const blocked = new Set(blocks.map(({ query_id }) => query_id));
    const rows = report.statements.map((row) => ({ ...row, isBlocked: blocked.has(row.query_id) }));
    const { enabled, total, total_ms } = report;
    byId("reset").hidden = total === 0;
    byId("statements-summary").textContent = total === 0 ? "" : summaryOf(report);
    replaceContent(
      byId("statements"),
      total === 0
        ? placeholder(enabled)
        : table(
            columnsOf(total_ms, sort, sortBy, (row) => block(row, refresh)),
            rows,
          ),
    );
  }
}

function summaryOf({ enabled, total, total_ms, statements }: Statements): string {
  const count =
    total > statements.length ? `top ${statements.length} of ${total}` : `${total} tracked`;
  return `${count} · ${milliseconds(total_ms)} in total${enabled ? "" : " · track_statements is off"}`;
}

const placeholder = (enabled: boolean): HTMLElement =>
  enabled
    ? emptyState("No statements yet", "They appear as clients run them, without their constants.")
    : emptyState(
        "Statement statistics are off",
        "Set ",
        h("code", {}, "track_statements = on"),
        " and reload to see which statements cost most.",
      );

const columnsOf = (
  totalMs: number,
  sort: StatementSort,
  sortBy: (key: StatementSort) => void,
  block: BlockDialog,
): readonly Column<Row>[] => [
  { title: "Statement", kind: "sql", cell: (row) => statementButton(row, block) },
  { title: "Pool", kind: "wide", cell: ({ user, database }) => `${user}@${database}` },
  ...measures.map(
    ([title, key, format]): Column<Row> => ({
      title,
      kind: "number",
      sort: { isActive: key === sort, select: () => sortBy(key) },
      cell: (row) => [
        h(
          "span",
          { class: row[key] === 0 ? "muted" : key === "errors" && "alert" },
          format(row[key]),
        ),
        key === "total_ms" ? meter(totalMs, ["accent", row.total_ms]) : undefined,
      ],
    }),
  ),
  {
    title: "Primary reason",
    kind: "wide",
    cell: (row) =>
      h("span", { title: row.primary_reason_text ?? undefined }, row.primary_reason ?? "–"),
  },
  {
    title: "Prepare reason",
    kind: "wide",
    cell: (row) =>
      h("span", { title: row.prepare_reason_text ?? undefined }, row.prepare_reason ?? "–"),
  },
];

function statementButton(row: Row, block: BlockDialog): HTMLElement {
  const { query, query_id, user, database } = row;
  const click = () =>
    showDetails(
      "Statement",
      [
        ["Text", h("code", {}, query)],
        ["ID", query_id],
        ["Pool", `${user}@${database}`],
        ...measures.map(([title, key, format]) => [title, format(row[key])] as const),
        ["Primary reason", row.primary_reason_text ?? "–"],
        ["Prepare reason", row.prepare_reason_text ?? "–"],
      ],
      [h("button", { type: "button", click: () => block(row) }, "Block…")],
    );
  return h(
    "button",
    { type: "button", "data-key": `${query_id} ${user} ${database}`, click },
    ...(row.isBlocked ? [badge("warn", "blocked"), " "] : []),
    query || "(empty query)",
  );
}
