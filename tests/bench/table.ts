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

/** The figures of one program in one round. A figure that a case cannot measure is absent. */
export type Sample = {
  /** Transactions, connections or megabytes a second. */
  readonly rate?: number | undefined;
  readonly p50Ms?: number | undefined;
  readonly p99Ms?: number | undefined;
  /** Microseconds of the proxy's processor time per transaction, connection or megabyte. */
  readonly cpuUs?: number | undefined;
  /** What of it is spent outside of the kernel. */
  readonly userUs?: number | undefined;
  /** The processor time of the clients, the proxy and PostgreSQL together, with the kernel's. */
  readonly machineUs?: number | undefined;
  /** Resident megabytes of the whole process tree at the moment that the case is about. */
  readonly memoryMb?: number | undefined;
  /** What of it is no page of a file: without the executable. */
  readonly ownMemoryMb?: number | undefined;
  /** The same before the first client has connected. */
  readonly ownMemoryBeforeMb?: number | undefined;
  /** The difference of these two for each client, in kilobytes of 1024 bytes. */
  readonly clientKb?: number | undefined;
  /** The most megabytes during a transfer, less those before it. */
  readonly growthMb?: number | undefined;
  /** Percent of a core that the client, the proxy and PostgreSQL have used during a transfer. */
  readonly clientPercent?: number | undefined;
  readonly proxyPercent?: number | undefined;
  readonly serverPercent?: number | undefined;
};

export type Metric = keyof Sample;
export type CaseResult = {
  readonly name: string;
  /** By program, one sample for each round. Equal indexes belong to the same round. */
  readonly rounds: ReadonlyMap<string, readonly Sample[]>;
  /** By program: the reason why it has no samples. */
  readonly failures: ReadonlyMap<string, string>;
};

/** The subject's value divided by the other's, for each round. */
export function ratios(
  result: CaseResult,
  metric: Metric,
  subject: string,
  other: string,
): Spread | undefined {
  const ours = result.rounds.get(subject) ?? [];
  const theirs = result.rounds.get(other) ?? [];
  const pairs = ours.map((sample, i) => (sample[metric] ?? NaN) / (theirs[i]?.[metric] ?? NaN));
  return spread(pairs);
}

/**
 * The figures that the proxy would have if its code outside of the kernel took no time (Amdahl's law). The clients
 * wait for each answer, so their rate and their latency follow the processor time of a whole transaction.
 */
export function withKernelOnly(sample: Sample): Sample {
  const {
    rate = NaN,
    p50Ms = NaN,
    p99Ms = NaN,
    cpuUs = NaN,
    userUs = NaN,
    machineUs = NaN,
  } = sample;
  const rest = 1 - userUs / machineUs;
  return { rate: rate / rest, p50Ms: p50Ms * rest, p99Ms: p99Ms * rest, cpuUs: cpuUs - userUs };
}

export function absolute(
  result: CaseResult,
  metric: Metric,
  contender: string,
): Spread | undefined {
  const samples = result.rounds.get(contender) ?? [];
  return spread(samples.map((sample) => sample[metric] ?? NaN));
}

/** `0.97 (0.91–1.02)`, or a dash. */
export function cell(value: Spread | undefined, digits = 2): string {
  if (value === undefined) return "–";
  const text = (n: number) => n.toFixed(digits);
  return `${text(value.median)} (${text(value.min)}–${text(value.max)})`;
}

const titles: Readonly<Record<Metric, string>> = {
  rate: "throughput",
  p50Ms: "p50",
  p99Ms: "p99",
  cpuUs: "CPU",
  userUs: "CPU outside of the kernel",
  machineUs: "CPU of the machine",
  memoryMb: "memory",
  ownMemoryMb: "memory without files",
  ownMemoryBeforeMb: "memory without clients",
  clientKb: "memory of a client",
  growthMb: "growth",
  clientPercent: "psql",
  proxyPercent: "the proxy",
  serverPercent: "PostgreSQL",
};

/** The whole report: ratios of `subject` to each other contender, then processor time and memory. */
export function renderReport(
  results: readonly CaseResult[],
  subject: string,
  contenders: readonly string[],
): string {
  const peers = contenders.filter((name) => name !== subject);
  const sections = peers.map((peer) => {
    const metrics: Metric[] = ["rate", "p50Ms", "p99Ms", "cpuUs", "memoryMb"];
    const rows = results.map((result) => [
      result.name,
      ...metrics.map((metric) => cell(ratios(result, metric, subject, peer))),
    ]);
    const header = ["case", ...metrics.map((metric) => titles[metric])];
    return `### ${subject} as a multiple of ${peer}: median (min–max) of paired rounds\n\n${markdown(header, rows)}`;
  });
  return [
    ...sections,
    "### Proxy CPU, µs per transaction (connection, MB): median (min–max)",
    perContender(results, contenders, "cpuUs"),
    "### What of it is spent outside of the kernel, µs: median (min–max)",
    perContender(results, contenders, "userUs"),
    "### The CPU of clients, proxy and PostgreSQL together, µs: median (min–max)",
    perContender(results, contenders, "machineUs"),
    "### Resident memory, MB: median (min–max)",
    perContender(results, contenders, "memoryMb"),
    "### Without the pages of files, as the executable, MB: median (min–max)",
    perContender(results, contenders, "ownMemoryMb"),
    "### The same before the clients connect, MB: median (min–max)",
    perContender(results, contenders, "ownMemoryBeforeMb"),
    "### The difference for each client, kB: median (min–max)",
    perContender(results, contenders, "clientKb"),
    "### Growth during a transfer, the peak less the size before, MB: median (min–max)",
    perContender(results, contenders, "growthMb"),
    ...(["clientPercent", "proxyPercent", "serverPercent"] as const).flatMap((metric) => [
      `### Percent of a core that ${titles[metric]} uses during a transfer: median (min–max)`,
      perContender(results, contenders, metric),
    ]),
    ...failures(results),
  ].join("\n\n");
}

function perContender(
  results: readonly CaseResult[],
  contenders: readonly string[],
  metric: Metric,
): string {
  const rows = results
    .map((result) => [
      result.name,
      ...contenders.map((name) => cell(absolute(result, metric, name), 1)),
    ])
    .filter(([, ...cells]) => cells.some((text) => text !== "–"));
  return rows.length === 0 ? "Not measured." : markdown(["case", ...contenders], rows);
}

function failures(results: readonly CaseResult[]): string[] {
  const lines = results.flatMap((result) =>
    [...result.failures].map(([name, why]) => `* ${result.name}, ${name}: ${why}`),
  );
  return lines.length === 0 ? [] : ["### Not run", lines.join("\n")];
}

export function markdown(header: readonly string[], rows: readonly (readonly string[])[]): string {
  const line = (cells: readonly string[]) => `| ${cells.join(" | ")} |`;
  return [line(header), line(header.map(() => "---")), ...rows.map(line)].join("\n");
}
