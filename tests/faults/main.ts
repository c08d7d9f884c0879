/** `npm run faults`: fault injection with real servers. See docs/developing/testing.md. */
import { mkdtempSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { isExecutable, missing, Scope } from "../cluster/harness/harness.ts";
import { type Options, parseOptions, usage } from "./options.ts";
import { type PlannedFault, planFaults } from "./plan.ts";
import { describeFault, hasFailed, renderReport } from "./report.ts";
import { type FaultResult, FaultRunner } from "./runner.ts";
import type { TopologyName } from "./topologies.ts";

async function main(): Promise<number> {
  let options: Options;
  let plan: PlannedFault[];
  try {
    options = parseOptions(process.argv.slice(2));
    plan = planFaults(options);
  } catch (error) {
    console.error(`${error}\n\n${usage}`);
    return 2;
  }
  if (options.help) {
    console.log(usage);
    return 0;
  }
  const absent = [
    ...(isExecutable(options.executable) ? [] : [options.executable]),
    ...(await missing("postgres", "etcd", "network namespaces")),
  ];
  if (absent.length > 0) {
    console.error(`missing: ${absent.join(", ")}`);
    return 2;
  }
  const results = await run(plan, options);
  console.log(renderReport(results, options.count));
  return results.length < options.count || results.some(hasFailed) ? 1 : 0;
}

async function run(plan: readonly PlannedFault[], options: Options): Promise<FaultResult[]> {
  const deadline = performance.now() + options.minutes * 60_000;
  const results: FaultResult[] = [];

  // A failed cluster is replaced, so that later faults do not inherit its damage.
  const runUntilFailure = async (cluster: TopologyName, queue: PlannedFault[]) => {
    await using scope = new Scope();
    const runner = await FaultRunner.create(scope, cluster, options);
    const next = () => (performance.now() < deadline ? queue.shift() : undefined);
    for (let fault = next(); fault !== undefined; fault = next()) {
      const label = describeFault(fault);
      const log = (text: string) => console.error(`${new Date().toISOString()} ${label}: ${text}`);
      const result = await runner.apply(fault, { log, checksSlots: queue.length === 0 });
      results.push(result);
      for (const { kind, detail } of result.violations) log(`${kind}: ${detail}`);
      if (hasFailed(result)) return log(`FAILED, logs are in ${saveLogs(runner)}`);
      log(`passed, writes interrupted for ${Math.round(result.interruptionMs)} ms`);
    }
  };
  // The longest queues come first, so that the run does not end with one of them alone.
  const pending = [...Map.groupBy(plan, ({ cluster }) => cluster)]
    .toSorted(([, one], [, other]) => other.length - one.length)
    .values();
  const runPending = async () => {
    for (const [cluster, queue] of pending)
      while (queue.length > 0 && performance.now() < deadline)
        await runUntilFailure(cluster, queue);
  };
  await Promise.all(Array.from({ length: options.parallel }, runPending));
  return results;
}

function saveLogs(runner: FaultRunner): string {
  const dir = mkdtempSync(join(tmpdir(), "pgpool-faults-"));
  for (const [name, source] of runner.logs) writeFileSync(join(dir, `${name}.log`), source.log());
  return dir;
}

process.exit(await main());
