/** Why reads go to the primary. */

import type { Overview } from "../schema.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { counted, percent } from "./units.ts";
import { emptyState, meter, note } from "./widgets.ts";

export function renderReads({ reads: { primary, standby, reasons } }: Overview): void {
  const total = primary + standby;
  byId("reads-summary").textContent =
    total === 0 ? "" : `${percent(primary / total)} of ${counted(total, "read")}`;
  const items = reasons.map(({ reason, count, text }) =>
    h(
      "li",
      {},
      h(
        "div",
        { class: "bar" },
        h("strong", {}, reason),
        h("span", { class: "end" }, percent(count / total)),
      ),
      meter(total, ["accent", count]),
      note(text),
    ),
  );
  replaceContent(byId("reads"), items.length > 0 ? h("ul", {}, ...items) : placeholder(total));
}

const placeholder = (total: number): HTMLElement =>
  total === 0
    ? emptyState(
        "No reads to show",
        "In a cluster with a primary, the reads that use it are listed here by reason.",
      )
    : emptyState("None", "Standbys have served every read since startup.");
