/** The cluster diagram: pgpools at the top, then the primary or main node, then the other nodes. */

import type { NodeSummary, Overview } from "../schema.ts";
import { svg } from "./dom.ts";
import { verdictTones } from "./header.ts";
import { bytes, formatCount } from "./units.ts";

const BOX = { width: 176, height: 76 } as const;
const GAP = { x: 16, y: 26 } as const;
/** Left margin for the connector to lower rows. */
const MARGIN = 12;
/** Fits two boxes. A narrower screen scales the diagram down. */
const WIDTH_MIN = 2 * (BOX.width + MARGIN) + GAP.x;

type Member = NonNullable<Overview["watchdog"]>["members"][number];
type Point = { readonly x: number; readonly y: number };

/** `rates` are statements per second by node id. */
export function diagram(
  overview: Overview,
  rates: ReadonlyMap<number, number>,
  availableWidth: number,
  onNode: (node: NodeSummary) => void,
): SVGElement {
  const width = Math.max(WIDTH_MIN, availableWidth);
  const perRow = Math.floor((width - 2 * MARGIN + GAP.x) / (BOX.width + GAP.x));
  const rowHeight = BOX.height + GAP.y;
  const primaries = overview.nodes.filter(({ role }) => role === "primary" || role === "main");
  const others = overview.nodes.filter((node) => !primaries.includes(node));
  const pgpools = overview.watchdog?.members ?? [
    { name: "pgpool", hostname: location.hostname, port: overview.port, state: "" },
  ];
  const rows = [...chunks(pgpools, perRow), ...chunks(primaries, perRow)].length;
  const pgpoolRows = Math.ceil(pgpools.length / perRow);
  const standbyRows = chunks(others, perRow);
  const height = (rows + standbyRows.length) * rowHeight;
  const maxRate = Math.max(1, ...rates.values());
  const edges: SVGElement[] = [];
  const boxes: SVGElement[] = [];

  chunks(pgpools, perRow).forEach((row, at) => {
    const positions = rowPositions(row.length, width, at * rowHeight);
    row.forEach((member, index) => {
      boxes.push(pgpoolBox(member, overview, positions[index] as Point));
    });
  });
  const middle = width / 2;
  const primaryY = pgpoolRows * rowHeight;
  if (primaries.length > 0) edges.push(edge(`M${middle} ${primaryY - GAP.y}V${primaryY}`));
  rowPositions(primaries.length, width, primaryY).forEach((position, at) => {
    boxes.push(nodeBox(primaries[at] as NodeSummary, overview, position, rates, maxRate, onNode));
  });
  standbyRows.forEach((row, at) => {
    const y = (rows + at) * rowHeight;
    const bus = y - GAP.y / 2;
    const positions = rowPositions(row.length, width, y);
    const centers = positions.map(({ x }) => x + BOX.width / 2);
    const from = at === 0 ? Math.min(middle, ...centers) : MARGIN / 2;
    const start = at === 0 && standbyRows.length > 1 ? MARGIN / 2 : from;
    const end = at === 0 ? Math.max(middle, ...centers) : Math.max(...centers);
    const down =
      at === 0
        ? `M${middle} ${bus - GAP.y / 2}V${bus}`
        : `M${MARGIN / 2} ${bus - rowHeight}V${bus}`;
    if (at > 0 || primaries.length > 0) edges.push(edge(down));
    edges.push(edge(`M${start} ${bus}H${end}`));
    row.forEach((node, index) => {
      edges.push(edge(`M${centers[index]} ${bus}V${y}`, !node.available));
      boxes.push(nodeBox(node, overview, positions[index] as Point, rates, maxRate, onNode));
    });
  });
  return svg(
    "svg",
    {
      viewBox: `0 0 ${width} ${height - GAP.y + 2}`,
      role: "group",
      "aria-label": "Cluster diagram",
    },
    ...edges,
    ...boxes,
  );
}

function chunks<T>(all: readonly T[], size: number): readonly (readonly T[])[] {
  const found: T[][] = [];
  for (let at = 0; at < all.length; at += size) found.push(all.slice(at, at + size));
  return found;
}

/** Positions in a centered row. */
function rowPositions(count: number, width: number, y: number): readonly Point[] {
  const rowWidth = count * BOX.width + (count - 1) * GAP.x;
  const left = Math.max(MARGIN, (width - rowWidth) / 2);
  return Array.from({ length: count }, (_, at) => ({ x: left + at * (BOX.width + GAP.x), y }));
}

const edge = (d: string, isBroken = false): SVGElement =>
  svg("path", { d, class: isBroken ? "edge broken" : "edge" });

const statusClasses: { readonly [status: string]: string } = {
  up: "good",
  waiting: "good",
  down: "bad",
  unreachable: "bad",
  quarantine: "warn",
  recovering: "warn",
  unused: "",
};

const faultLabels: { readonly [kind: string]: string } = {
  check_failed: "check failed",
  not_streaming: "not streaming",
  foreign: "foreign server",
  split_brain: "second primary",
};

const statusText = ({ status, available }: NodeSummary): string =>
  !available && (status === "up" || status === "waiting") ? "unreachable" : status;

/** The API reports every node but the primary as a standby, even a primary that has stopped. */
export const roleText = ({ role, available }: NodeSummary): string =>
  role === "standby" && !available ? "unknown" : role;

function nodeBox(
  node: NodeSummary,
  { findings, recovery }: Overview,
  position: Point,
  rates: ReadonlyMap<number, number>,
  maxRate: number,
  onNode: (node: NodeSummary) => void,
): SVGElement {
  const { node_id, hostname, port } = node;
  const role = roleText(node);
  const status = recovery?.node_id === node_id ? "recovering" : statusText(node);
  const rate = rates.get(node_id) ?? 0;
  const open = (event: Event) => {
    if (event instanceof KeyboardEvent && event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    onNode(node);
  };
  const finding = findings.find(
    (each) => each.node_id === node_id && (node.available || each.kind === "split_brain"),
  );
  const detail = faultLabels[finding?.kind ?? ""] ?? (role === "standby" ? lagText(node) : "");
  const state = detail === "" ? status : `${status} · ${detail}`;
  const tone = finding ? verdictTones[finding.verdict] : (statusClasses[status] ?? "");
  const label = `node ${node_id}, ${role}, ${hostname}:${port}, ${state}`;
  const attributes = {
    role: "button",
    tabindex: 0,
    "data-key": `node-${node_id}`,
    "aria-label": label,
    click: open,
    keydown: open,
  };
  const bar = ((BOX.width - 72) * rate) / maxRate;
  return box(position, tone, attributes, [
    text(`node ${node_id} · ${role}`, 20, "title"),
    text(truncate(`${hostname}:${port}`), 37, "small"),
    text(state, 54, "small state"),
    svg("rect", { class: "load", x: 14, y: BOX.height - 14, width: bar, height: 4, rx: 2 }),
    rate === 0 ? undefined : text(`${formatCount(rate)}/s`, 68, "small", BOX.width - 8),
  ]);
}

function pgpoolBox(
  { name, hostname, port, state }: Member,
  { watchdog, paused }: Overview,
  position: Point,
): SVGElement {
  const isLeader = state === "LEADER";
  const isHealthy = state === "" || isLeader || state === "STANDBY";
  const address = watchdog?.virtual_address ?? "";
  const role = isLeader && address !== "" ? `leader · ${address}` : state.toLowerCase();
  const label = paused.length > 0 ? "paused" : role;
  const statusClass = paused.length > 0 ? "warn" : isHealthy ? "good" : "bad";
  return box(position, statusClass, {}, [
    // A member's name is its address, its operating system and its host name.
    text(truncate(name.split(" ").at(-1) ?? name), 20, "title"),
    text(truncate(`${hostname}:${port}`), 37, "small"),
    text(label === "" ? "serving" : label, 54, "small state"),
  ]);
}

const box = (
  { x, y }: Point,
  statusClass: string,
  attributes: Parameters<typeof svg>[1],
  children: readonly (SVGElement | undefined)[],
): SVGElement =>
  svg(
    "g",
    { ...attributes, class: `box ${statusClass}`, transform: `translate(${x} ${y + 1})` },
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
const truncate = (name: string): string =>
  name.length <= 24 ? name : `${name.slice(0, 11)}…${name.slice(-12)}`;

export function lagText({ delay, delay_unit, replay_pause }: NodeSummary): string {
  if (replay_pause !== null) return "replay paused";
  if (delay === null) return "lag unknown";
  return delay_unit === "bytes" ? `lag ${bytes(delay)}` : `lag ${Number(delay.toPrecision(2))} s`;
}
