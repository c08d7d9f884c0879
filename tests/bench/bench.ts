/** `npm run bench`: compares pgpool with other poolers on application workloads. */
import { parseArgs } from "node:util";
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
import { CLIENTS, deployedWorkloads, workloads } from "./workloads.ts";

const { values: args } = parseArgs({
  options: {
    deployed: { type: "boolean" },
    overload: { type: "boolean" },
    loads: { type: "string" },
    "no-direct": { type: "boolean", default: false },
    rounds: { type: "string", default: "5" },
    seconds: { type: "string" },
    scale: { type: "string" },
    settle: { type: "string" },
    "memory-limit": { type: "string" },
    ...poolerFlags,
  },
});
if (args.help) {
  console.log(`usage: npm run bench -- [options]
  --deployed        start from URLs, with TLS, SCRAM and a standby; needs PgBouncer
  --overload        login bursts, full pools and memory, with TLS and SCRAM; needs PgBouncer
  --loads LIST      comma-separated workloads (default: all)
  --no-direct       compare only the poolers, without a direct connection
  --rounds N        paired rounds (default 5)
  --seconds N       duration of one pgbench run, and of its connections (default 5)
${poolerUsage}
The prepared workloads need PgBouncer 1.24 or later, which enables prepared statements by default.
orm-prepared-minute always runs for 60 seconds, in fewer rounds. uuid and c-trigger need contrib.

Options of --overload, which runs one round:
  --scale N         multiplies the number of clients (default 1)
  --seconds N       duration of the retries load (default 60)
  --settle N        seconds from the end of a load to the later RSS (default 60)
  --memory-limit MB limits each pooler with a cgroup; needs root and cgroup v1

Workloads: ${Object.keys(workloads).join(", ")}
With --deployed: ${Object.keys(deployedWorkloads).join(", ")}
With --overload: ${Object.keys(overloads).join(", ")}`);
  process.exit(0);
}
const schedule = {
  roundCount: positiveInteger("rounds", args.rounds),
  seconds: positiveInteger("seconds", args.seconds ?? (args.overload ? "60" : "5")),
};
const options = poolerOptions(args, CLIENTS);
if (args.deployed && args.overload) usageError("--deployed and --overload are mutually exclusive");
if ((args.deployed || args.overload) && options.poolMode !== "transaction")
  usageError("--deployed and --overload require transaction pooling");
for (const flag of ["scale", "settle", "memory-limit"] as const)
  if (args[flag] !== undefined && !args.overload) usageError(`--${flag} requires --overload`);

const failed = await (args.overload ? runOverloads() : runWorkloads());
if (failed.some((name) => name.startsWith("pgpool"))) process.exitCode = 1;

async function runWorkloads(): Promise<string[]> {
  const results = args.deployed
    ? await benchDeployed(select(deployedWorkloads), schedule, options)
    : await benchSingleServer(select(workloads), schedule, {
        ...options,
        skipsDirect: args["no-direct"],
      });
  return results.flatMap(({ failures }) => [...failures.keys()]);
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
