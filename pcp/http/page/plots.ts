/** The plots of the last minutes: throughput, latency, errors and clients. */

import uPlot from "uplot";
import type { ActivitySample } from "../../../core/reports/view/activity.ts";
import { byId, h } from "./dom.ts";
import { formatCount, formatMinute, formatTime, milliseconds } from "./units.ts";

type PlotSpec = {
  readonly title: string;
  readonly unit: string;
  readonly format: (value: number) => string;
  readonly isInteger?: boolean;
  readonly series: readonly {
    readonly label: string;
    readonly key: Exclude<keyof ActivitySample, "node_statements_per_second">;
    /** A CSS variable. */
    readonly color: string;
  }[];
};

const specs: readonly PlotSpec[] = [
  {
    title: "Throughput",
    unit: "per second",
    format: (value) => `${formatCount(value)}/s`,
    series: [
      { label: "statements", key: "queries_per_second", color: "accent" },
      { label: "transactions", key: "transactions_per_second", color: "second" },
    ],
  },
  {
    title: "Request latency",
    unit: "milliseconds",
    format: milliseconds,
    series: [
      { label: "median", key: "median_ms", color: "accent" },
      { label: "p95", key: "p95_ms", color: "second" },
      { label: "in pgpool", key: "overhead_ms", color: "good" },
    ],
  },
  {
    title: "Errors",
    unit: "per second",
    format: (value) => `${formatCount(value)}/s`,
    series: [
      { label: "server", key: "server_errors_per_second", color: "bad" },
      { label: "login", key: "login_failures_per_second", color: "second" },
      { label: "timeout", key: "pool_timeouts_per_second", color: "accent" },
    ],
  },
  {
    title: "Clients",
    unit: "clients",
    format: formatCount,
    isInteger: true,
    series: [
      { label: "connected", key: "connected", color: "accent" },
      { label: "active", key: "active", color: "second" },
      { label: "waiting", key: "waiting", color: "bad" },
    ],
  },
];

const HEIGHT = 130;
/** The time axis grows from this to the whole history. It always has two labels. */
const SPAN_MIN_MS = 120_000;
const FONT = "11px system-ui, sans-serif";
const INTEGER_STEPS = [1, 10, 100, 1000, 10_000, 100_000].flatMap((n) => [n, 2 * n, 5 * n]);
const tickFormat = new Intl.NumberFormat("en", {
  notation: "compact",
  maximumSignificantDigits: 3,
});

/** A canvas cannot resolve CSS variables, so an element does it at each redraw. */
const probe = document.body.appendChild(h("span", { hidden: true }));
const themeColor = (name: string) => (): string => {
  probe.style.color = `var(--${name})`;
  return getComputedStyle(probe).color;
};

class Plot {
  readonly #spec: PlotSpec;
  readonly #chart: uPlot;
  readonly #values: readonly HTMLElement[];
  readonly #markers = h("div", {});

  constructor(spec: PlotSpec, parent: HTMLElement) {
    this.#spec = spec;
    this.#values = spec.series.map(() => h("strong", {}, "–"));
    const legend = spec.series.map(({ label, color }, index) =>
      h("div", {}, this.#values[index], h("span", { class: `key ${color}` }, label)),
    );
    const area = h("div", { class: "chart", role: "img", "aria-label": `${spec.title} over time` });
    parent.append(
      h("section", {}, h("h2", {}, spec.title), h("div", { class: "figures" }, ...legend), area),
    );
    const hooks = { setCursor: [(chart: uPlot) => this.#showValues(chart)] };
    this.#chart = new uPlot({ ...optionsOf(spec), hooks }, this.#columnsOf([]), area);
    this.#chart.over.append(this.#markers);
    new ResizeObserver(() =>
      this.#chart.setSize({ width: area.clientWidth, height: HEIGHT }),
    ).observe(area);
  }

  update(samples: readonly ActivitySample[], failovers: readonly number[]): void {
    const range = timeRange(samples[0]?.at, samples.at(-1)?.at);
    this.#markers.replaceChildren(...failoverMarkers(failovers, range));
    this.#chart.setData(this.#columnsOf(samples));
    this.#showValues(this.#chart);
  }

  #columnsOf(samples: readonly ActivitySample[]): uPlot.AlignedData {
    const columns = this.#spec.series.map(({ key }) => samples.map((sample) => sample[key]));
    return [samples.map(({ at }) => at), ...columns];
  }

  /** The values under the cursor, or else the latest. */
  #showValues({ data, cursor }: uPlot): void {
    for (const [index, element] of this.#values.entries()) {
      const value = data[index + 1]?.at(cursor.idx ?? -1);
      element.textContent = typeof value === "number" ? this.#spec.format(value) : "–";
    }
  }
}

type TimeRange = [start: number, end: number];

function timeRange(first: number | undefined, last = Date.now()): TimeRange {
  return [Math.min(first ?? last, last - SPAN_MIN_MS), last];
}

function failoverMarkers(
  times: readonly number[],
  [start, end]: TimeRange,
): readonly HTMLElement[] {
  return [...new Set(times)]
    .filter((at) => at >= start && at <= end)
    .map((at) => {
      const marker = h("div", { class: "failover", title: `Failover at ${formatTime(at)}` });
      marker.style.right = `${(100 * (end - at)) / (end - start)}%`;
      return marker;
    });
}

function optionsOf({ unit, series, isInteger }: PlotSpec): uPlot.Options {
  const axis = {
    font: FONT,
    stroke: themeColor("muted"),
    grid: { stroke: themeColor("track"), width: 1 },
    ticks: { show: false },
  };
  return {
    width: 300,
    height: HEIGHT,
    ms: 1,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
    scales: {
      x: {
        range: ({ data: [times] }) => timeRange(times[0], times.at(-1)),
      },
      y: { range: (_chart, _min, max) => [0, (max || 1) * 1.15] },
    },
    axes: [
      {
        ...axis,
        size: 22,
        space: 42,
        incrs: [60_000, 120_000, 300_000],
        values: (_, ticks) => ticks.map(formatMinute),
      },
      {
        ...axis,
        label: unit,
        labelFont: FONT,
        labelSize: 14,
        size: 38,
        space: 20,
        values: (_, ticks) => ticks.map((tick) => tickFormat.format(tick)),
        ...(isInteger && { incrs: INTEGER_STEPS }),
      },
    ],
    series: [
      {},
      ...series.map(({ color }) => ({
        stroke: themeColor(color),
        width: 1.5,
        points: { show: false },
      })),
    ],
  };
}

const plots = specs.map((spec) => new Plot(spec, byId("plots")));

/** `failovers` are the times to mark. */
export function renderPlots(
  samples: readonly ActivitySample[],
  failovers: readonly number[],
): void {
  for (const plot of plots) plot.update(samples, failovers);
}
