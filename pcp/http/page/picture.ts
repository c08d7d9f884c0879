/** The cluster diagram: pgpools at the top, then the primary or main node, then the other nodes. */

import type { Overview, OverviewNode } from "../schema.ts";
import { svg } from "./dom.ts";
import { bytes, short } from "./units.ts";

const BOX = { width: 200, height: 78 } as const;
const GAP = { x: 16, y: 34 } as const;
/** Left margin for the connector to lower rows. */
const MARGIN = 12;

type Place = { readonly x: number; readonly y: number };

/** `rates` are statements per second by node id. */
export function picture(
  overview: Overview,
  rates: ReadonlyMap<number, number>,
  width: number,
  onNode: (node: OverviewNode) => void,
): SVGElement {
  const perRow = Math.max(1, Math.floor((width - 2 * MARGIN + GAP.x) / (BOX.width + GAP.x)));
  const rowHeight = BOX.height + GAP.y;
  const heads = overview.nodes.filter(({ role }) => role === "primary" || role === "main");
  const others = overview.nodes.filter((node) => !heads.includes(node));
  const pgpools = overview.watchdog?.members ?? [
    { name: "pgpool", hostname: location.host, state: "" },
  ];
  const rows = [...chunks(pgpools, perRow), ...chunks(heads, perRow)].length;
  const pgpoolRows = Math.ceil(pgpools.length / perRow);
  const followerRows = chunks(others, perRow);
  const height = (rows + followerRows.length) * rowHeight;
  const most = Math.max(1, ...rates.values());
  const wires: SVGElement[] = [];
  const boxes: SVGElement[] = [];

  chunks(pgpools, perRow).forEach((row, at) => {
    const places = placesOf(row.length, width, at * rowHeight);
    row.forEach((member, index) => {
      boxes.push(pgpoolBox(member, overview, places[index] as Place));
    });
  });
  const middle = width / 2;
  const headY = pgpoolRows * rowHeight;
  if (heads.length > 0) wires.push(wire(`M${middle} ${headY - GAP.y}V${headY}`));
  placesOf(heads.length, width, headY).forEach((place, at) => {
    boxes.push(nodeBox(heads[at] as OverviewNode, place, rates, most, onNode));
  });
  followerRows.forEach((row, at) => {
    const y = (rows + at) * rowHeight;
    const bus = y - GAP.y / 2;
    const places = placesOf(row.length, width, y);
    const centers = places.map(({ x }) => x + BOX.width / 2);
    const from = at === 0 ? Math.min(middle, ...centers) : MARGIN / 2;
    const start = at === 0 && followerRows.length > 1 ? MARGIN / 2 : from;
    const end = at === 0 ? Math.max(middle, ...centers) : Math.max(...centers);
    const down =
      at === 0
        ? `M${middle} ${bus - GAP.y / 2}V${bus}`
        : `M${MARGIN / 2} ${bus - rowHeight}V${bus}`;
    if (at > 0 || heads.length > 0) wires.push(wire(down));
    wires.push(wire(`M${start} ${bus}H${end}`));
    row.forEach((node, index) => {
      const isWell = node.status === "up" || node.status === "waiting";
      wires.push(wire(`M${centers[index]} ${bus}V${y}`, !isWell));
      boxes.push(nodeBox(node, places[index] as Place, rates, most, onNode));
    });
  });
  return svg(
    "svg",
    { viewBox: `0 0 ${width} ${height - GAP.y + 2}`, role: "group", "aria-label": "Picture" },
    ...wires,
    ...boxes,
  );
}

function chunks<T>(all: readonly T[], size: number): readonly (readonly T[])[] {
  const found: T[][] = [];
  for (let at = 0; at < all.length; at += size) found.push(all.slice(at, at + size));
  return found;
}

/** Positions in a centered row. */
function placesOf(count: number, width: number, y: number): readonly Place[] {
  const whole = count * BOX.width + (count - 1) * GAP.x;
  const left = Math.max(MARGIN, (width - whole) / 2);
  return Array.from({ length: count }, (_, at) => ({ x: left + at * (BOX.width + GAP.x), y }));
}

const wire = (d: string, isBroken = false): SVGElement =>
  svg("path", { d, class: isBroken ? "wire broken" : "wire" });

const moods: { readonly [status: string]: string } = {
  up: "good",
  waiting: "good",
  down: "bad",
  quarantine: "warn",
  unused: "",
};

function nodeBox(
  node: OverviewNode,
  place: Place,
  rates: ReadonlyMap<number, number>,
  most: number,
  onNode: (node: OverviewNode) => void,
): SVGElement {
  const { node_id, role, status, hostname, port } = node;
  const rate = rates.get(node_id) ?? 0;
  const open = (event: Event) => {
    if (event instanceof KeyboardEvent && event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    onNode(node);
  };
  const isLive = status === "up" || status === "waiting";
  const lag = role === "standby" && isLive ? ` · ${delayText(node)}` : "";
  const label = `node ${node_id}, ${role}, ${hostname}:${port}, ${status}${lag}`;
  const attributes = {
    role: "button",
    tabindex: 0,
    "data-key": `node-${node_id}`,
    "aria-label": label,
    click: open,
    keydown: open,
  };
  const bar = ((BOX.width - 24) * rate) / most;
  return box(place, moods[status] ?? "", attributes, [
    text(`node ${node_id} · ${role}`, 20, "title"),
    text(fitted(`${hostname}:${port}`), 37, "small"),
    text(`${status}${lag}`, 54, "small state"),
    svg("rect", { class: "load", x: 14, y: BOX.height - 14, width: bar, height: 4, rx: 2 }),
    rate === 0 ? undefined : text(`${short(rate)}/s`, 20, "small", BOX.width - 8),
  ]);
}

function pgpoolBox(
  {
    name,
    hostname,
    state,
  }: { readonly name: string; readonly hostname: string; readonly state: string },
  { watchdog, paused }: Overview,
  place: Place,
): SVGElement {
  const isLeader = state === "LEADER";
  const isWell = state === "" || isLeader || state === "STANDBY";
  const address = watchdog?.virtual_address ?? "";
  const what = isLeader && address !== "" ? `leader · ${address}` : state.toLowerCase();
  const said = paused.length > 0 ? "paused" : what;
  const mood = paused.length > 0 ? "warn" : isWell ? "good" : "bad";
  return box(place, mood, {}, [
    text(fitted(name), 20, "title"),
    text(fitted(hostname), 37, "small"),
    text(said === "" ? "serving" : said, 54, "small state"),
  ]);
}

const box = (
  { x, y }: Place,
  mood: string,
  attributes: Parameters<typeof svg>[1],
  children: readonly (SVGElement | undefined)[],
): SVGElement =>
  svg(
    "g",
    { ...attributes, class: `box ${mood}`, transform: `translate(${x} ${y + 1})` },
    svg("rect", { width: BOX.width, height: BOX.height, rx: 8 }),
    svg("rect", { class: "stripe", x: 4, y: 8, width: 4, height: BOX.height - 16, rx: 2 }),
    ...children,
  );

const text = (content: string, y: number, kind: string, right?: number): SVGElement =>
  svg(
    "text",
    { x: right ?? 14, y, class: kind, "text-anchor": right === undefined ? "start" : "end" },
    content,
  );

/** Truncates a name in the middle to fit a box. */
const fitted = (name: string): string =>
  name.length <= 24 ? name : `${name.slice(0, 11)}…${name.slice(-12)}`;

export function delayText({ delay, delay_unit }: OverviewNode): string {
  if (delay === null) return "delay unknown";
  return delay_unit === "bytes"
    ? `${bytes(delay)} behind`
    : `${Number(delay.toPrecision(2))} s behind`;
}
