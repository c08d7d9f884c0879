/** The command line of `npm run faults`. */
import { availableParallelism } from "node:os";
import { resolve } from "node:path";
import { parseArgs } from "node:util";
import { repositoryRoot } from "../cluster/harness/harness.ts";
import { unsafeConfigs } from "./configuration.ts";
import { faults } from "./faults.ts";
import { topologies } from "./topologies.ts";

export const usage = `usage: npm run faults -- [options]
  --count N         number of faults (default 300)
  --seed N          determines their order, targets and durations (default 1)
  --clusters NAMES  comma-separated clusters (default all)
  --minutes N       fail if faults remain after this time (default 120)
  --parallel N      clusters that run at once (default twice the number of cores)
  --only KINDS      comma-separated kinds of fault (default all)
  --executable PATH the pgpool to test (default dist/pgpool)
  --short-timeouts  shorten the health check and election timeouts that init writes
  --disable NAMES   comma-separated safeguards to disable; the run should then fail

Clusters: ${Object.keys(topologies).join(", ")}

Safeguards: ${Object.keys(unsafeConfigs).join(", ")}

Kinds of fault:
  ${Object.keys(faults).join("\n  ")}`;

export type Options = ReturnType<typeof parseOptions>;

export function parseOptions(args: string[]) {
  const { values } = parseArgs({
    args,
    options: {
      count: { type: "string", default: "300" },
      seed: { type: "string", default: "1" },
      clusters: { type: "string", default: Object.keys(topologies).join() },
      minutes: { type: "string", default: "120" },
      parallel: { type: "string", default: String(2 * availableParallelism()) },
      only: { type: "string", default: Object.keys(faults).join() },
      executable: { type: "string", default: resolve(repositoryRoot, "dist/pgpool") },
      "short-timeouts": { type: "boolean", default: false },
      disable: { type: "string" },
      help: { type: "boolean", default: false },
    },
  });
  const positive = (name: "count" | "seed" | "minutes" | "parallel") => {
    if (/^[1-9]\d*$/.test(values[name])) return Number(values[name]);
    throw new Error(`--${name} must be a positive integer, not "${values[name]}"`);
  };
  const keysOf = <Key extends string>(
    name: "clusters" | "only" | "disable",
    known: Record<Key, unknown>,
  ) =>
    (values[name]?.split(",") ?? []).map((key) => {
      if (Object.hasOwn(known, key)) return key as Key;
      throw new Error(`invalid value for --${name}: "${key}"`);
    });
  return {
    count: positive("count"),
    seed: positive("seed"),
    clusters: keysOf("clusters", topologies),
    minutes: positive("minutes"),
    parallel: positive("parallel"),
    kinds: keysOf("only", faults),
    executable: resolve(values.executable),
    hasShortTimeouts: values["short-timeouts"],
    disabled: keysOf("disable", unsafeConfigs),
    help: values.help,
  };
}
