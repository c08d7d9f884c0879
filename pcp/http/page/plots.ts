/** The graphs of the last minutes: statements per second, latency, and waiting clients. */

import type { Overview } from "../schema.ts";
import { h, svg } from "./dom.ts";
import { formatCount, milliseconds } from "./units.ts";

/** The number of snapshots: one every two seconds for five minutes. */
const HISTORY_LENGTH = 150;
/** The number of snapshots over which latency is computed. */
const WINDOW = 5;

type Series = {
  readonly name: string;
  readonly values: readonly (number | undefined)[];
};
type Plot = {
  readonly title: string;
  readonly series: readonly Series[];
  readonly format: (value: number) => string;
};

export class History {
  readonly #snapshots: Overview[] = [];

  add(overview: Overview): void {
    // A restart resets all counters.
    if (this.#snapshots.at(-1)?.started_at !== overview.started_at) this.#snapshots.length = 0;
    this.#snapshots.push(overview);
    if (this.#snapshots.length > HISTORY_LENGTH + WINDOW) this.#snapshots.shift();
  }

  /** Statements per second by node, since the last snapshot. */
  nodeRates(): ReadonlyMap<number, number> {
    const [before, now] = this.#snapshots.slice(-2);
    if (before === undefined || now === undefined) return new Map();
    const seconds = (now.now - before.now) / 1000;
    return new Map(
      now.nodes.map((node) => {
        const old = before.nodes.find(({ node_id }) => node_id === node.node_id);
        return [node.node_id, (node.statements - (old?.statements ?? 0)) / seconds];
      }),
    );
  }

  plots(): readonly Plot[] {
    const rate = (select: (overview: Overview) => number) =>
      this.#mapSnapshots(
        (now, before) => (select(now) - select(before)) / ((now.now - before.now) / 1000),
        1,
      );
    const quantile = (part: number) =>
      this.#mapSnapshots((now, before) => quantileMs(now.requests, before.requests, part), WINDOW);
    const value = (select: (overview: Overview) => number) => this.#mapSnapshots(select, 1);
    const overhead = this.#mapSnapshots((now, before) => meanMs(now.own, before.own), WINDOW);
    return [
      {
        title: "Throughput per second",
        series: [
          { name: "statements", values: rate(({ queries }) => queries) },
          { name: "transactions", values: rate(({ transactions }) => transactions) },
        ],
        format: formatCount,
      },
      {
        title: "Request latency",
        series: [
          { name: "median", values: quantile(0.5) },
          { name: "p95", values: quantile(0.95) },
          { name: "in pgpool", values: overhead },
        ],
        format: milliseconds,
      },
      {
        title: "Clients",
        series: [
          {
            name: "connected",
            values: value(
              ({ clients }) =>
                clients.connecting +
                clients.active +
                clients.idle +
                clients.idle_in_transaction +
                clients.waiting,
            ),
          },
          { name: "active", values: value(({ clients }) => clients.active) },
          { name: "waiting", values: value(({ clients }) => clients.waiting) },
        ],
        format: formatCount,
      },
    ];
  }

  #mapSnapshots(
    select: (now: Overview, before: Overview) => number | undefined,
    distance: number,
  ): readonly (number | undefined)[] {
    return this.#snapshots.slice(1).map((now, at) => {
      const before = this.#snapshots[Math.max(0, at + 1 - distance)];
      return before === undefined ? undefined : select(now, before);
    });
  }
}

type Histogram = Overview["requests"];

function meanMs(now: Histogram, before: Histogram): number | undefined {
  const count = sum(now.counts) - sum(before.counts);
  return count <= 0 ? undefined : ((now.sum - before.sum) / count) * 1000;
}

/** Estimates a quantile as Prometheus does, by linear interpolation within a bucket. */
function quantileMs(now: Histogram, before: Histogram, part: number): number | undefined {
  const counts = now.counts.map((count, at) => count - (before.counts[at] ?? 0));
  const rank = sum(counts) * part;
  if (rank <= 0) return undefined;
  let seen = 0;
  for (const [at, count] of counts.entries()) {
    const low = now.bounds[at - 1] ?? 0;
    const high = now.bounds[at] ?? low;
    if (seen + count >= rank) return (low + ((high - low) * (rank - seen)) / count) * 1000;
    seen += count;
  }
  return undefined;
}

const sum = (values: readonly number[]): number =>
  values.reduce((total, value) => total + value, 0);

const SIZE = { width: 300, height: 90 } as const;

export function plotCard({ title, series, format }: Plot): HTMLElement {
  const known = series.flatMap(({ values }) => values.filter((value) => value !== undefined));
  const top = axisMax(Math.max(0, ...known));
  const [first] = series;
  const legend = series.map(({ name, values }, at) => {
    const last = values.at(-1);
    const shown = last === undefined ? "–" : format(last);
    return h("span", {}, h("span", { class: `mark-${at}` }, "● "), `${name} ${shown}`);
  });
  const latest = first?.values.at(-1);
  return h(
    "div",
    { class: "plot" },
    h("h2", {}, title),
    h("div", { class: "value" }, latest === undefined ? "–" : format(latest)),
    h("div", { class: "axis" }, format(top)),
    svg(
      "svg",
      {
        viewBox: `0 0 ${SIZE.width} ${SIZE.height}`,
        preserveAspectRatio: "none",
        height: SIZE.height,
        "aria-hidden": "true",
      },
      ...[0, 0.5, 1].map((part) => {
        const y = 1 + part * (SIZE.height - 2);
        return svg("line", { class: "grid", x1: 0, x2: SIZE.width, y1: y, y2: y });
      }),
      ...series.map(({ values }, at) =>
        svg("path", { class: `series-${at}`, d: lineOf(values, top) }),
      ),
    ),
    h("div", { class: "axis" }, h("span", {}, "0"), h("span", {}, "last 5 min")),
    h("p", { class: "legend" }, ...legend),
  );
}

/** The newest value is at the right edge. */
function lineOf(values: readonly (number | undefined)[], top: number): string {
  const step = SIZE.width / (HISTORY_LENGTH - 1);
  let isOpen = false;
  const parts = values.slice(-HISTORY_LENGTH).map((value, at, all) => {
    if (value === undefined) {
      isOpen = false;
      return "";
    }
    const x = SIZE.width - (all.length - 1 - at) * step;
    const y = SIZE.height - 2 - (value / top) * (SIZE.height - 4);
    const part = `${isOpen ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`;
    isOpen = true;
    return part;
  });
  return parts.join("");
}

/** Rounds up to 1, 2 or 5 times a power of ten, so that the scale changes rarely. */
function axisMax(max: number): number {
  if (max <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(max));
  return ([1, 2, 5, 10].find((step) => step * power >= max) ?? 10) * power;
}
