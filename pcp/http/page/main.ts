/** The dashboard. Polls the overview every two seconds and renders it. */

import type { Overview, OverviewNode, SessionRow } from "../schema.ts";
import {
  type Confirmation,
  confirmAction,
  fetchOverview,
  fetchSessions,
  showDialog,
} from "./actions.ts";
import { diagram, lagText } from "./diagram.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { History, plotCard } from "./plots.ts";
import { duration, formatCount, formatTime } from "./units.ts";

const PERIOD_MS = 2000;
const history = new History();
const search = byId("search") as HTMLInputElement;
let latest: Overview | undefined;
let timer: ReturnType<typeof setTimeout> | undefined;

/** Refreshes and schedules the next poll. A hidden page sends no requests. */
async function refresh(): Promise<void> {
  clearTimeout(timer);
  if (!document.hidden) {
    try {
      const [now, found] = await Promise.all([fetchOverview(), fetchSessions(search.value)]);
      latest = now;
      history.add(now);
      render(now);
      renderSessions(found.sessions, found.total);
      showError("");
    } catch (error) {
      const reason = error instanceof Error ? error.message : String(error);
      showError(`pgpool is not responding: ${reason}`);
    }
  }
  clearTimeout(timer);
  timer = setTimeout(() => void refresh(), PERIOD_MS);
}

function showError(text: string): void {
  const container = byId("error");
  container.hidden = text === "";
  if (container.textContent !== text) container.textContent = text;
}

function render(now: Overview): void {
  byId("summary").textContent = summaryOf(now);
  replaceContent(byId("tools"), ...toolbarButtons(now));
  const container = byId("cluster");
  const width = Math.max(280, container.clientWidth);
  replaceContent(container, diagram(now, history.nodeRates(), width, showNode));
  replaceContent(byId("plots"), ...history.plots().map(plotCard));
  replaceContent(
    byId("events"),
    ...[...now.events]
      .reverse()
      .map(({ at, text }) =>
        h("li", {}, h("time", { datetime: new Date(at).toISOString() }, formatTime(at)), text),
      ),
    now.events.length === 0 ? h("li", { class: "muted" }, "no events") : undefined,
  );
}

function summaryOf({ version, mode, now, started_at, ongoing, nodes, paused }: Overview): string {
  const down = nodes.filter(({ status }) => status === "down" || status === "quarantine").length;
  const parts = [
    paused.length > 0 ? `PAUSED: ${paused.includes("*") ? "all" : paused.join(", ")}` : "",
    ongoing === null ? "" : `${ongoing} in progress`,
    down === 0 ? `${nodes.length} servers, all up` : `${down} of ${nodes.length} servers down`,
    mode.replaceAll("_", " "),
    `up ${duration(now - started_at)}`,
    version,
  ];
  return parts.filter((part) => part !== "").join(" · ");
}

const toolbarButton = <N extends Confirmation["action"]>(
  label: string,
  confirmation: Confirmation<N>,
): HTMLElement =>
  h(
    "button",
    {
      type: "button",
      "data-key": confirmation.action,
      click: () => confirmAction(confirmation, () => void refresh()),
    },
    label,
  );

function toolbarButtons({ paused }: Overview): readonly HTMLElement[] {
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
  return [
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

// --- Node details ---

function showNode(node: OverviewNode): void {
  const { node_id, role, status, hostname, port } = node;
  const details: readonly (readonly [string, string])[] = [
    ["Address", `${hostname}:${port}`],
    ["State", `${status}, since ${formatTime(node.last_status_change)}`],
    ["Role", role],
    ["Replication lag", role === "standby" ? lagText(node) : "none"],
    ["Replication", [node.replication_state, node.replication_sync_state].join(" ").trim() || "–"],
    ["Read weight", `${Math.round(node.weight * 100)} %`],
    ["Connections", `${node.connections}, ${node.connections_in_use} in use`],
    ["Statements", `${formatCount(node.statements)}, ${formatCount(node.errors)} errors`],
  ];
  const entries = details.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
  const close = h("button", { type: "button", click: closeDialog }, "Close");
  const buttons = nodeActions(node).map((confirmation) =>
    h(
      "button",
      { type: "button", click: () => confirmAction(confirmation, () => void refresh()) },
      `${confirmation.verb}…`,
    ),
  );
  showDialog(
    `Node ${node_id}`,
    h("dl", {}, ...entries),
    h("div", { class: "bar" }, ...buttons, close),
  );
  close.focus();
}

const closeDialog = () => (byId("dialog") as HTMLDialogElement).close();

function nodeActions({ node_id, role, status }: OverviewNode): readonly Confirmation[] {
  const input = { node_id };
  const isLive = status === "up" || status === "waiting";
  const recover: Confirmation = {
    title: `Recover node ${node_id}?`,
    text: "Its data is replaced with a copy of the primary. This can take a long time.",
    verb: "Recover",
    action: "recovery_node",
    input,
  };
  if (!isLive) {
    const text = "Statements will be routed to this node again.";
    const title = `Attach node ${node_id}?`;
    return [{ title, text, verb: "Attach", action: "attach_node", input }, recover];
  }
  const isPrimary = role === "primary";
  const detach: Confirmation = {
    title: `Detach node ${node_id}?`,
    text: isPrimary
      ? "It is the primary: writes fail until a standby is promoted."
      : "It receives no statements until it is attached again.",
    verb: "Detach",
    action: "detach_node",
    input,
  };
  if (role !== "standby") return [detach];
  const promote: Confirmation = {
    title: `Promote node ${node_id}?`,
    text: "Detaches the current primary and runs a failover to promote this node.",
    verb: "Promote",
    action: "promote_node",
    input: { node_id, switchover: true },
  };
  return [detach, promote];
}

// --- Sessions ---

function renderSessions(rows: readonly SessionRow[], total: number): void {
  const omitted = total - rows.length;
  byId("sessions-count").textContent = omitted > 0 ? `${total}, ${rows.length} shown` : `${total}`;
  const titles = ["Client", "User", "Database", "Application", "State", "Last statement", ""];
  const head = h("tr", {}, ...titles.map((title) => h("th", { scope: "col" }, title)));
  replaceContent(
    byId("sessions"),
    h("table", {}, h("thead", {}, head), h("tbody", {}, ...rows.map(sessionRow))),
  );
}

function sessionRow(session: SessionRow): HTMLElement {
  const { client, user, database, application, address, state, heard_at, statements } = session;
  const confirmation: Confirmation = {
    title: `Terminate the session of ${user}?`,
    text: `Client ${client}, in ${database}. Any open transaction is rolled back.`,
    verb: "Terminate",
    action: "kill_client",
    input: { client },
  };
  const terminate = () => confirmAction(confirmation, () => void refresh());
  const now = latest?.now ?? heard_at;
  const nodesBySql = new Map<string, number[]>();
  for (const { node_id, text } of statements)
    nodesBySql.set(text, [...(nodesBySql.get(text) ?? []), node_id]);
  const statementLines = [...nodesBySql].map(([text, nodes]) =>
    h("div", {}, h("span", { class: "muted" }, `node ${nodes.join(", ")}: `), text),
  );
  const cells = [`${client} ${address}`, user, database, application];
  return h(
    "tr",
    {},
    ...cells.map((text) => h("td", {}, text)),
    h("td", {}, state, h("div", { class: "muted" }, duration(now - heard_at))),
    h("td", { class: "statement" }, ...statementLines),
    h(
      "td",
      {},
      h(
        "button",
        {
          type: "button",
          class: "danger",
          "data-key": `terminate-${client}`,
          "aria-label": `Terminate client ${client}`,
          click: terminate,
        },
        "Terminate…",
      ),
    ),
  );
}

// --- Page events ---

search.addEventListener("input", () => void refresh());
document.addEventListener("visibilitychange", () => void refresh());
addEventListener("resize", () => latest && render(latest));
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
void refresh();
