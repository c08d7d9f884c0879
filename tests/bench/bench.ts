/** `npm run bench`: compares pgpool with other poolers on application workloads. */
import { parseArgs } from "node:util";
import { benchCapacity } from "./capacity.ts";
import { capacityLoads } from "./capacity_loads.ts";
import { CpuLimitUnavailable } from "./cpu_limit.ts";
import { benchDeployed } from "./deployed.ts";
import {
  poolerFlags,
  poolerOptions,
  poolerUsage,
  positiveInteger,
  positiveNumber,
  usageError,
} from "./options.ts";
import { overloads } from "./overload/loads.ts";
import { benchOverload } from "./overload/overload.ts";
import { benchSingleServer } from "./single_server.ts";
import type { WorkloadResult } from "./table.ts";
import { benchTransport } from "./transport.ts";
import { transportLoads } from "./transport_loads.ts";
import { CLIENTS, deployedWorkloads, workloads } from "./workloads.ts";

const { values: args } = parseArgs({
  options: {
    capacity: { type: "boolean" },
    deployed: { type: "boolean" },
    overload: { type: "boolean" },
    transport: { type: "boolean" },
    loads: { type: "string" },
    "no-direct": { type: "boolean", default: false },
    rounds: { type: "string", default: "5" },
    seconds: { type: "string" },
    scale: { type: "string" },
    settle: { type: "string" },
    "memory-limit": { type: "string" },
    "cpu-share": { type: "string" },
    "warm-up": { type: "string" },
    ...poolerFlags,
  },
});
if (args.help) {
  console.log(`usage: npm run bench -- [options]
  --capacity        throughput when the servers' CPU is the bottleneck; needs PgBouncer and root
  --deployed        start from URLs, with TLS, SCRAM and a standby; needs PgBouncer
  --overload        login bursts, full pools and memory, with TLS and SCRAM; needs PgBouncer
  --transport       COPY, large results and logins, with and without TLS; needs PgBouncer
  --loads LIST      comma-separated workloads (default: all)
  --no-direct       compare only the poolers, without a direct connection
  --rounds N        paired rounds (default 5)
  --seconds N       duration of one pgbench run, and of its connections (default 5)
${poolerUsage}
The prepared workloads need PgBouncer 1.24 or later, which enables prepared statements by default.
orm-prepared-minute always runs for 60 seconds, in fewer rounds. uuid and c-trigger need contrib.

Options of --capacity, which needs the cpu controller of cgroup v1 or v2:
  --cpu-share N     fraction of one core for each server, 0.01 to 1 (default 0.25)
  --warm-up N       seconds of the first run, which is not measured (default 20)

Options of --overload, which runs one round:
  --scale N         multiplies the number of clients (default 1)
  --seconds N       duration of the retries load (default 60)
  --settle N        seconds from the end of a load to the later RSS (default 60)
  --memory-limit MB limits each pooler with a cgroup; needs root and cgroup v1

Workloads: ${Object.keys(workloads).join(", ")}
With --capacity: ${Object.keys(capacityLoads).join(", ")}
With --deployed: ${Object.keys(deployedWorkloads).join(", ")}
With --overload: ${Object.keys(overloads).join(", ")}
With --transport: ${Object.keys(transportLoads).join(", ")}`);
  process.exit(0);
}
const schedule = {
  roundCount: positiveInteger("rounds", args.rounds),
  seconds: positiveInteger("seconds", args.seconds ?? (args.overload ? "60" : "5")),
};
const options = poolerOptions(args, CLIENTS);
const [mode, otherMode] = (["capacity", "deployed", "overload", "transport"] as const).filter(
  (flag) => args[flag],
);
if (otherMode) usageError(`--${mode} and --${otherMode} are mutually exclusive`);
if (mode && options.poolMode !== "transaction")
  usageError(`--${mode} requires transaction pooling`);
for (const flag of ["cpu-share", "warm-up"] as const)
  if (args[flag] !== undefined && !args.capacity) usageError(`--${flag} requires --capacity`);
for (const flag of ["scale", "settle", "memory-limit"] as const)
  if (args[flag] !== undefined && !args.overload) usageError(`--${flag} requires --overload`);

const failed = args.overload
  ? await runOverloads()
  : (await runWorkloads()).flatMap(({ failures }) => [...failures.keys()]);
if (failed.some((name) => name.startsWith("pgpool"))) process.exitCode = 1;

function runWorkloads(): Promise<WorkloadResult[]> {
  if (args.capacity) return runCapacity();
  if (args.deployed) return benchDeployed(select(deployedWorkloads), schedule, options);
  if (args.transport) return benchTransport(select(transportLoads), schedule, options);
  const skipsDirect = args["no-direct"];
  return benchSingleServer(select(workloads), schedule, { ...options, skipsDirect });
}

async function runCapacity(): Promise<WorkloadResult[]> {
  const cpuShare = positiveNumber("cpu-share", args["cpu-share"] ?? "0.25");
  if (cpuShare < 0.01 || cpuShare > 1) usageError("--cpu-share must be between 0.01 and 1");
  const warmUpSeconds = positiveInteger("warm-up", args["warm-up"] ?? "20");
  try {
    return await benchCapacity(
      select(capacityLoads),
      { ...schedule, cpuShare, warmUpSeconds },
      options,
    );
  } catch (error) {
    if (!(error instanceof CpuLimitUnavailable)) throw error;
    return usageError(
      `--capacity needs root and the cpu controller of cgroup v1 or v2 (${error.message})`,
    );
  }
}

function runOverloads(): Promise<string[]> {
  const { scale = "1", settle = "60", "memory-limit": limit } = args;
  const overloadOptions = {
    scale: positiveNumber("scale", scale),
    seconds: schedule.seconds,
    settleSeconds: positiveInteger("settle", settle),
    memoryLimitMb: limit === undefined ? undefined : positiveInteger("memory-limit", limit),
  };
  return benchOverload(select(overloads), overloadOptions, options);
}

function select<T>(available: Readonly<Record<string, T>>): Map<string, T> {
  const names = args.loads?.split(",") ?? Object.keys(available);
  return new Map(
    names.map((name) => [name, available[name] ?? usageError(`unknown workload "${name}"`)]),
  );
}
