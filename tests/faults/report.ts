/** Formats the results of a run as Markdown. */
import { markdown } from "../bench/table.ts";
import { faults } from "./faults.ts";
import type { PlannedFault } from "./plan.ts";
import type { FaultResult } from "./runner.ts";
import { topologies } from "./topologies.ts";

export const hasFailed = ({ violations }: FaultResult): boolean => violations.length > 0;

export const describeFault = ({ number, kind, cluster }: PlannedFault): string =>
  `fault ${number}, ${kind} in ${cluster}`;

type Results = readonly FaultResult[];

const totals: Record<string, (result: FaultResult) => number> = {
  Faults: () => 1,
  Failed: (result) => Number(hasFailed(result)),
  Promotions: ({ promotions }) => promotions,
  "Acknowledged writes": ({ writes }) => writes.length,
  "Lost within the lag limit": ({ permittedLosses }) => permittedLosses,
  Reads: ({ reads }) => reads.length,
  "Reads on standbys": ({ reads }) => reads.filter(({ isOnStandby }) => isOnStandby).length,
  "Client errors": ({ clientErrors }) => clientErrors,
};

export function renderReport(results: Results, planned: number): string {
  const clusters = Object.keys(topologies).filter((name) =>
    results.some(({ fault }) => fault.cluster === name),
  );
  const header = clusters.map((name) => `\`${name}\``);
  const cells = (runs: Results, format: (runs: Results) => string) =>
    clusters.map((name) => format(runs.filter(({ fault }) => fault.cluster === name)));
  const sums = Object.entries(totals).map(([title, count]) => [
    title,
    ...cells(results, (runs) =>
      runs.reduce((sum, run) => sum + count(run), 0).toLocaleString("en"),
    ),
  ]);
  const interruptions = Object.keys(faults).flatMap((kind) => {
    const runs = results.filter(({ fault }) => fault.kind === kind);
    return runs.length === 0 ? [] : [[`\`${kind}\``, ...cells(runs, longestInterruption)]];
  });
  return [
    markdown(["Cluster", ...header], sums),
    "",
    markdown(["Longest write interruption, s", ...header], interruptions),
    "",
    ...results.flatMap(({ fault, violations }) =>
      violations.map(({ kind, detail }) => `* ${describeFault(fault)}: ${kind}: ${detail}`),
    ),
    `${results.length} of ${planned} faults applied, ${results.filter(hasFailed).length} failed.`,
  ].join("\n");
}

const longestInterruption = (runs: Results): string =>
  runs.length === 0
    ? ""
    : (Math.max(...runs.map(({ interruptionMs }) => interruptionMs)) / 1000).toFixed(1);
