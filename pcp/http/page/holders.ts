/** Who held the connections of full pools. */

import { lazyTransactionsAdvice } from "../../../core/reports/advice/lazy_transactions.ts";
import type { Overview } from "../schema.ts";
import { showDetails } from "./actions.ts";
import type { BlockDialog } from "./blocks.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { formatCount } from "./units.ts";
import { badge, type Column, type Tone, table } from "./widgets.ts";

type Holder = Overview["holders"][number];

const tones: Readonly<Record<Holder["state"], Tone>> = {
  active: "accent",
  idle_in_transaction: "warn",
  pinned: "warn",
  idle: "idle",
  waiting: "warn",
  abandoned: "bad",
  internal: "idle",
};

export function renderHolders({ holders }: Overview, block: BlockDialog): void {
  byId("holders-section").hidden = holders.length === 0;
  const advice = [...Map.groupBy(holders, poolOf)].flatMap(([pool, ofPool]) => {
    const text = lazyTransactionsAdvice(ofPool);
    return text === undefined ? [] : [h("p", { class: "note" }, `${pool}: ${text}`)];
  });
  replaceContent(byId("holders-advice"), ...advice);
  replaceContent(byId("holders"), table(columnsOf(block), holders));
}

const poolOf = ({ user, database, server, node_id }: Holder): string =>
  `${user}@${database}, ${server ?? `node ${node_id}`}`;

const columnsOf = (block: BlockDialog): readonly Column<Holder>[] => [
  { title: "Statement or pin reason", kind: "sql", cell: (holder) => detailsButton(holder, block) },
  {
    title: "State",
    kind: "wide",
    cell: ({ state }) => badge(tones[state], state.replaceAll("_", " ")),
  },
  { title: "Application", kind: "wide", cell: ({ application }) => application ?? "" },
  { title: "Pool", kind: "wide", cell: poolOf },
  { title: "Time", kind: "number", cell: ({ seconds }) => `${formatCount(seconds)} s` },
  { title: "Share of pool", kind: "number", cell: ({ share }) => `${Math.round(100 * share)}%` },
];

function detailsButton(holder: Holder, block: BlockDialog): HTMLElement {
  const { query_id } = holder;
  const text = holder.pin_reason ?? holder.query ?? "(other)";
  const click = () =>
    showDetails(
      "Connection holder",
      [
        [holder.pin_reason === null ? "Last statement" : "Pin reason", h("code", {}, text)],
        ...(query_id ? [["ID", query_id] as const] : []),
        ["Pool", poolOf(holder)],
        ["Sampled client", `${holder.pid ?? "none"}`],
      ],
      query_id
        ? [h("button", { type: "button", click: () => block({ query_id, query: text }) }, "Block…")]
        : [],
    );
  const key = [poolOf(holder), holder.state, holder.application, text].join(" ");
  return h("button", { type: "button", "data-key": key, click }, text);
}
