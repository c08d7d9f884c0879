/** The work that pgpool does to isolate clients, and its causes. */

import { isolationWork } from "../../../core/reports/isolation/isolation.ts";
import type { Overview } from "../schema.ts";
import { showDetails } from "./actions.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { formatCount } from "./units.ts";
import { type Column, emptyState, table } from "./widgets.ts";

type Pool = Overview["isolation"]["pools"][number];
type Cause = Overview["isolation"]["causes"][number];

/** The API lists the costliest first. */
const POOLS_MAX = 5;

export function renderIsolation({ isolation }: Overview): void {
  const { pools, causes } = isolation;
  byId("isolation-summary").textContent =
    pools.length > POOLS_MAX ? `top ${POOLS_MAX} of ${pools.length} pools` : "";
  const hint = "Checks and resets of session state on shared connections appear here.";
  replaceContent(
    byId("isolation"),
    ...(pools.length === 0
      ? [emptyState("None", hint)]
      : [table(poolColumns, pools.slice(0, POOLS_MAX)), table(causeColumns, causes)]),
  );
}

const poolOf = ({ user, database }: Pool | Cause): string => `${user}@${database}`;
const labelOf = (work: string): string => work.replace("_", " ");

const countColumn = <Row>(title: string, countOf: (row: Row) => number): Column<Row> => ({
  title,
  kind: "number",
  cell: (row) => h("span", { class: countOf(row) === 0 && "muted" }, formatCount(countOf(row))),
});

const poolColumns: readonly Column<Pool>[] = [
  { title: "Pool", kind: "sql", cell: (pool) => h("span", {}, poolOf(pool)) },
  ...isolationWork.map((work) =>
    countColumn<Pool>(
      `${labelOf(work).replace(/^./, (letter) => letter.toUpperCase())}s`,
      ({ totals }) => totals[work],
    ),
  ),
];

const causeColumns: readonly Column<Cause>[] = [
  { title: "Cause", kind: "sql", cell: causeButton },
  { title: "Pool", kind: "wide", cell: poolOf },
  { title: "Reason", kind: "wide", cell: ({ reason }) => reason },
  { title: "Work", kind: "wide", cell: ({ work }) => labelOf(work) },
  countColumn("Recent", ({ recent }) => recent),
  countColumn("Total", ({ count }) => count),
];

function causeButton(cause: Cause): HTMLElement {
  const source = [cause.function, cause.via, cause.query].filter(Boolean).join(" · ") || "(other)";
  const click = () =>
    showDetails("Isolation work", [
      ["Cause", h("code", {}, source)],
      ["Pool", poolOf(cause)],
      ["Reason", `It ${cause.description}.`],
      ["Fix", cause.fix],
    ]);
  const key = [poolOf(cause), cause.work, cause.reason, source].join(" ");
  return h("button", { type: "button", "data-key": key, click }, source);
}
