/** Computes the figures of a round from pgbench's log of transactions. All functions are pure. */
import { percentile, type Sample } from "./table.ts";
import type { MeasuredSlice } from "./time_slices.ts";

/** From when to when a transaction ran, in milliseconds since 1970. */
export type Transaction = { readonly from: number; readonly to: number };

/**
 * Each line has the latency in microseconds as its third field, and at the end the seconds and microseconds when the
 * transaction was over.
 */
export function transactionsIn(log: string): Transaction[] {
  const lines = log.split("\n").filter(Boolean);
  return lines.map((line) => {
    const [, , latencyUs = 0, , seconds = 0, microseconds = 0] = line.split(" ").map(Number);
    const to = seconds * 1000 + microseconds / 1000;
    return { from: to - latencyUs / 1000, to };
  });
}

/**
 * Returns the rate, the latencies, and the processor time of a transaction in these turns. pgbench also works before it is
 * stopped for its first turn, and while it ends. No time is measured then, so those transactions do not count.
 */
export function sampleOf(
  transactions: readonly Transaction[],
  turns: readonly MeasuredSlice[],
): Sample & { readonly cpuUs: number } {
  const [began, ended] = [turns[0]?.from ?? 0, turns.at(-1)?.to ?? 0];
  const counted = transactions.filter(({ to }) => to >= began && to <= ended);
  const sum = (of: (turn: MeasuredSlice) => number) => turns.reduce((all, one) => all + of(one), 0);
  // What was stopped in the middle says nothing about latency.
  const latenciesMs = counted
    .filter((one) => turns.some(({ from, to }) => one.from >= from && one.to <= to))
    .map(({ from, to }) => to - from);
  return {
    rate: (1000 * counted.length) / sum(({ from, to }) => to - from),
    cpuUs: (1e6 * sum(({ cpuSeconds }) => cpuSeconds)) / counted.length,
    machineUs: (1e6 * sum(({ machineSeconds }) => machineSeconds)) / counted.length,
    p50Ms: percentile(latenciesMs, 0.5),
    p99Ms: percentile(latenciesMs, 0.99),
  };
}
