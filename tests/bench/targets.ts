/** Performance targets and a table comparing them with measurements. All functions are pure. */
import type { ContenderName } from "./contenders.ts";
import { type CaseResult, type Metric, markdown, ratios, withKernelOnly } from "./table.ts";

export type PerfTarget = {
  readonly figure: string;
  /** The names of the cases, which share a row. */
  readonly cases: readonly string[];
  readonly metric: Metric;
  /** The figure is that of `subject` divided by that of `peer`. */
  readonly subject: ContenderName;
  readonly peer: ContenderName;
  /** The least throughput, or the most time. */
  readonly target: number;
  /** The relay on the subject's sockets, which shows what a proxy can have at best. */
  readonly relay?: ContenderName;
  /** What the relay's figure is divided by, if not by that of `peer`. */
  readonly relayPeer?: ContenderName;
};

type Contenders = Pick<PerfTarget, "subject" | "peer" | "relay" | "relayPeer">;
const alone: Contenders = { subject: "ours", peer: "PgBouncer" };
const withRelay: Contenders = { ...alone, relay: "relay" };
const toPgpool: Contenders = { ...withRelay, peer: "Pgpool-II" };
const withStandby: Contenders = {
  subject: "ours with a standby",
  peer: "ours",
  relay: "relay with a standby",
  relayPeer: "relay",
};

const protocols = (clients: number) =>
  ["simple", "extended", "prepared"].map((protocol) => `${protocol} c=${clients}`);
const sharing = ["shared simple c=1000", "shared extended c=1000"];
const transfers = ["copy out", "copy in", "a million rows"];
const provenLogins = ["connections scram c=8", "tls connections trust c=8"];

const row = (
  figure: string,
  cases: readonly string[],
  metric: Metric,
  contenders: Contenders,
  target: number,
): PerfTarget => ({ figure, cases, metric, ...contenders, target });

export const perfTargets: readonly PerfTarget[] = [
  row("throughput, 32 clients", protocols(32), "rate", withRelay, 1.1),
  row("throughput, 8 clients", protocols(8), "rate", withRelay, 1.1),
  row("throughput, 32 clients", protocols(32), "rate", toPgpool, 2.5),
  row("throughput, 8 clients", protocols(8), "rate", toPgpool, 2.5),
  row("processor time, 32 clients", protocols(32), "cpuUs", withRelay, 0.8),
  row("median latency, 1 client", protocols(1), "p50Ms", withRelay, 1),
  row("p99, 32 clients", protocols(32), "p99Ms", withRelay, 1),
  row(
    "throughput, 1,000 clients on 20 connections, simple / extended",
    sharing,
    "rate",
    withRelay,
    1.05,
  ),
  row("throughput with a standby, 32 clients", protocols(32), "rate", withStandby, 0.95),
  row("COPY out / COPY in / 1,000,000 rows", transfers, "rate", alone, 1),
  row("throughput with TLS, 32 clients, simple", ["tls simple c=32"], "rate", alone, 1),
  row("log-ins, trust", ["connections trust c=8"], "rate", withRelay, 1),
  row("log-ins, SCRAM / TLS", provenLogins, "rate", alone, 1),
  row("query cache hits, 8 clients, simple", ["cache hits simple c=8"], "rate", toPgpool, 2.5),
  row("query cache hits, 8 clients, prepared", ["cache hits prepared c=8"], "rate", toPgpool, 6),
  row("native replication, TPC-B, simple", ["native TPC-B simple"], "rate", toPgpool, 1.2),
];

/** The programs that must run this case for the table; none when no aim is about it. */
export function contendersFor(name: string): ReadonlySet<ContenderName> {
  const about = perfTargets.filter(({ cases }) => cases.includes(name));
  return new Set(
    about.flatMap(({ subject, peer, relay = subject, relayPeer = peer }) => [
      subject,
      peer,
      relay,
      relayPeer,
    ]),
  );
}

/** The rows of which something was measured. A figure that misses its aim is bold. */
export function renderTargets(results: readonly CaseResult[]): string {
  const rows = perfTargets.flatMap((target) => {
    const reached = mediansOf(results, target, target.subject);
    if (reached.every((median) => median === undefined)) return [];
    const marked = reached.map((median) => {
      const isMissed = median !== undefined && !meets(target, Number(shown(median)));
      return isMissed ? `**${shown(median)}**` : shown(median);
    });
    const best =
      target.relay === undefined
        ? []
        : mediansOf(results, { ...target, peer: target.relayPeer ?? target.peer }, target.relay);
    const ideal = mediansOf(results.map(withoutOwnCode), target, target.subject);
    const bound = `${target.metric === "rate" ? "≥" : "≤"} ${shown(target.target)}`;
    const peer = target.peer === "ours" ? "one server" : target.peer;
    return [[target.figure, peer, marked.join(" / "), bound, listed(best), listed(ideal)]];
  });
  if (rows.length === 0) return "";
  const table = markdown(["figure", "divided by", "pgpool", "aim", "relay", "kernel only"], rows);
  return `### The aims: medians of paired rounds, simple / extended / prepared\n\n${table}`;
}

/** The same rounds, as if pgpool took only the kernel's time. */
function withoutOwnCode(result: CaseResult): CaseResult {
  const rounds = new Map(result.rounds);
  for (const [name, samples] of rounds)
    if (name.startsWith("ours")) rounds.set(name, samples.map(withKernelOnly));
  return { ...result, rounds };
}

const listed = (medians: readonly (number | undefined)[]): string =>
  medians.every((median) => median === undefined) ? "" : medians.map(shown).join(" / ");

const shown = (median: number | undefined): string => median?.toFixed(2) ?? "–";

const meets = ({ metric, target }: PerfTarget, value: number): boolean =>
  metric === "rate" ? value >= target : value <= target;

const mediansOf = (
  results: readonly CaseResult[],
  { cases, metric, peer }: PerfTarget,
  subject: ContenderName,
): (number | undefined)[] =>
  cases.map((wanted) => {
    const result = results.find(({ name }) => name === wanted);
    return result && ratios(result, metric, subject, peer)?.median;
  });
