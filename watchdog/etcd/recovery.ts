/**
 * Online recovery in native replication. All pgpools block clients while etcd has a recovery
 * record. Each writes a quiesce record once its clients have disconnected. That record is deleted
 * if it admits clients or its lease expires, so the recovering pgpool can verify at the end that
 * none changed.
 */

import type { MemberRecovery } from "./member.ts";
import type { Step } from "./step.ts";
import { KEYS, type Store } from "./store.ts";

/**
 * Clients are unblocked after this many lease TTLs without etcd. By then the recovery record has
 * expired.
 */
const BLOCK_LEASES = 4;
/** Extra time for peers to write their records. */
const RESPONSE_GRACE_MS = 5000;

// ---------------------------------------------------------------- local recovery

export function startRecovery(step: Step, client: number, number: number): void {
  const { registration, node, self } = step;
  if (registration === undefined) {
    step.answer(client, { kind: "in_transition" });
    return;
  }
  if (registration.store.recovery !== undefined || node.recovery?.isOver === false) {
    step.answer(client, { kind: "bad" });
    return;
  }
  step.write(
    { kind: "recover", client, number },
    [{ key: KEYS.recovery, modified: 0 }],
    [step.put(KEYS.recovery, { by: self, number })],
  );
}

export function onRecoveryStarted(step: Step, client: number, number: number): void {
  const deadline = step.now + Math.max(0, step.rules.recoveryTimeoutS) * 1000 + RESPONSE_GRACE_MS;
  step.node.recovery = { number, client, deadline, held: [], doubt: undefined, isOver: false };
  const members = step.node.store?.nodes ?? [];
  for (const { id, hostname, pgpoolPort } of step.rules.remotes) {
    if (members.some((each) => each.id === id)) continue;
    const message = `"${hostname}:${pgpoolPort}" is unreachable during online recovery`;
    const detail = "the recovered backend will miss any writes made through that pgpool";
    step.log("WARNING", message, detail);
  }
}

/** Responds once all peers have written their records, or on timeout. */
export function watchLocalRecovery(step: Step, store: Store): void {
  const { node, now } = step;
  const { recovery } = node;
  const isOurs = store.recovery?.by === step.self;
  if (recovery === undefined || recovery.isOver) {
    const inProgress = step.isPending("recover") || step.isPending("end");
    if (isOurs && !inProgress) deleteRecoveryRecord(step, store);
    return;
  }
  if (recovery.client === undefined || (!isOurs && now < recovery.deadline)) return;
  const held = quiesceRecords(step, store, recovery.number);
  const isRefused = held.some((record) => record?.isEmpty === false);
  const isHeld = held.every((record) => record?.isEmpty === true);
  if (!isHeld && !isRefused && now < recovery.deadline && recovery.doubt === undefined) return;
  const isSafe = isOurs && isHeld && recovery.doubt === undefined;
  step.answer(recovery.client, { kind: isSafe ? "ok" : "bad" });
  const records = held.flatMap((record) => (record === undefined ? [] : [record]));
  node.recovery = { ...recovery, client: undefined, held: records };
}

/** The record of each other pgpool in the cluster. */
const quiesceRecords = ({ self }: Step, { nodes, held }: Store, number: number) =>
  nodes
    .filter(({ id }) => id !== self)
    .map(({ id }) => held.find((each) => each.key === KEYS.held(id) && each.number === number));

/** Verifies that no pgpool admitted clients or joined since the recovery started. */
export function confirmRecovery(step: Step, client: number, store: Store): void {
  const { recovery } = step.node;
  if (recovery?.isOver !== false || recovery.doubt !== undefined) {
    step.answer(client, { kind: "bad" });
    return;
  }
  const isIn = (
    records: MemberRecovery["held"],
    { key, modified }: MemberRecovery["held"][number],
  ) => records.some((each) => each.key === key && each.modified === modified);
  const lost = recovery.held.find((record) => !isIn(store.held, record));
  const others = quiesceRecords(step, store, recovery.number);
  const isOurs = store.recovery?.number === recovery.number;
  const areHeld = others.every(
    (record) => record?.isEmpty === true && (record.isNew || isIn(recovery.held, record)),
  );
  const isSafe = isOurs && lost === undefined && areHeld;
  const name = store.nodes.find(({ id }) => lost?.key === KEYS.held(id))?.nodeName;
  if (!isSafe) step.node.recovery = { ...recovery, doubt: name ?? "another pgpool" };
  step.answer(client, { kind: isSafe ? "ok" : "bad" });
}

export function endRecovery(step: Step, client: number): void {
  const { node } = step;
  if (node.recovery !== undefined) node.recovery = { ...node.recovery, isOver: true };
  step.answer(client, { kind: "ok" });
}

function deleteRecoveryRecord(step: Step, { recovery }: Store): void {
  if (recovery === undefined) return;
  const { key, modified } = recovery;
  step.write({ kind: "end" }, [{ key, modified }], [{ kind: "delete", key }]);
}

// ---------------------------------------------------------------- remote recovery

export function blockClients(step: Step, store: Store): void {
  const { node, self, now, rules } = step;
  const { recovery } = store;
  const isOther = recovery !== undefined && recovery.by !== self;
  if (!isOther) {
    unblockClients(step);
    const own = store.held.find(({ key }) => key === KEYS.held(self));
    if (own === undefined || step.isPending("held")) return;
    const { key, modified } = own;
    step.write({ kind: "held" }, [{ key, modified }], [{ kind: "delete", key }]);
    return;
  }
  if (node.hold?.number !== recovery.number) {
    const deadline = now + Math.max(0, rules.recoveryTimeoutS) * 1000;
    const isHeld = node.hold !== undefined;
    const isNew = node.state === "JOINING";
    node.hold = { number: recovery.number, deadline, isCounted: isHeld, isNew };
    if (isHeld) return;
    step.log("LOG", `pgpool node ${recovery.by} recovers a backend`, "new clients wait");
    step.emit({ kind: "enter_recovery" });
    return;
  }
  const { deadline, isCounted, isNew } = node.hold;
  const isEmpty = node.clientCount === 0;
  if (!isCounted || (!isEmpty && now < deadline) || step.isPending("held")) return;
  const written = store.held.find(({ key }) => key === KEYS.held(self));
  if (written?.number === recovery.number && (written.isEmpty || !isEmpty)) return;
  const record = { number: recovery.number, isEmpty, isNew };
  step.write(
    { kind: "held" },
    [{ key: KEYS.recovery, modified: recovery.modified }],
    [step.put(KEYS.held(self), record)],
  );
}

/** Unblocks clients after a long etcd outage, since the end of the recovery cannot be observed. */
export function expireClientBlock(step: Step): void {
  const { node, rules, now } = step;
  if (node.hold === undefined || node.place !== undefined) return;
  if (now - node.readAt >= BLOCK_LEASES * rules.leaseSeconds * 1000) unblockClients(step);
}

function unblockClients(step: Step): void {
  if (step.node.hold === undefined) return;
  step.node.hold = undefined;
  step.log("LOG", "online recovery on another pgpool node has finished");
  step.emit({ kind: "leave_recovery" });
}
