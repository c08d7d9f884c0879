/** Why reads go to the primary, and how long they wait for standbys. */

import type { NodeSummary, Overview } from "../schema.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { counted, milliseconds, percent } from "./units.ts";
import { emptyState, meter, note } from "./widgets.ts";

export function renderReads({ reads: { primary, standby, reasons }, nodes }: Overview): void {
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
  replaceContent(
    byId("reads"),
    h("ul", {}, ...nodes.flatMap(fenceItems), ...items),
    ...(items.length > 0 ? [] : [placeholder(total)]),
  );
}

function fenceItems({ node_id, wal_fence }: NodeSummary): readonly HTMLElement[] {
  if (wal_fence.waits === 0) return [];
  const { waits, wait_seconds, timeouts } = wal_fence;
  const mean = milliseconds((1000 * wait_seconds) / waits);
  const summary = `${counted(waits, "wait")}, mean ${mean}, ${counted(timeouts, "timeout")}`;
  return [
    h(
      "li",
      { class: "bar" },
      h("span", {}, `WAL fence, node ${node_id}`),
      h("span", { class: "note end" }, summary),
    ),
  ];
}

const placeholder = (total: number): HTMLElement =>
  total === 0
    ? emptyState(
        "No reads to show",
        "In a cluster with a primary, the reads that use it are listed here by reason.",
      )
    : emptyState("None", "Standbys have served every read since startup.");
