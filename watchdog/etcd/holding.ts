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
const HOLD_LEASES = 4;
/** Extra time for peers to write their records. */
const ANSWER_MS = 5000;

// ---------------------------------------------------------------- local recovery

export function startRecovery(step: Step, client: number, number: number): void {
  const { placed, node, self } = step;
  if (placed === undefined) {
    step.answer(client, { kind: "in_transition" });
    return;
  }
  if (placed.store.recovery !== undefined || node.recovery?.isOver === false) {
    step.answer(client, { kind: "bad" });
    return;
  }
  step.write(
    { kind: "recover", client, number },
    [{ key: KEYS.recovery, modified: 0 }],
    [step.put(KEYS.recovery, { by: self, number })],
  );
}

export function startedRecovery(step: Step, client: number, number: number): void {
  const deadline = step.now + Math.max(0, step.rules.recoveryTimeoutS) * 1000 + ANSWER_MS;
  step.node.recovery = { number, client, deadline, held: [], doubt: undefined, isOver: false };
  const there = step.node.store?.nodes ?? [];
  for (const { id, hostname, pgpoolPort } of step.rules.remotes) {
    if (there.some((each) => each.id === id)) continue;
    const message = `"${hostname}:${pgpoolPort}" is out of sight while a backend is recovered`;
    const detail = "what clients of it, if it has any, write meanwhile the backend will lack";
    step.log("WARNING", message, detail);
  }
}

/** Responds once all peers have written their records, or on timeout. */
export function watchOwnRecovery(step: Step, store: Store): void {
  const { node, now } = step;
  const { recovery } = node;
  const isOurs = store.recovery?.by === step.self;
  if (recovery === undefined || recovery.isOver) {
    const isUnderWay = step.isPending("recover") || step.isPending("end");
    if (isOurs && !isUnderWay) endRecord(step, store);
    return;
  }
  if (recovery.client === undefined || (!isOurs && now < recovery.deadline)) return;
  const held = heldFor(step, store, recovery.number);
  const isRefused = held.some((record) => record?.isEmpty === false);
  const isHeld = held.every((record) => record?.isEmpty === true);
  if (!isHeld && !isRefused && now < recovery.deadline && recovery.doubt === undefined) return;
  const isSound = isOurs && isHeld && recovery.doubt === undefined;
  step.answer(recovery.client, { kind: isSound ? "ok" : "bad" });
  const records = held.flatMap((record) => (record === undefined ? [] : [record]));
  node.recovery = { ...recovery, client: undefined, held: records };
}

/** The record of each other pgpool in the cluster. */
const heldFor = ({ self }: Step, { nodes, held }: Store, number: number) =>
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
  const others = heldFor(step, store, recovery.number);
  const isOurs = store.recovery?.number === recovery.number;
  const areHeld = others.every(
    (record) => record?.isEmpty === true && (record.isNew || isIn(recovery.held, record)),
  );
  const isSound = isOurs && lost === undefined && areHeld;
  const name = store.nodes.find(({ id }) => lost?.key === KEYS.held(id))?.nodeName;
  if (!isSound) step.node.recovery = { ...recovery, doubt: name ?? "another pgpool" };
  step.answer(client, { kind: isSound ? "ok" : "bad" });
}

export function endRecovery(step: Step, client: number): void {
  const { node } = step;
  if (node.recovery !== undefined) node.recovery = { ...node.recovery, isOver: true };
  step.answer(client, { kind: "ok" });
}

function endRecord(step: Step, { recovery }: Store): void {
  if (recovery === undefined) return;
  const { key, modified } = recovery;
  step.write({ kind: "end" }, [{ key, modified }], [{ kind: "delete", key }]);
}

// ---------------------------------------------------------------- remote recovery

export function holdClients(step: Step, store: Store): void {
  const { node, self, now, rules } = step;
  const { recovery } = store;
  const isOther = recovery !== undefined && recovery.by !== self;
  if (!isOther) {
    letIn(step);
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
    step.act({ kind: "enter_recovery" });
    return;
  }
  const { deadline, isCounted, isNew } = node.hold;
  const isEmpty = node.clientCount === 0;
  if (!isCounted || (!isEmpty && now < deadline) || step.isPending("held")) return;
  const said = store.held.find(({ key }) => key === KEYS.held(self));
  if (said?.number === recovery.number && (said.isEmpty || !isEmpty)) return;
  const record = { number: recovery.number, isEmpty, isNew };
  step.write(
    { kind: "held" },
    [{ key: KEYS.recovery, modified: recovery.modified }],
    [step.put(KEYS.held(self), record)],
  );
}

/** Unblocks clients after a long etcd outage, since the end of the recovery cannot be observed. */
export function holdNoLonger(step: Step): void {
  const { node, rules, now } = step;
  if (node.hold === undefined || node.place !== undefined) return;
  if (now - node.readAt >= HOLD_LEASES * rules.leaseSeconds * 1000) letIn(step);
}

function letIn(step: Step): void {
  if (step.node.hold === undefined) return;
  step.node.hold = undefined;
  step.log("LOG", "another node's recovery of a backend is over");
  step.act({ kind: "leave_recovery" });
}
