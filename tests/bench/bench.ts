/** `npm run bench`: compares pgpool with other poolers on application workloads. */
import { parseArgs } from "node:util";
import { benchDeployed } from "./deployed.ts";
import { poolerFlags, poolerOptions, poolerUsage, positiveInteger, usageError } from "./options.ts";
import { benchSingleServer } from "./single_server.ts";
import { CLIENTS, deployedWorkloads, workloads } from "./workloads.ts";

const { values: args } = parseArgs({
  options: {
    deployed: { type: "boolean" },
    loads: { type: "string" },
    "no-direct": { type: "boolean", default: false },
    rounds: { type: "string", default: "5" },
    seconds: { type: "string", default: "5" },
    ...poolerFlags,
  },
});
if (args.help) {
  console.log(`usage: npm run bench -- [options]
  --deployed        start from URLs, with TLS, SCRAM and a standby; needs PgBouncer
  --loads LIST      comma-separated workloads (default: all)
  --no-direct       compare only the poolers, without a direct connection
  --rounds N        paired rounds (default 5)
  --seconds N       duration of one pgbench run, and of its connections (default 5)
${poolerUsage}
The prepared workloads need PgBouncer 1.24 or later, which enables prepared statements by default.
orm-prepared-minute always runs for 60 seconds, in fewer rounds. uuid and c-trigger need contrib.

Workloads: ${Object.keys(workloads).join(", ")}
With --deployed: ${Object.keys(deployedWorkloads).join(", ")}`);
  process.exit(0);
}
const schedule = {
  roundCount: positiveInteger("rounds", args.rounds),
  seconds: positiveInteger("seconds", args.seconds),
};
const options = poolerOptions(args, CLIENTS);
if (args.deployed && options.poolMode !== "transaction")
  usageError("--deployed requires transaction pooling");

const results = args.deployed
  ? await benchDeployed(select(deployedWorkloads), schedule, options)
  : await benchSingleServer(select(workloads), schedule, {
      ...options,
      skipsDirect: args["no-direct"],
    });
const failed = results.flatMap(({ failures }) => [...failures.keys()]);
if (failed.some((name) => name.startsWith("pgpool"))) process.exitCode = 1;

function select<T>(available: Readonly<Record<string, T>>): Map<string, T> {
  const names = args.loads?.split(",") ?? Object.keys(available);
  return new Map(
    names.map((name) => [name, available[name] ?? usageError(`unknown workload "${name}"`)]),
  );
}
