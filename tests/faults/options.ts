/** The command line of `npm run faults`. */
import { parseArgs } from "node:util";
import { unsafeConfigs } from "./cluster.ts";
import { faults } from "./faults.ts";
import { topologies } from "./topologies.ts";

export const usage = `usage: npm run faults -- [options]
  --count N        number of faults (default 300)
  --seed N         determines their order, targets and durations (default 1)
  --clusters NAMES comma-separated clusters (default all)
  --minutes N      fail if faults remain after this time (default 60)
  --only KINDS     comma-separated kinds of fault (default all)
  --disable NAMES  comma-separated safeguards to disable; the run should then fail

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
      minutes: { type: "string", default: "60" },
      only: { type: "string", default: Object.keys(faults).join() },
      disable: { type: "string" },
      help: { type: "boolean", default: false },
    },
  });
  const positive = (name: "count" | "seed" | "minutes") => {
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
    kinds: keysOf("only", faults),
    disabled: keysOf("disable", unsafeConfigs),
    help: values.help,
  };
}
