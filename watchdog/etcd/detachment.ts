/**
 * The leader writes the status of the backends as soon as it has detached the primary. Each other member
 * writes a record when its pgpool has stopped using that backend.
 */

import { isDown } from "../bodies.ts";
import type { Member } from "./member.ts";
import type { Step } from "./step.ts";
import { type InformedRecord, KEYS, type Store } from "./store.ts";

export function confirmDetachment(step: Step, store: Store): void {
  const { detached, modified: revision = 0 } = store.backends ?? {};
  if (detached === undefined || step.isLeader || step.isPending("informed")) return;
  if (!isDown(step.node.backends.status.statuses[detached.node])) return;
  if (isInformed(store, step.self)) return;
  const record: InformedRecord = { revision };
  step.write({ kind: "informed" }, [], [step.put(KEYS.informed(step.self), record)]);
}

/** The names of the other members that have not confirmed the detachment yet. */
export function uninformedMembers({ store }: Member, self: number): readonly string[] {
  if (store === undefined) return [];
  const others = store.nodes.filter(({ id }) => id !== self && !isInformed(store, id));
  return others.map(({ nodeName }) => nodeName);
}

const isInformed = ({ backends, informed }: Store, id: number): boolean =>
  backends?.detached !== undefined &&
  informed.some(({ key, revision }) => key === KEYS.informed(id) && revision === backends.modified);
