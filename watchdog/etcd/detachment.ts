/**
 * The leader writes the status of the backends as soon as it has detached the primary. Each other member
 * writes a record when its pgpool has stopped using that backend.
 */

import { type BackendStatus, isDown } from "../protocol/bodies.ts";
import type { Member } from "./member.ts";
import type { Step } from "./step.ts";
import { type DetachAckRecord, KEYS, type Store } from "./store.ts";

export function confirmDetachment(step: Step, store: Store): void {
  const { detached, modified: revision = 0 } = store.backends ?? {};
  if (detached === undefined || step.isLeader || step.isPending("informed")) return;
  if (!isDown(step.node.backends.status.statuses[detached.node])) return;
  if (hasConfirmed(store, step.self)) return;
  const record: DetachAckRecord = { revision };
  step.write({ kind: "informed" }, [], [step.put(KEYS.informed(step.self), record)]);
}

/** The names of the other members and of the observers that have not confirmed the detachment yet. */
export function unconfirmedMembers({ store }: Member, self: number): readonly string[] {
  if (store === undefined) return [];
  const others = store.nodes.filter(({ id }) => id !== self && !hasConfirmed(store, id));
  const { detached, modified = 0 } = store.backends ?? {};
  const observers = store.observers.filter(({ revision }) => !detached || revision < modified);
  return [...others, ...observers].map(({ nodeName }) => nodeName);
}

/** An observer's cached view of the store. */
export type Observed = Pick<Member, "adopted" | "hasLed"> & { readonly revision: number };

/**
 * Returns the status that an observer should apply, if any. Like a member, it prefers its local
 * status to an etcd that lost data, and the next leader's status to its own unpublished changes.
 */
export function observeStore(
  before: Observed,
  { revision, backends, leader }: Store,
  self: number,
): readonly [Observed, BackendStatus | undefined] {
  const adopted = backends?.modified ?? 0;
  const isSuperseded = before.hasLed && leader !== undefined && leader.node !== self;
  const isNew = revision >= before.revision && (adopted > before.adopted || isSuperseded);
  return [
    { revision, adopted, hasLed: before.hasLed && !isSuperseded },
    isNew ? backends : undefined,
  ];
}

const hasConfirmed = ({ backends, informed }: Store, id: number): boolean =>
  backends?.detached !== undefined &&
  informed.some(({ key, revision }) => key === KEYS.informed(id) && revision === backends.modified);
