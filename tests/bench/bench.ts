/**
 * `npm run bench`: application workloads through pgpool, other poolers and a direct connection.
 * Each round runs every contender once, in random order and with new client connections. Ratios are
 * computed within a round, which cancels slow changes in the machine's speed.
 */
import { randomInt } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { parseArgs } from "node:util";
import { Scope } from "../cluster/harness/machine.ts";
import { type Contender, describeTestbed, startTestbed } from "./contenders.ts";
import { cpuSeconds } from "./measure.ts";
import { poolerFlags, poolerOptions, poolerUsage, positiveInteger, usageError } from "./options.ts";
import { renderReport, type Sample, type WorkloadResult } from "./table.ts";
import { type Workload, workloads } from "./workloads.ts";

const CLIENTS = 32;

const { values: args } = parseArgs({
  options: {
    loads: { type: "string", default: Object.keys(workloads).join(",") },
    rounds: { type: "string", default: "5" },
    seconds: { type: "string", default: "5" },
    ...poolerFlags,
  },
});
if (args.help) {
  console.log(`usage: npm run bench -- [options]
  --loads LIST      comma-separated workloads (default: all)
  --rounds N        paired rounds (default 5)
  --seconds N       duration of one pgbench run (default 5)
${poolerUsage}
The prepared workloads need PgBouncer 1.24 or later, which enables prepared statements by default.

Workloads: ${Object.keys(workloads).join(", ")}`);
  process.exit(0);
}
const roundCount = positiveInteger("rounds", args.rounds);
const seconds = positiveInteger("seconds", args.seconds);
const options = poolerOptions(args, CLIENTS);
const selected = args.loads.split(",").map((name) => ({
  name,
  workload: workloads[name] ?? usageError(`unknown workload "${name}"`),
}));

await using scope = new Scope();
const testbed = await startTestbed(scope, options);
console.log(await describeTestbed(testbed, options));
console.log(`* ${CLIENTS} clients, ${roundCount} × ${seconds} s per workload\n`);
const results: WorkloadResult[] = [];
for (const { name, workload } of selected) {
  console.error(`running ${name}`);
  results.push(await compare(name, workload));
}
console.log(
  renderReport(
    results,
    "pgpool",
    testbed.contenders.map(({ name }) => name),
  ),
);
if (results.some(({ failures }) => failures.has("pgpool"))) process.exitCode = 1;

async function compare(name: string, { protocol, scripts }: Workload): Promise<WorkloadResult> {
  const files = scripts.flatMap((script, n) => {
    const path = join(scope.dir, `${n}.sql`);
    writeFileSync(path, script);
    return ["-f", path];
  });
  const argv = ["-n", "-M", protocol, `-c${CLIENTS}`, `-j${CLIENTS}`, `-T${seconds}`, ...files];
  const rounds = new Map<string, Sample[]>();
  const failures = new Map<string, string>();
  const runRound = async (contenders: readonly Contender[]) => {
    for (const contender of contenders.filter(({ name }) => !failures.has(name))) {
      try {
        const sample = await measure(contender, argv);
        rounds.set(contender.name, [...(rounds.get(contender.name) ?? []), sample]);
      } catch (error) {
        failures.set(
          contender.name,
          /pgbench: error: (.*)/.exec(String(error))?.[1] ?? String(error),
        );
        rounds.delete(contender.name);
      }
    }
  };
  // Warm up the pools and the JIT compiler.
  await runRound(testbed.contenders.filter(({ pid }) => pid !== undefined));
  rounds.clear();
  for (let round = 0; round < roundCount; round++) await runRound(shuffled(testbed.contenders));
  return { name, rounds, failures };
}

async function measure({ port, pid }: Contender, argv: readonly string[]): Promise<Sample> {
  const before = pid === undefined ? 0 : cpuSeconds(pid);
  const output = await testbed.pgbench(port, argv, seconds);
  const transactions = Number(/processed: (\d+)/.exec(output)?.[1]);
  const rate = Number(/tps = ([\d.]+)/.exec(output)?.[1]);
  if (!(rate > 0)) throw new Error("pgbench completed no transactions");
  if (pid === undefined) return { rate };
  return { rate, cpuUs: ((cpuSeconds(pid) - before) * 1e6) / transactions };
}

function shuffled<T>(items: readonly T[]): T[] {
  const result: T[] = [];
  for (const item of items) result.splice(randomInt(result.length + 1), 0, item);
  return result;
}
