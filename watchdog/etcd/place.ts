/**
 * The transitions by which a member joins the cluster and a leader is chosen: its lease, its record, and
 * the record of the leader.
 */

import type { HeldLease } from "./member.ts";
import { type Step, safeUntil } from "./step.ts";
import { hasLiveBackend, KEYS, type LeaderRecord, type NodeRecord, type Store } from "./store.ts";

const RENEW_MS = 1000;
/**
 * The pause after a renewal without an answer. While etcd elects its leader it holds a renewal for a second,
 * whereas one that comes after the election is answered at once.
 */
const RENEW_AGAIN_MS = 200;
export const READ_MS = 2000;
const RETRY_MS = 500;
/** The delay between two candidates, in the order of their priority. */
const RANK_MS = 300;
/**
 * After this many lease times, a record with the same node id cannot be this pgpool's own from before a
 * restart.
 */
const REFUSED_LEASES = 3;

const COMPLAIN_MS = 60_000;
/** The pause after a refused request when this pgpool is not a member. */
const REFUSED_MS = 1000;

/** The record of a leader. `place` differs after a restart. */
type Leading = LeaderRecord & { readonly place: number };

export const isMine = ({ node, self }: Step, leader: LeaderRecord | undefined): boolean =>
  leader?.node === self && (leader as Leading).place === node.place && node.place !== undefined;

/** Leaves the cluster when the lease may end soon. */
export function leaveInTime(step: Step): void {
  const { lease } = step.node;
  if (lease !== undefined && step.now >= safeUntil(lease)) loseEtcd(step, "it does not answer");
}

/** Leaves the cluster, and joins again later with a new lease. The old one is never renewed. */
export function loseEtcd(step: Step, why: string): void {
  const { node } = step;
  if (node.place !== undefined) step.log("WARNING", "the place in etcd is lost", why);
  if (node.recovery !== undefined) {
    const { client } = node.recovery;
    if (client !== undefined) step.answer(client, { kind: "bad" });
    const doubt = step.rules.self.nodeName;
    node.recovery = { ...node.recovery, client: undefined, doubt };
  }
  // A late answer, for example after the process was suspended, must not cause a failover.
  for (const { purpose } of node.pending) {
    if (purpose.kind !== "vote") continue;
    const answer = { kind: "failover_result", result: "TRANSITION" } as const;
    step.answer(purpose.client, answer);
  }
  node.pending = node.pending.filter(
    ({ purpose: { kind } }) => kind !== "vote" && kind !== "order",
  );
  node.lease = undefined;
  node.place = undefined;
  node.isResigning = false;
  node.quorum = -1;
  step.meet("etcd is lost");
}

/**
 * etcd has lost data: it was created again or restored from a backup. The members' own knowledge of the
 * backends counts more than its records.
 */
export function beginAnew(step: Step, store: Store): void {
  const { node } = step;
  const message = "etcd has begun anew, or from an old copy";
  if (node.place === undefined) step.log("WARNING", message);
  else loseEtcd(step, message);
  node.store = store;
  node.heardAt = step.now;
  node.heardUpTo = 0;
  node.adopted = store.backends?.modified ?? 0;
  node.mentioned = node.adopted;
  node.hasNews = true;
  // The old leader may not have noticed this yet, and still have the delegate IP.
  node.restsUntil = step.now + step.rules.leaseSeconds * 1000;
}

/** Warns the operator why this pgpool cannot join. */
export function complain(step: Step, why: string): void {
  const { node, now } = step;
  if (node.place !== undefined || now - (node.complainedAt ?? -COMPLAIN_MS) < COMPLAIN_MS) return;
  node.complainedAt = now;
  step.log("WARNING", "this pgpool has no place in etcd", why);
}

export function waitAfterRefusal({ node, now }: Step): void {
  node.retryAt = node.place === undefined ? now + REFUSED_MS : now;
}

const isRenewalDue = ({ askedAt, sentAt, ms }: HeldLease, now: number): boolean =>
  now - sentAt >= Math.min(RENEW_MS, ms / 6) && now - askedAt >= RENEW_AGAIN_MS;

/** Requests or renews the lease, and reads the records of the others. */
export function keepUp(step: Step): void {
  const { node, now, rules } = step;
  const { lease } = node;
  if (lease === undefined) {
    if (!step.isPending("grant")) {
      step.request({ kind: "grant" }, { kind: "grant", seconds: rules.leaseSeconds });
    }
  } else if (isRenewalDue(lease, now)) {
    // An earlier renewal may still wait for a member of etcd that does not answer.
    node.lease = { ...lease, askedAt: now };
    step.request({ kind: "renew", lease: lease.id }, { kind: "renew", lease: lease.id });
  }
  if (now - node.readAt >= READ_MS && !step.isPending("read")) read(step);
}

export const read = (step: Step): void => step.write({ kind: "read" }, [], []);

/** Writes this pgpool's record. One from before a restart may still exist. */
export function comeIn(step: Step): void {
  const { node, now, rules, self } = step;
  const { store, lease } = node;
  if (node.place !== undefined || lease === undefined || step.isPending("register")) return;
  const present = store?.nodes.find(({ id }) => id === self);
  if (store !== undefined && present?.lease === lease.id) {
    cameIn(step, store); // the answer about the write was lost
    return;
  }
  if (present !== undefined) {
    node.refusedSince ??= now;
    if (now - node.refusedSince >= REFUSED_LEASES * lease.ms) {
      const message = `another pgpool with the node id ${self} is in the cluster`;
      step.log("WARNING", message, "Each has a number of its own in its file pgpool_node_id.");
      node.refusedSince = now;
    }
    if (now - node.readAt >= RETRY_MS && !step.isPending("read")) read(step);
    return;
  }
  node.refusedSince = undefined;
  const { id, nodeName, delegateIp, priority } = rules.self;
  const record: NodeRecord = { id, nodeName, delegateIp, priority, lease: lease.id };
  step.write(
    { kind: "register" },
    [{ key: KEYS.node(id), modified: 0 }],
    [step.put(KEYS.node(id), record)],
  );
}

/** This pgpool has a record now, and is a member. */
export function cameIn(step: Step, store: Store): void {
  const { node, self, rules } = step;
  const own = store.nodes.find(({ id }) => id === self);
  if (own === undefined || own.lease !== node.lease?.id) return;
  const isFirst = node.heardUpTo === 0 && store.nodes.length === 1;
  // The last leader's status of the backends counts, but a status without a live backend would be useless.
  if (isFirst && (rules.discardsStatus || !hasLiveBackend(store))) {
    node.adopted = store.backends?.modified ?? 0;
    node.hasNews = true;
  }
  node.complainedAt = undefined;
  node.place = own.modified;
  node.heardUpTo = own.modified;
}

/** Becomes the leader, a standby or a candidate, according to the records in etcd. */
export function takePlace(step: Step): void {
  const { node, now, self } = step;
  const { placed } = step;
  if (placed === undefined) return;
  const { store, place } = placed;
  if (store.nodes.find(({ id }) => id === self)?.modified !== place) {
    loseEtcd(step, "its lease has ended");
    return;
  }
  if (store.leader !== undefined) {
    node.vacantSince = undefined;
    if (!isMine(step, store.leader)) follow(step, store);
    else if (!node.isResigning) lead(step, store);
    return;
  }
  node.isResigning = false;
  step.meet("nobody leads"); // another program has removed the record
  node.vacantSince ??= now;
  const isDue = now >= node.vacantSince + RANK_MS * rankOf(step, store) && now >= node.restsUntil;
  if (!isDue || step.isPending("stand")) return;
  const record: Leading = { node: self, delegateIp: step.rules.self.delegateIp, place };
  step.write(
    { kind: "stand" },
    [
      { key: KEYS.leader, modified: 0 },
      { key: KEYS.node(self), modified: place },
    ],
    [step.put(KEYS.leader, record)],
  );
}

/** The number of members before this one, by wd_priority and then by node id. */
function rankOf({ self }: Step, { nodes }: Store): number {
  const order = nodes.toSorted((a, b) => b.priority - a.priority || a.id - b.id);
  return order.findIndex(({ id }) => id === self);
}

/**
 * Takes over the new leader's status of the backends, even if this pgpool has written or read that record
 * before: as the leader it may have changed a backend since, without etcd.
 */
function follow(step: Step, store: Store): void {
  const { node } = step;
  const { hasLed } = node;
  node.isResigning = false;
  node.hasLed = false;
  node.hasNews = false;
  if (!step.meet("another one leads") && !hasLed) return;
  node.adopted = 0;
  node.mentioned = store.backends?.modified ?? 0;
  step.notify("state_changed");
}

function lead(step: Step, store: Store): void {
  const { node } = step;
  if (step.meet("it leads")) {
    step.log("LOG", "I am the cluster leader node");
    node.hasLed = true;
    node.doubtful = [];
    node.isMoving = false;
    // It may have a newer status of the backends from an earlier time as leader, unless another leader has
    // written one since.
    node.hasNews = (node.hasNews && step.isInformed) || store.backends === undefined;
    node.quorum = step.quorumWith(store.nodes.length - 1);
    step.notify("state_changed");
    return;
  }
  const quorum = step.quorumWith(store.nodes.length - 1);
  if (quorum === node.quorum) return;
  node.quorum = quorum;
  step.notify("quorum_changed");
}

/** Resigns as leader: takes down the delegate IP, and then removes the record. */
export function resign(step: Step, restMs: number): void {
  step.node.isResigning = true;
  step.node.restsUntil = step.now + restMs;
  step.meet("it resigns");
}

export function released(step: Step): void {
  const { placed, node } = step;
  if (placed === undefined || !node.isResigning || step.isPending("resign")) return;
  if (!isMine(step, placed.store.leader)) return;
  step.write({ kind: "resign" }, [step.asLeader], [{ kind: "delete", key: KEYS.leader }]);
}
