/** Who holds the server connections, and why. */

import type { Overview, SessionRow, Sessions } from "../schema.ts";
import { type Confirmation, confirmAction, detailList } from "./actions.ts";
import { byId, type Child, h, replaceContent } from "./dom.ts";
import { counted, duration } from "./units.ts";
import { badge, type Column, emptyState, note, type Tone, table } from "./widgets.ts";

export const search = byId("search") as HTMLInputElement;

const stateTones: { readonly [state: string]: Tone } = {
  "Execute command": "good",
  "Idle in transaction": "accent",
  "Wait for server connection": "bad",
};

export function renderSessions(
  { sessions, total }: Sessions,
  { now, pins }: Overview,
  refresh: () => void,
): void {
  byId("sessions-summary").textContent = [
    `${total > sessions.length ? `${sessions.length} of ` : ""}${counted(total, "client")}`,
    ...pins.map(({ reason, clients }) => `${clients} pinned: ${reason}`),
  ].join(" · ");
  replaceContent(
    byId("sessions"),
    total === 0 ? placeholder() : table(columnsOf(now, refresh), sessions.toSorted(byStableOrder)),
  );
}

/** The API sorts by activity, which would move the rows at each refresh. */
const byStableOrder = (a: SessionRow, b: SessionRow): number =>
  Number(b.pin_reason !== null) - Number(a.pin_reason !== null) ||
  a.since - b.since ||
  a.client - b.client;

const placeholder = (): HTMLElement =>
  search.value === ""
    ? emptyState("No clients", "Clients appear here with the server connections that they hold.")
    : emptyState(
        "No matching sessions",
        "Search by user, database, application, address, process ID, state, pin reason or statement.",
      );

const columnsOf = (now: number, refresh: () => void): readonly Column<SessionRow>[] => [
  {
    title: "Client",
    kind: "wide",
    cell: ({ application, client, address }) => [
      h("strong", {}, application),
      note(`${client} · ${address}`),
    ],
  },
  { title: "Pool", kind: "wide", cell: ({ user, database }) => `${user}@${database}` },
  {
    title: "State",
    kind: "wide",
    cell: ({ state, heard_at }) => [
      badge(stateTones[state] ?? "idle", state),
      note(duration(now - heard_at)),
    ],
  },
  { title: "Holds connection", kind: "wide", cell: (session) => heldConnections(session, now) },
  { title: "Last statement", kind: "sql", cell: lastStatements },
  { title: "", kind: "action", cell: (session) => terminateButton(session, refresh) },
];

function heldConnections(session: SessionRow, now: number): readonly Child[] {
  const { connections, server, held_since, share_reason } = session;
  if (share_reason !== null) return [`shared: ${share_reason}`];
  if (connections.length === 0) return [note("none")];
  const where = server ?? nodeList(connections);
  return [
    holdReason(session),
    note(
      held_since === null ? where : `${where} for ${duration(now - held_since)}`,
      ` · PID ${pidList(session)}`,
    ),
  ];
}

function holdReason({ pin_reason, state }: SessionRow): Child {
  if (pin_reason !== null) return badge("warn", `pinned: ${pin_reason}`);
  if (state === "Idle") return "session pooling";
  if (state === "Connecting") return "login";
  return state === "Idle in transaction" ? "open transaction" : "pending statement";
}

const nodeList = (entries: readonly { readonly node_id: number }[]): string =>
  `node ${entries.map(({ node_id }) => node_id).join(", ")}`;

const pidList = ({ connections }: SessionRow): string =>
  connections.map(({ pid }) => pid).join(", ");

const lastStatements = ({ statements, server }: SessionRow): readonly Child[] =>
  [...Map.groupBy(statements, ({ text }) => text)].map(([text, entries]) =>
    h(
      "div",
      { title: text },
      server === null ? h("span", { class: "muted" }, `${nodeList(entries)}: `) : undefined,
      text,
    ),
  );

export function terminateButton(session: SessionRow, refresh: () => void): HTMLElement {
  const { client, user, database, application, address, state } = session;
  const details = detailList([
    ["Application", application || "–"],
    ["Client", `${client} · ${address}`],
    ["Pool", `${user}@${database}`],
    ["State", state],
    ["Server PID", pidList(session) || "–"],
    ["Last statement", h("code", {}, ...lastStatements(session))],
  ]);
  const confirmation: Confirmation = {
    title: `Terminate the session of ${application || user}?`,
    text: "An open transaction is rolled back, unless it is already committing.",
    fields: [details],
    verb: "Terminate",
    action: "kill_client",
    input: { client },
  };
  const attributes = {
    type: "button",
    class: "danger",
    "data-key": `terminate-${client}`,
    "aria-label": `Terminate client ${client}`,
    click: () => confirmAction(confirmation, refresh),
  };
  return h("button", attributes, "Terminate…");
}
