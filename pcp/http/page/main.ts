/** The dashboard. Polls the API and renders the views. */

import { SAMPLE_INTERVAL_MS } from "../../../core/reports/view/activity.ts";
import type { History, Overview, Sessions } from "../schema.ts";
import {
  type Confirmation,
  confirmAction,
  fetchHistory,
  fetchOverview,
  fetchSessions,
} from "./actions.ts";
import { watchBlocks } from "./blocks.ts";
import { diagram } from "./diagram.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { renderHeader } from "./header.ts";
import { renderHolders } from "./holders.ts";
import { renderIsolation } from "./isolation.ts";
import { renderLocks } from "./locks.ts";
import { showNode } from "./node_details.ts";
import { renderPlots } from "./plots.ts";
import { poll } from "./poll.ts";
import { renderPools } from "./pools.ts";
import { renderReads } from "./reads.ts";
import { renderSessions, search } from "./sessions.ts";
import { watchStatements } from "./statements.ts";
import { formatTime } from "./units.ts";
import { emptyState, note } from "./widgets.ts";

const block = watchBlocks();
const load = () => Promise.all([fetchOverview(), fetchHistory(), fetchSessions(search.value)]);
const refresh = poll(SAMPLE_INTERVAL_MS, load, render);

function render([overview, { samples }, sessions]: readonly [Overview, History, Sessions]): void {
  renderHeader(overview);
  replaceContent(byId("tools"), ...toolbarButtons(overview));
  const cluster = byId("cluster");
  const rates = new Map(samples.at(-1)?.node_statements_per_second.entries());
  replaceContent(
    cluster,
    diagram(overview, rates, cluster.clientWidth, (node) => showNode(node, overview, refresh)),
  );
  renderPlots(
    samples,
    overview.events.filter(({ failover }) => failover).map(({ at }) => at),
  );
  renderLocks(overview, refresh);
  renderPools(overview);
  renderReads(overview);
  renderHolders(overview, block);
  renderIsolation(overview);
  renderSessions(sessions, overview, refresh);
  replaceContent(byId("events"), eventList(overview));
}

function eventList({ events }: Overview): HTMLElement {
  if (events.length === 0) {
    return emptyState(
      "No events",
      "Status changes, faults and failovers of the nodes appear here.",
    );
  }
  const items = events
    .toReversed()
    .map(({ at, text, cause }) =>
      h(
        "li",
        { class: "bar" },
        h("time", { datetime: new Date(at).toISOString() }, formatTime(at)),
        h("span", {}, text),
        cause === null ? undefined : note(`cause: ${cause}`),
      ),
    );
  return h("ol", {}, ...items);
}

const toolbarButton = <N extends Confirmation["action"]>(
  label: string,
  confirmation: Confirmation<N>,
): HTMLElement =>
  h(
    "button",
    {
      type: "button",
      "data-key": label,
      click: () => confirmAction(confirmation, refresh),
    },
    label,
  );

function toolbarButtons({ paused, disabled }: Overview): readonly HTMLElement[] {
  const pause =
    paused.length > 0
      ? toolbarButton("Resume…", {
          title: "Resume all databases?",
          text: "Queued statements will run.",
          verb: "Resume",
          action: "resume",
          input: {},
        })
      : toolbarButton("Pause…", {
          title: "Pause all databases?",
          text: "Open transactions finish. New ones are queued until you resume.",
          verb: "Pause",
          action: "pause",
          input: {},
        });
  const enable = disabled.map((database) =>
    toolbarButton(`Enable ${database}…`, {
      title: `Enable database "${database}"?`,
      text: "It will accept new clients again.",
      verb: "Enable",
      action: "enable",
      input: { database },
    }),
  );
  return [
    ...enable,
    pause,
    toolbarButton("Reload…", {
      title: "Reload the configuration?",
      text: "Some parameters require a restart. Check the log for warnings.",
      verb: "Reload",
      action: "reload_config",
      input: {},
    }),
  ];
}

watchStatements(block);
search.addEventListener("input", refresh);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", refresh);
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
