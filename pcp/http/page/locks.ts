/** The sessions at the head of lock chains. */

import type { Overview } from "../schema.ts";
import { showDetails } from "./actions.ts";
import { byId, type Child, h, replaceContent } from "./dom.ts";
import { terminateButton } from "./sessions.ts";
import { duration, formatCount } from "./units.ts";
import { badge, type Column, note, table } from "./widgets.ts";

type Row = Overview["locks"][number];

export function renderLocks({ locks, blockers }: Overview, refresh: () => void): void {
  const chains = locks.filter(({ lock }) => lock !== null);
  const notes = locks.filter((row) => row.note !== null);
  byId("locks-section").hidden = locks.length === 0;
  replaceContent(
    byId("locks"),
    chains.length === 0 ? undefined : table(columnsOf(blockers, refresh), chains),
    ...notes.map((row) =>
      note(`Node ${row.node_id}${row.pid === null ? "" : `, process ${row.pid}`}: ${row.note}`),
    ),
  );
}

function headOf({ pid, user, application }: Row): string {
  if (pid === null) return "prepared transaction";
  return [pid, application, user].filter((part) => part !== null).join(" · ");
}

/** Each refresh replaces the table, so text can be selected and copied only in the dialog. */
function detailsButton(row: Row): HTMLElement {
  const click = () =>
    showDetails("Lock wait", [
      ["Requested lock", h("code", {}, row.lock ?? "")],
      ["Blocked by", headOf(row)],
      row.terminate === null
        ? ["Note", row.note ?? ""]
        : [`To end it, on node ${row.node_id}`, h("code", {}, row.terminate)],
    ]);
  const key = `${row.node_id} ${row.pid}`;
  return h("button", { type: "button", "data-key": key, click }, row.lock ?? "");
}

/** Only a client of this pgpool can be terminated here. For others, the statement is shown. */
function endAction(row: Row, blockers: Overview["blockers"], refresh: () => void): Child {
  if (row.terminate === null) return "";
  const blocker = blockers.find(({ connections }) =>
    connections.some(({ node_id, pid }) => node_id === row.node_id && pid === row.pid),
  );
  return blocker === undefined ? row.terminate : terminateButton(blocker, refresh);
}

const columnsOf = (blockers: Overview["blockers"], refresh: () => void): readonly Column<Row>[] => [
  { title: "Requested lock", kind: "sql", cell: detailsButton },
  { title: "Waiting", kind: "number", cell: ({ waiting }) => formatCount(waiting ?? 0) },
  { title: "Database", kind: "wide", cell: (row) => `${row.database ?? ""}, node ${row.node_id}` },
  { title: "Blocked by", kind: "wide", cell: headOf },
  { title: "State", kind: "wide", cell: ({ state }) => (state ? badge("warn", state) : "unknown") },
  {
    title: "Transaction age",
    kind: "number",
    cell: ({ transaction_seconds: age }) => (age === null ? "unknown" : duration(1000 * age)),
  },
  { title: "To end it", kind: "action", cell: (row) => endAction(row, blockers, refresh) },
];
