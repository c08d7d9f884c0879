/** The graphs of the last minutes: statements per second, latency, and waiting clients. */

import type { Overview } from "../schema.ts";
import { h, svg } from "./dom.ts";
import { milliseconds, short } from "./units.ts";

/** The number of snapshots: one every two seconds for five minutes. */
const KEPT = 150;
/** The number of snapshots over which latency is computed. */
const WINDOW = 5;

type Series = {
  readonly name: string;
  readonly values: readonly (number | undefined)[];
};
type Plot = {
  readonly title: string;
  readonly series: readonly Series[];
  readonly print: (value: number) => string;
};

export class History {
  readonly #kept: Overview[] = [];

  add(overview: Overview): void {
    // A restart resets all counters.
    if (this.#kept.at(-1)?.started_at !== overview.started_at) this.#kept.length = 0;
    this.#kept.push(overview);
    if (this.#kept.length > KEPT + WINDOW) this.#kept.shift();
  }

  /** Statements per second by node, since the last snapshot. */
  nodeRates(): ReadonlyMap<number, number> {
    const [before, now] = this.#kept.slice(-2);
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
    const rate = (of: (overview: Overview) => number) =>
      this.#each((now, before) => (of(now) - of(before)) / ((now.now - before.now) / 1000), 1);
    const quantile = (part: number) =>
      this.#each((now, before) => quantileMs(now.requests, before.requests, part), WINDOW);
    const value = (of: (overview: Overview) => number) => this.#each(of, 1);
    const own = this.#each((now, before) => meanMs(now.own, before.own), WINDOW);
    return [
      {
        title: "Per second",
        series: [
          { name: "statements", values: rate(({ queries }) => queries) },
          { name: "transactions", values: rate(({ transactions }) => transactions) },
        ],
        print: short,
      },
      {
        title: "Time of a request",
        series: [
          { name: "median", values: quantile(0.5) },
          { name: "95 of 100", values: quantile(0.95) },
          { name: "in pgpool", values: own },
        ],
        print: milliseconds,
      },
      {
        title: "Clients",
        series: [
          {
            name: "connected",
            values: value(
              ({ clients }) =>
                clients.connecting + clients.active + clients.idle + clients.idle_in_transaction,
            ),
          },
          { name: "active", values: value(({ clients }) => clients.active) },
          { name: "waiting", values: value(({ clients }) => clients.waiting) },
        ],
        print: short,
      },
    ];
  }

  #each(
    of: (now: Overview, before: Overview) => number | undefined,
    distance: number,
  ): readonly (number | undefined)[] {
    return this.#kept.slice(1).map((now, at) => {
      const before = this.#kept[Math.max(0, at + 1 - distance)];
      return before === undefined ? undefined : of(now, before);
    });
  }
}

type Times = Overview["requests"];

function meanMs(now: Times, before: Times): number | undefined {
  const count = sum(now.counts) - sum(before.counts);
  return count <= 0 ? undefined : ((now.sum - before.sum) / count) * 1000;
}

/** Estimates a quantile as Prometheus does, by linear interpolation within a bucket. */
function quantileMs(now: Times, before: Times, part: number): number | undefined {
  const counts = now.counts.map((count, at) => count - (before.counts[at] ?? 0));
  const wanted = sum(counts) * part;
  if (wanted <= 0) return undefined;
  let seen = 0;
  for (const [at, count] of counts.entries()) {
    const low = now.bounds[at - 1] ?? 0;
    const high = now.bounds[at] ?? low;
    if (seen + count >= wanted) return (low + ((high - low) * (wanted - seen)) / count) * 1000;
    seen += count;
  }
  return undefined;
}

const sum = (values: readonly number[]): number => values.reduce((so, value) => so + value, 0);

const SIZE = { width: 300, height: 90 } as const;

export function plotCard({ title, series, print }: Plot): HTMLElement {
  const known = series.flatMap(({ values }) => values.filter((value) => value !== undefined));
  const top = niceTop(Math.max(0, ...known));
  const [first] = series;
  const legend = series.map(({ name, values }, at) => {
    const last = values.at(-1);
    const shown = last === undefined ? "–" : print(last);
    return h("span", {}, h("span", { class: `mark-${at}` }, "● "), `${name} ${shown}`);
  });
  const latest = first?.values.at(-1);
  return h(
    "div",
    { class: "plot" },
    h("h2", {}, title),
    h("div", { class: "value" }, latest === undefined ? "–" : print(latest)),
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
    h("p", { class: "legend" }, ...legend, h("span", {}, `top ${print(top)}`)),
  );
}

/** The newest value is at the right edge. */
function lineOf(values: readonly (number | undefined)[], top: number): string {
  const step = SIZE.width / (KEPT - 1);
  let isOpen = false;
  const parts = values.slice(-KEPT).map((value, at, all) => {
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
function niceTop(most: number): number {
  if (most <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(most));
  return ([1, 2, 5, 10].find((step) => step * power >= most) ?? 10) * power;
}
