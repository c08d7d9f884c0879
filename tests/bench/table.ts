/** Computes ratios from paired rounds, and prints them as a Markdown table. All functions are pure. */

export type Spread = { readonly median: number; readonly min: number; readonly max: number };

/** Undefined for no values. The median of an even count is the mean of the middle two. */
export function spread(values: readonly number[]): Spread | undefined {
  const sorted = values.filter(Number.isFinite).sort((a, b) => a - b);
  const [min, max] = [sorted[0], sorted.at(-1)];
  if (min === undefined || max === undefined) return undefined;
  const upper = sorted[Math.floor(sorted.length / 2)] ?? min;
  const lower = sorted[Math.ceil(sorted.length / 2) - 1] ?? min;
  return { median: (upper + lower) / 2, min, max };
}

/** The value below which `share` (0 to 1) of the values lie, by nearest rank. */
export function percentile(values: readonly number[], share: number): number | undefined {
  const sorted = [...values].sort((a, b) => a - b);
  return sorted[Math.max(0, Math.ceil(share * sorted.length) - 1)];
}

/** One contender's result in one round. */
export type Sample = {
  /** Transactions per second. */
  readonly rate: number;
  /** The pooler's CPU time per transaction. */
  readonly cpuUs?: number;
  /** The primary server's CPU time per transaction. */
  readonly primaryCpuUs?: number;
  /** The standby's share of all reads. */
  readonly standbyPercent?: number;
  /** Latency of autocommit reads. */
  readonly readMedianMs?: number;
  readonly readP95Ms?: number;
  /** Latency of all transactions. */
  readonly medianMs?: number;
  readonly p99Ms?: number;
};

export type Metric = keyof Sample;
export type WorkloadResult = {
  readonly name: string;
  /** By contender, one sample for each round. Equal indexes belong to the same round. */
  readonly rounds: ReadonlyMap<string, readonly Sample[]>;
  /** By contender: the reason why it has no samples. */
  readonly failures: ReadonlyMap<string, string>;
};

/** Compares the subject's value with the other's in each round. */
const paired =
  (compare: (ours: number, theirs: number) => number) =>
  (result: WorkloadResult, metric: Metric, subject: string, other: string): Spread | undefined => {
    const ours = result.rounds.get(subject) ?? [];
    const theirs = result.rounds.get(other) ?? [];
    return spread(
      ours.map((sample, i) => compare(sample[metric] ?? NaN, theirs[i]?.[metric] ?? NaN)),
    );
  };

export const ratios = paired((ours, theirs) => ours / theirs);
const differences = paired((ours, theirs) => ours - theirs);

function absolute(result: WorkloadResult, metric: Metric, contender: string): Spread | undefined {
  const samples = result.rounds.get(contender) ?? [];
  return spread(samples.map((sample) => sample[metric] ?? NaN));
}

/** `0.97 (0.91–1.02)`, or a dash. */
export function cell(value: Spread | undefined, digits = 2): string {
  if (value === undefined) return "–";
  const text = (n: number) => n.toFixed(digits);
  return `${text(value.median)} (${text(value.min)}–${text(value.max)})`;
}

const titles = { rate: "Throughput", primaryCpuUs: "Server CPU", cpuUs: "Pooler CPU" };

/** A row per workload with the ratios of `subject` to each other contender, then the failures. */
export function renderReport(
  results: readonly WorkloadResult[],
  subject: string,
  contenders: readonly string[],
): string {
  const columns = contenders
    .filter((peer) => peer !== subject)
    .flatMap((peer) =>
      (["rate", "primaryCpuUs", "cpuUs"] as const).map((metric) => ({ peer, metric })),
    )
    .filter(({ peer, metric }) => results.some((result) => absolute(result, metric, peer)));
  const header = [
    "Workload",
    ...columns.map(({ peer, metric }) => `${titles[metric]} vs ${peer}`),
    `${subject} tps`,
  ];
  const rateCell = (rate: Spread | undefined) => cell(rate, rate && rate.median < 10 ? 1 : 0);
  const rows = results.map((result) => [
    result.name,
    ...columns.map(({ peer, metric }) => cell(ratios(result, metric, subject, peer))),
    rateCell(absolute(result, "rate", subject)),
  ]);
  const legend = `Ratios are ${subject} divided by the other: median (min–max) over rounds. CPU is time per transaction.`;
  return [markdown(header, rows), legend, ...failureLines(results)].join("\n\n");
}

/** A row per workload and pooler, except `peer`. */
function poolerTable(
  results: readonly WorkloadResult[],
  peer: string,
  header: readonly string[],
  cells: (result: WorkloadResult, pooler: string) => string[],
): string {
  return markdown(
    ["Workload", "Pooler", ...header],
    results.flatMap((result) =>
      [...result.rounds.keys()]
        .filter((pooler) => pooler !== peer)
        .map((pooler) => [result.name, pooler, ...cells(result, pooler)]),
    ),
  );
}

export function renderCapacityReport(results: readonly WorkloadResult[], peer: string): string {
  const header = ["Throughput", "Median", "p99", "Pooler CPU", "Standby reads, %", "tps"];
  const metrics = ["rate", "medianMs", "p99Ms", "cpuUs"] as const;
  return [
    poolerTable(results, peer, header, (result, pooler) => [
      ...metrics.map((metric) => cell(ratios(result, metric, pooler, peer))),
      cell(absolute(result, "standbyPercent", pooler), 0),
      cell(absolute(result, "rate", pooler), 0),
    ]),
    `Throughput, latency and CPU per transaction are ratios to ${peer}: median (min–max) over rounds.`,
    ...failureLines(results),
  ].join("\n\n");
}

/** Two tables with a row per workload and pooler: ratios to `peer`, and latency added to `control`. */
export function renderDeployedReport(
  results: readonly WorkloadResult[],
  peer: string,
  control: string,
): string {
  const table = (header: string[], cells: (result: WorkloadResult, pooler: string) => string[]) =>
    poolerTable(results, peer, header, cells);
  const costs = ["rate", "cpuUs", "primaryCpuUs"] as const;
  const latencies = ["readMedianMs", "readP95Ms"] as const;
  return [
    table(
      ["Throughput", "Pooler CPU", "Primary CPU", "Standby reads, %", "tps"],
      (result, pooler) => [
        ...costs.map((metric) => cell(ratios(result, metric, pooler, peer))),
        cell(absolute(result, "standbyPercent", pooler), 0),
        cell(absolute(result, "rate", pooler), 0),
      ],
    ),
    `Throughput and CPU per transaction are ratios to ${peer}: median (min–max) over rounds.`,
    table(["Median", "p95", "Added median", "Added p95"], (result, pooler) => [
      ...latencies.map((metric) => cell(absolute(result, metric, pooler))),
      ...latencies.map((metric) =>
        cell(pooler === control ? undefined : differences(result, metric, pooler, control)),
      ),
    ]),
    `Latency of autocommit reads in ms. Added latency is the difference from "${control}".`,
    ...failureLines(results),
  ].join("\n\n");
}

const failureLines = (results: readonly WorkloadResult[]): string[] =>
  results.flatMap((result) =>
    [...result.failures].map(([name, error]) => `* ${result.name} failed with ${name}: ${error}`),
  );

export function markdown(header: readonly string[], rows: readonly (readonly string[])[]): string {
  const line = (cells: readonly string[]) => `| ${cells.join(" | ")} |`;
  return [line(header), line(header.map(() => "---")), ...rows.map(line)].join("\n");
}
