/** Membership and leader election in etcd: the lease, the member record and the leader record. */

import type { HeldLease } from "./member.ts";
import { type Step, safeUntil } from "./step.ts";
import { hasLiveBackend, KEYS, type LeaderRecord, type NodeRecord, type Store } from "./store.ts";

const RENEW_MS = 1000;
/**
 * Retry delay for a pending renewal. During its own election etcd delays a renewal for a second,
 * but serves one sent after the election immediately.
 */
const RENEW_RETRY_MS = 200;
export const READ_MS = 2000;
const RETRY_MS = 500;
/** Staggers candidates by priority. */
const RANK_MS = 300;
/**
 * After this many lease TTLs, a record with the same node id cannot be left over from a restart.
 */
const REFUSED_LEASES = 3;

const WARN_INTERVAL_MS = 60_000;
/** Backoff after a failed request while unregistered. */
const REFUSED_MS = 1000;

export const isLocalLeader = ({ node, self }: Step, leader: LeaderRecord | undefined): boolean =>
  leader?.node === self && leader.place === node.place && node.place !== undefined;

/** Leaves the cluster before the lease can expire. */
export function checkLeaseExpiry(step: Step): void {
  const { lease } = step.node;
  if (lease !== undefined && step.now >= safeUntil(lease)) onEtcdLost(step, "it does not respond");
}

/** Leaves the cluster, and joins again later with a new lease. The old one is never renewed. */
export function onEtcdLost(step: Step, why: string): void {
  const { node } = step;
  if (node.place !== undefined) step.log("WARNING", "etcd membership is lost", why);
  if (node.recovery !== undefined) {
    const { client } = node.recovery;
    if (client !== undefined) step.answer(client, { kind: "bad" });
    const doubt = step.rules.self.nodeName;
    node.recovery = { ...node.recovery, client: undefined, doubt };
  }
  // A late response, for example after the process was suspended, must not trigger a failover.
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
  step.transition("etcd lost");
}

/**
 * etcd lost data: it was recreated or restored from a backup. The members' backend status takes
 * precedence over its records.
 */
export function onEtcdReset(step: Step, store: Store): void {
  const { node } = step;
  const message = "etcd was reset or restored from a backup";
  if (node.place === undefined) step.log("WARNING", message);
  else onEtcdLost(step, message);
  node.store = store;
  node.heardAt = step.now;
  node.heardUpTo = 0;
  node.adopted = store.backends?.modified ?? 0;
  node.mentioned = node.adopted;
  node.hasNews = true;
  // The old leader may not have noticed this yet, and still have the delegate IP.
  node.restsUntil = step.now + step.rules.leaseSeconds * 1000;
}

export function warnNotRegistered(step: Step, why: string): void {
  const { node, now } = step;
  if (node.place !== undefined || now - (node.complainedAt ?? -WARN_INTERVAL_MS) < WARN_INTERVAL_MS)
    return;
  node.complainedAt = now;
  step.log("WARNING", "this pgpool is not registered in etcd", why);
}

export function backOff({ node, now }: Step): void {
  node.retryAt = node.place === undefined ? now + REFUSED_MS : now;
}

const isRenewalDue = ({ askedAt, sentAt, ms }: HeldLease, now: number): boolean =>
  now - sentAt >= Math.min(RENEW_MS, ms / 6) && now - askedAt >= RENEW_RETRY_MS;

/** Requests or renews the lease, and reads the records of the others. */
export function keepAlive(step: Step): void {
  const { node, now, rules } = step;
  const { lease } = node;
  if (lease === undefined) {
    if (!step.isPending("grant")) {
      step.request({ kind: "grant" }, { kind: "grant", seconds: rules.leaseSeconds });
    }
  } else if (isRenewalDue(lease, now)) {
    // An earlier renewal may still be stuck on an unresponsive endpoint.
    node.lease = { ...lease, askedAt: now };
    step.request({ kind: "renew", lease: lease.id }, { kind: "renew", lease: lease.id });
  }
  if (now - node.readAt >= READ_MS && !step.isPending("read")) read(step);
}

export const read = (step: Step): void => step.write({ kind: "read" }, [], []);

/** Writes this pgpool's record. One from before a restart may still exist. */
export function register(step: Step): void {
  const { node, now, rules, self } = step;
  const { store, lease } = node;
  if (node.place !== undefined || lease === undefined || step.isPending("register")) return;
  const existing = store?.nodes.find(({ id }) => id === self);
  if (store !== undefined && existing?.lease === lease.id) {
    onRegistered(step, store); // the response to the write was lost
    return;
  }
  if (existing !== undefined) {
    node.refusedSince ??= now;
    if (now - node.refusedSince >= REFUSED_LEASES * lease.ms) {
      const message = `another pgpool with the node id ${self} is in the cluster`;
      step.log("WARNING", message, "Give each pgpool a unique ID in its pgpool_node_id file.");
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

export function onRegistered(step: Step, store: Store): void {
  const { node, self, rules } = step;
  const own = store.nodes.find(({ id }) => id === self);
  if (own === undefined || own.lease !== node.lease?.id) return;
  const isFirst = node.heardUpTo === 0 && store.nodes.length === 1;
  // Use the last leader's backend status, unless it has no live backend.
  if (isFirst && (rules.discardsStatus || !hasLiveBackend(store))) {
    node.adopted = store.backends?.modified ?? 0;
    node.hasNews = true;
  }
  node.complainedAt = undefined;
  node.place = own.modified;
  node.heardUpTo = own.modified;
}

/** Becomes the leader, a standby or a candidate, according to the records in etcd. */
export function updateRole(step: Step): void {
  const { node, now, self } = step;
  const { registration } = step;
  if (registration === undefined) return;
  const { store, place } = registration;
  if (store.nodes.find(({ id }) => id === self)?.modified !== place) {
    onEtcdLost(step, "its lease has expired");
    return;
  }
  if (store.leader !== undefined) {
    node.vacantSince = undefined;
    if (!isLocalLeader(step, store.leader)) becomeStandby(step, store);
    else if (!node.isResigning) becomeLeader(step, store);
    return;
  }
  node.isResigning = false;
  step.transition("no leader"); // the record was deleted externally
  node.vacantSince ??= now;
  const isDue = now >= node.vacantSince + RANK_MS * rankOf(step, store) && now >= node.restsUntil;
  if (!isDue || step.isPending("stand")) return;
  const record: LeaderRecord = { node: self, delegateIp: step.rules.self.delegateIp, place };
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
 * Syncs the new leader's backend status even if that record was seen before: as leader, this pgpool
 * may have changed a backend while etcd was unreachable.
 */
function becomeStandby(step: Step, store: Store): void {
  const { node } = step;
  const { hasLed } = node;
  node.isResigning = false;
  node.hasLed = false;
  node.hasNews = false;
  if (!step.transition("peer elected") && !hasLed) return;
  node.adopted = 0;
  node.mentioned = store.backends?.modified ?? 0;
  step.notify("state_changed");
}

function becomeLeader(step: Step, store: Store): void {
  const { node } = step;
  if (step.transition("elected")) {
    step.log("LOG", "I am the cluster leader node");
    node.hasLed = true;
    node.doubtful = [];
    node.isMoving = false;
    // It may have a newer status of the backends from an earlier time as leader, unless another leader has
    // written one since.
    node.hasNews = (node.hasNews && step.isUpToDate) || store.backends === undefined;
    node.quorum = step.quorumWith(store.nodes.length - 1);
    step.notify("state_changed");
    step.notify("quorum_changed");
    return;
  }
  const quorum = step.quorumWith(store.nodes.length - 1);
  if (quorum === node.quorum) return;
  node.quorum = quorum;
  step.notify("quorum_changed");
}

/** Resigns as leader: takes down the delegate IP, and then removes the record. */
export function resign(step: Step, cooldownMs: number): void {
  step.node.isResigning = true;
  step.node.restsUntil = step.now + cooldownMs;
  step.transition("resigned");
}

export function onDelegateIpReleased(step: Step): void {
  const { registration, node } = step;
  if (registration === undefined || !node.isResigning || step.isPending("resign")) return;
  if (!isLocalLeader(step, registration.store.leader)) return;
  step.write({ kind: "resign" }, [step.leaderCondition], [{ kind: "delete", key: KEYS.leader }]);
}
