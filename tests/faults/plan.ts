/** Derives the faults of a run from its seed. */
import { rngOf } from "../random.ts";
import { type Fault, pick } from "./actions.ts";
import { type FaultKind, faults } from "./faults.ts";
import type { Options } from "./options.ts";
import { type TopologyName, topologies } from "./topologies.ts";

export type PlannedFault = {
  readonly number: number;
  readonly cluster: TopologyName;
  readonly kind: FaultKind;
  readonly seed: number;
};

/** Draws without replacement, so that all pairs of cluster and kind occur equally often. */
export function planFaults({ clusters, kinds, count, seed }: Options): PlannedFault[] {
  const pairs = clusters.flatMap((cluster) =>
    kinds.flatMap((kind) => {
      const { requires = () => true }: Fault = faults[kind];
      return requires(topologies[cluster]) ? [{ cluster, kind }] : [];
    }),
  );
  if (pairs.length === 0) throw new Error("none of these faults applies to these clusters");
  const rng = rngOf(seed);
  let remaining = pairs;
  return Array.from({ length: count }, (_, i) => {
    if (remaining.length === 0) remaining = pairs;
    const pair = pick(remaining, rng);
    remaining = remaining.filter((each) => each !== pair);
    return { number: i + 1, ...pair, seed: rng(2 ** 31) };
  });
}
