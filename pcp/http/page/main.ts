/** The dashboard. Polls the overview every two seconds and renders it. */

import type { Overview, OverviewNode, SessionRow } from "../schema.ts";
import { ask, overview, type Question, sessions, show } from "./ask.ts";
import { byId, h, refill } from "./dom.ts";
import { delayText, picture } from "./picture.ts";
import { History, plotCard } from "./plots.ts";
import { clock, duration, short } from "./units.ts";

const PERIOD_MS = 2000;
const history = new History();
const search = byId("search") as HTMLInputElement;
let latest: Overview | undefined;
let timer: ReturnType<typeof setTimeout> | undefined;

/** Refreshes and schedules the next poll. A hidden page sends no requests. */
async function renew(): Promise<void> {
  clearTimeout(timer);
  if (!document.hidden) {
    try {
      const [now, found] = await Promise.all([overview(), sessions(search.value)]);
      latest = now;
      history.add(now);
      draw(now);
      drawSessions(found.sessions, found.total);
      trouble("");
    } catch (error) {
      const reason = error instanceof Error ? error.message : String(error);
      trouble(`pgpool does not answer: ${reason}`);
    }
  }
  clearTimeout(timer);
  timer = setTimeout(() => void renew(), PERIOD_MS);
}

function trouble(text: string): void {
  const place = byId("trouble");
  place.hidden = text === "";
  if (place.textContent !== text) place.textContent = text;
}

function draw(now: Overview): void {
  byId("summary").textContent = summaryOf(now);
  refill(byId("tools"), ...toolsOf(now));
  const place = byId("cluster");
  const width = Math.max(280, place.clientWidth);
  refill(place, picture(now, history.nodeRates(), width, showNode));
  refill(byId("plots"), ...history.plots().map(plotCard));
  refill(
    byId("events"),
    ...[...now.events]
      .reverse()
      .map(({ at, text }) =>
        h("li", {}, h("time", { datetime: new Date(at).toISOString() }, clock(at)), text),
      ),
    now.events.length === 0 ? h("li", { class: "quiet" }, "nothing yet") : undefined,
  );
}

function summaryOf({ version, mode, now, started_at, ongoing, nodes, paused }: Overview): string {
  const down = nodes.filter(({ status }) => status === "down" || status === "quarantine").length;
  const parts = [
    paused.length > 0 ? `PAUSED: ${paused.includes("*") ? "all" : paused.join(", ")}` : "",
    ongoing === null ? "" : `${ongoing} under way`,
    down === 0 ? `${nodes.length} servers, all in use` : `${down} of ${nodes.length} servers down`,
    mode.replaceAll("_", " "),
    `up ${duration(now - started_at)}`,
    version,
  ];
  return parts.filter((part) => part !== "").join(" · ");
}

const tool = <N extends Question["action"]>(label: string, question: Question<N>): HTMLElement =>
  h(
    "button",
    { type: "button", "data-key": question.action, click: () => ask(question, () => void renew()) },
    label,
  );

function toolsOf({ paused }: Overview): readonly HTMLElement[] {
  const pause =
    paused.length > 0
      ? tool("Resume…", {
          title: "Let clients go on?",
          text: "Whatever waits is carried out now.",
          verb: "Resume",
          action: "resume",
          input: {},
        })
      : tool("Pause…", {
          title: "Pause all databases?",
          text: "Clients wait, once their transactions have ended, until you resume. Nothing is lost.",
          verb: "Pause",
          action: "pause",
          input: {},
        });
  return [
    pause,
    tool("Reload…", {
      title: "Read the configuration again?",
      text: "A file with a mistake changes nothing.",
      verb: "Reload",
      action: "reload_config",
      input: {},
    }),
  ];
}

// --- Node details ---

function showNode(node: OverviewNode): void {
  const { node_id, role, status, hostname, port } = node;
  const facts: readonly (readonly [string, string])[] = [
    ["Address", `${hostname}:${port}`],
    ["State", `${status}, since ${clock(node.last_status_change)}`],
    ["Role", role],
    ["Delay", role === "standby" ? delayText(node) : "none"],
    ["Replication", [node.replication_state, node.replication_sync_state].join(" ").trim() || "–"],
    ["Share of reads", `${Math.round(node.weight * 100)} %`],
    ["Connections", `${node.connections}, ${node.connections_in_use} in use`],
    ["Statements", `${short(node.statements)}, ${short(node.errors)} errors`],
  ];
  const entries = facts.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
  const close = h("button", { type: "button", click: closeDialog }, "Close");
  const deeds = deedsFor(node).map((question) =>
    h(
      "button",
      { type: "button", click: () => ask(question, () => void renew()) },
      `${question.verb}…`,
    ),
  );
  show(`Node ${node_id}`, h("dl", {}, ...entries), h("div", { class: "bar" }, ...deeds, close));
  close.focus();
}

const closeDialog = () => (byId("dialog") as HTMLDialogElement).close();

function deedsFor({ node_id, role, status }: OverviewNode): readonly Question[] {
  const input = { node_id };
  const isLive = status === "up" || status === "waiting";
  const recover: Question = {
    title: `Recover node ${node_id}?`,
    text: "Its data are replaced by a copy of the primary's. That may take long.",
    verb: "Recover",
    action: "recovery_node",
    input,
  };
  if (!isLive) {
    const text = "It gets statements again as soon as it answers.";
    const title = `Attach node ${node_id}?`;
    return [{ title, text, verb: "Attach", action: "attach_node", input }, recover];
  }
  const isPrimary = role === "primary";
  const detach: Question = {
    title: `Detach node ${node_id}?`,
    text: isPrimary
      ? "It is the primary: writes fail until a standby is promoted."
      : "It gets no statements until it is attached again.",
    verb: "Detach",
    action: "detach_node",
    input,
  };
  if (role !== "standby") return [detach];
  const promote: Question = {
    title: `Promote node ${node_id}?`,
    text: "The present primary is detached, and this server takes its place.",
    verb: "Promote",
    action: "promote_node",
    input: { node_id, switchover: true },
  };
  return [detach, promote];
}

// --- Sessions ---

function drawSessions(rows: readonly SessionRow[], total: number): void {
  const left = total - rows.length;
  byId("sessions-count").textContent = left > 0 ? `${total}, ${rows.length} shown` : `${total}`;
  const titles = ["Client", "User", "Database", "Application", "State", "Last statement", ""];
  const head = h("tr", {}, ...titles.map((title) => h("th", { scope: "col" }, title)));
  refill(
    byId("sessions"),
    h("table", {}, h("thead", {}, head), h("tbody", {}, ...rows.map(sessionRow))),
  );
}

function sessionRow(session: SessionRow): HTMLElement {
  const { client, user, database, application, address, state, heard_at, statements } = session;
  const question: Question = {
    title: `End the session of ${user}?`,
    text: `Client ${client}, in ${database}. What it is running is rolled back.`,
    verb: "End",
    action: "kill_client",
    input: { client },
  };
  const end = () => ask(question, () => void renew());
  const now = latest?.now ?? heard_at;
  const places = new Map<string, number[]>();
  for (const { node_id, text } of statements)
    places.set(text, [...(places.get(text) ?? []), node_id]);
  const said = [...places].map(([text, nodes]) =>
    h("div", {}, h("span", { class: "quiet" }, `node ${nodes.join(", ")}: `), text),
  );
  const cells = [`${client} ${address}`, user, database, application];
  return h(
    "tr",
    {},
    ...cells.map((text) => h("td", {}, text)),
    h("td", {}, `${state} ${duration(now - heard_at)}`),
    h("td", { class: "statement" }, ...said),
    h(
      "td",
      {},
      h(
        "button",
        {
          type: "button",
          class: "danger",
          "data-key": `end-${client}`,
          "aria-label": `End client ${client}`,
          click: end,
        },
        "End…",
      ),
    ),
  );
}

// --- Page events ---

search.addEventListener("input", () => void renew());
document.addEventListener("visibilitychange", () => void renew());
addEventListener("resize", () => latest && draw(latest));
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
void renew();
