/** Application workloads on one server, through each pooler and a direct connection. */
import { Scope } from "../cluster/harness/machine.ts";
import {
  type Contender,
  DIRECT,
  describeTestbed,
  type PoolerOptions,
  startTestbed,
  type Testbed,
} from "./contenders.ts";
import { cpuSeconds } from "./measure.ts";
import { scriptArguments } from "./pgbench.ts";
import { runRounds, type Schedule } from "./rounds.ts";
import { APP_USER } from "./schemas.ts";
import { renderReport, type Sample, type WorkloadResult } from "./table.ts";
import { CLIENTS, type Workload } from "./workloads.ts";

const WARM_UP_SECONDS_MAX = 5;

export async function benchSingleServer(
  workloads: ReadonlyMap<string, Workload>,
  schedule: Schedule,
  options: PoolerOptions & { readonly skipsDirect: boolean },
): Promise<WorkloadResult[]> {
  await using scope = new Scope();
  const schemas = new Set([...workloads.values()].flatMap(({ schema }) => schema ?? []));
  const testbed = await startTestbed(scope, options, schemas);
  const contenders = testbed.contenders.filter(
    ({ name }) => name !== DIRECT || !options.skipsDirect,
  );
  console.log(await describeTestbed(testbed, options));
  console.log(
    `* ${CLIENTS} clients, ${schedule.roundCount} × ${schedule.seconds} s per workload\n`,
  );
  const results: WorkloadResult[] = [];
  for (const [name, workload] of workloads) {
    const { schema, seconds = schedule.seconds } = workload;
    const argv = [
      ...[`-c${CLIENTS}`, `-j${CLIENTS}`, ...scriptArguments(scope.dir, workload)],
      ...(schema === undefined ? ["test"] : [`-U${APP_USER}`, schema]),
    ];
    // Longer runs get fewer rounds.
    const roundCount = Math.ceil((schedule.roundCount * schedule.seconds) / seconds);
    const run = (contender: Contender, isWarmUp: boolean) =>
      measure(
        testbed,
        contender,
        argv,
        isWarmUp ? Math.min(seconds, WARM_UP_SECONDS_MAX) : seconds,
      );
    results.push(await runRounds(name, contenders, roundCount, run));
  }
  const names = contenders.map(({ name }) => name);
  console.log(renderReport(results, "pgpool", names));
  return results;
}

async function measure(
  { pgbench, serverPid }: Testbed,
  { port, pid }: Contender,
  argv: readonly string[],
  seconds: number,
): Promise<Sample> {
  const readCpu = () => ({
    pooler: pid === undefined ? NaN : cpuSeconds(pid),
    server: cpuSeconds(serverPid),
  });
  const before = readCpu();
  const output = await pgbench(port, [`-T${seconds}`, ...argv], seconds);
  const after = readCpu();
  const transactions = Number(/processed: (\d+)/.exec(output)?.[1]);
  const rate = Number(/tps = ([\d.]+)/.exec(output)?.[1]);
  if (!(rate > 0)) throw new Error("pgbench completed no transactions");
  return {
    rate,
    cpuUs: ((after.pooler - before.pooler) * 1e6) / transactions,
    primaryCpuUs: ((after.server - before.server) * 1e6) / transactions,
  };
}
