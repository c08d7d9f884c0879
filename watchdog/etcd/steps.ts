/**
 * The state machine of an etcd-backed watchdog: maps a member, an event and the time to a new
 * member and its effects. States are in `MEMBER_TRANSITIONS` (step.ts).
 */

import { isNewDetachment } from "../election/backends.ts";
import { argumentOf, CLUSTER_COMMANDS, effectOf, FOLLOW_LOCK } from "../election/ipc_requests.ts";
import type { BackendView } from "../election/node.ts";
import { isDown, NO_SECRETS } from "../protocol/bodies.ts";
import type { IpcCommand, ListedNode, NodeList } from "../protocol/ipc.ts";
import { stateNumber } from "../protocol/states.ts";
import { confirmDetachment } from "./detachment.ts";
import type {
  Member,
  MemberEffect,
  MemberEvent,
  MemberNode,
  MemberRules,
  MemberState,
  PendingRequest,
} from "./member.ts";
import {
  backOff,
  checkLeaseExpiry,
  isLocalLeader,
  keepAlive,
  onDelegateIpReleased,
  onEtcdLost,
  onEtcdReset,
  onRegistered,
  read,
  register,
  updateRole,
  warnNotRegistered,
} from "./membership.ts";
import {
  blockClients,
  confirmRecovery,
  endRecovery,
  expireClientBlock,
  onRecoveryStarted,
  startRecovery,
  watchLocalRecovery,
} from "./recovery.ts";
import { Step } from "./step.ts";
import {
  type BackendsRecord,
  type CommandRecord,
  isLive,
  KEYS,
  type Store,
  type StoreResponse,
  storeOf,
} from "./store.ts";
import {
  claimTasks,
  cleanUp,
  onClaimResult,
  onVotes,
  onVoteWritten,
  trackAges,
  vote,
} from "./votes.ts";

/** Handles one event without mutating its arguments. Effects must be executed in order. */
export function stepMember(
  rules: MemberRules,
  before: Member,
  event: MemberEvent,
  now: number,
): readonly [Member, readonly MemberEffect[]] {
  const step = new Step(rules, before, now);
  if (before.state === "SHUTDOWN") {
    if (event.kind === "ask") step.answer(event.client, { kind: "bad" });
    return [before, step.effects];
  }
  // Much time may have passed since the last event, for example if the process was suspended.
  checkLeaseExpiry(step);
  dispatch(step, event);
  const isRefused = event.kind === "answer" && event.answer.kind === "failed";
  if (isRefused) backOff(step);
  else if (step.node.state !== "SHUTDOWN" && now >= step.node.retryAt) reconcile(step);
  return [step.node, step.effects];
}

function dispatch(step: Step, event: MemberEvent): void {
  const { node } = step;
  switch (event.kind) {
    case "start":
    case "tick":
      return;
    case "changed":
      read(step);
      return;
    case "answer": {
      const pending = node.pending.find(({ id }) => id === event.id);
      node.pending = node.pending.filter(({ id }) => id !== event.id);
      if (pending !== undefined) onResponse(step, pending, event.answer);
      return;
    }
    case "ask":
      handleIpcCommand(step, event.client, event.command);
      return;
    case "client_gone":
      return; // the response will be discarded
    case "backends":
      updateBackends(step, event.view);
      return;
    case "client_count":
      node.clientCount = event.count;
      if (node.hold !== undefined) node.hold = { ...node.hold, isCounted: true };
      return;
    case "released":
      onDelegateIpReleased(step);
      return;
    case "stop":
      step.transition("stopped");
  }
}

/** Starts whatever the current state requires and is not already in progress. */
function reconcile(step: Step): void {
  keepAlive(step);
  register(step);
  expireClientBlock(step);
  const { registration } = step;
  if (registration === undefined) return;
  const { store } = registration;
  // A member that joins during a recovery must block clients from the start.
  blockClients(step, store);
  updateRole(step);
  if (step.registration === undefined) return;
  watchLocalRecovery(step, store);
  claimTasks(step, store);
  publish(step, store);
  confirmDetachment(step, store);
  cleanUp(step, store);
}

// ---------------------------------------------------------------- etcd responses

function onResponse(
  step: Step,
  { purpose, sentAt }: PendingRequest,
  response: StoreResponse,
): void {
  const { node } = step;
  if (response.kind === "granted") {
    if (node.lease !== undefined) return;
    const { lease: id, seconds } = response;
    node.lease = { id, sentAt, ms: seconds * 1000, askedAt: sentAt };
    checkLeaseExpiry(step);
    return;
  }
  if (response.kind === "renewed") {
    const { lease } = node;
    if (lease === undefined || purpose.kind !== "renew" || purpose.lease !== lease.id) return;
    if (response.seconds === 0) onEtcdLost(step, "its lease has expired");
    else node.lease = { ...lease, sentAt: Math.max(lease.sentAt, sentAt) };
    return;
  }
  const isDone = response.kind === "written" ? response.isDone : undefined;
  if (response.kind === "failed") warnNotRegistered(step, response.why);
  if (response.kind === "written") {
    const lastReadAt = node.readAt;
    node.readAt = Math.max(lastReadAt, sentAt);
    const isKnown = response.contents.revision === node.store?.revision;
    const store = isKnown && node.store ? node.store : storeOf(response.contents);
    const isOlder = store.revision < (node.store?.revision ?? 0);
    if (isOlder && sentAt > node.heardAt) onEtcdReset(step, store);
    // Responses may arrive out of order.
    if (!isOlder) node.store = store;
    if (!isOlder) node.heardAt = step.now;
    if (!isOlder) trackAges(step, store, lastReadAt, purpose);
    if (purpose.kind === "register" && isDone === true) onRegistered(step, store);
    if (purpose.kind === "publish" && isDone === true) {
      node.adopted = store.backends?.modified ?? node.adopted;
    }
    processRecords(step, node.store ?? store);
  }
  completeRequest(step, purpose, isDone);
}

function completeRequest(
  step: Step,
  purpose: PendingRequest["purpose"],
  isDone: boolean | undefined,
): void {
  const { node } = step;
  const { store } = node;
  switch (purpose.kind) {
    case "vote":
      onVoteWritten(step, purpose, isDone);
      return;
    case "order":
      onClaimResult(step, purpose, isDone);
      return;
    case "recover":
      if (isDone !== false) onRecoveryStarted(step, purpose.client, purpose.number);
      else step.answer(purpose.client, { kind: "bad" });
      return;
    case "confirm":
      if (isDone === true && store !== undefined) confirmRecovery(step, purpose.client, store);
      else step.answer(purpose.client, { kind: "bad" });
      return;
    case "command":
      step.answer(purpose.client, { kind: isDone === true ? "ok" : "bad" });
      return;
    case "leader_data":
      respondWithBackends(step, purpose.client, isDone === true ? store : undefined);
      return;
    case "publish":
      if (isDone !== true) node.hasNews = node.state !== "STANDBY";
      return;
    case "resign":
      if (isDone === undefined) onDelegateIpReleased(step);
      return;
    default:
  }
}

/** Handles new records of the other members. */
function processRecords(step: Step, store: Store): void {
  const { node, self } = step;
  if (node.place === undefined) return;
  const gone = node.known.filter(({ id }) => !store.nodes.some((each) => each.id === id));
  node.known = [...store.nodes, ...gone];
  onVotes(step, store);
  for (const { by, name, args, modified } of store.commands) {
    if (modified <= node.heardUpTo || by === self) continue;
    step.log("LOG", `processing the command ${name} of pgpool node ${by}`);
    const effect = effectOf({ ...NO_SECRETS, name, args });
    if (effect !== undefined) step.emit(effect);
  }
  node.heardUpTo = Math.max(node.heardUpTo, store.revision);
  const stored = store.backends?.modified ?? 0;
  if ((step.isLeader && isWriting(step)) || stored <= Math.max(node.adopted, node.mentioned))
    return;
  node.mentioned = stored;
  step.notify("sync_backends");
}

// ---------------------------------------------------------------- local requests

function handleIpcCommand(step: Step, client: number, command: IpcCommand): void {
  const { node } = step;
  switch (command.kind) {
    case "register":
      step.answer(client, { kind: "kept_open" });
      return;
    case "node_status":
      step.answer(client, { kind: "silence" }); // etcd shows which pgpools are alive
      return;
    case "node_list":
      step.answer(client, { kind: "node_list", list: nodeList(step, command.node) });
      return;
    case "variable": {
      const values = {
        state: stateNumber(node.state),
        quorum: quorumOf(step),
        escalated: step.isLeader,
      };
      step.answer(client, { kind: "variable", value: values[command.variable] });
      return;
    }
    case "failover":
      vote(step, client, command.call);
      return;
    case "failover_indication":
      node.isMoving = command.begins;
      if (!command.begins) markDirty(step);
      step.answer(client, {
        kind: "failover_result",
        result: step.isLeader ? "PROCEED" : "NOT_ALLOWED",
      });
      return;
    case "leader_data":
      if (step.registration === undefined) respondWithBackends(step, client, undefined);
      else step.write({ kind: "leader_data", client }, [], []);
      return;
    case "recovery":
      handleRecoveryRequest(step, client, command.call.name, command.call.flags);
      return;
    case "cluster_command":
      broadcastCommand(step, client, command.command);
  }
}

function handleRecoveryRequest(step: Step, client: number, name: string, number: number): void {
  switch (name) {
    case "START_RECOVERY":
      startRecovery(step, client, number);
      return;
    case "CONFIRM_RECOVERY":
      step.write({ kind: "confirm", client }, [], []);
      return;
    case "END_RECOVERY":
      endRecovery(step, client);
      return;
    default:
      step.answer(client, { kind: "bad" });
  }
}

type ClusterCommand = Extract<IpcCommand, { readonly kind: "cluster_command" }>["command"];

/** The sender executes the command locally itself. */
function broadcastCommand(step: Step, client: number, { name, args }: ClusterCommand): void {
  const { registration, node, self } = step;
  if (!CLUSTER_COMMANDS.includes(name)) {
    step.answer(client, { kind: "unknown_command" });
    return;
  }
  const begins = argumentOf(args, "LockingOperation")?.toLowerCase() === "acquire";
  if (name === FOLLOW_LOCK) node.follows = begins;
  if (registration === undefined || (name === FOLLOW_LOCK && !step.isLeader)) {
    step.answer(client, { kind: "bad" });
    return;
  }
  const purpose = { kind: "command", client } as const;
  if (name === FOLLOW_LOCK) {
    const key = KEYS.following;
    const change = begins ? step.put(key, { by: self }) : ({ kind: "delete", key } as const);
    step.write(purpose, [step.leaderCondition], [change]);
    return;
  }
  // The record has no lease, so that all members see it even after this pgpool has stopped. The leader
  // removes it.
  const key = KEYS.command(`${self}-${registration.place}-${node.lastId}`);
  const value = JSON.stringify({ by: self, name, args } satisfies CommandRecord);
  step.write(purpose, [], [{ kind: "put", key, value, lease: undefined }]);
}

/** -2 without a leader. */
const quorumOf = (step: Step): number => {
  const { registration } = step;
  if (registration?.store.leader === undefined) return -2;
  return step.quorumWith(registration.store.nodes.length - 1);
};

/** All nodes for a negative id. */
function nodeList(step: Step, id: number): NodeList {
  const { node, rules, self } = step;
  const { store } = node;
  const alive = node.place === undefined ? [] : (store?.nodes ?? []);
  const leader = node.place === undefined ? undefined : store?.leader?.node;
  const stateOf = (other: number): MemberState | "LOST" | "DEAD" => {
    if (other === self) return node.state;
    if (alive.some((each) => each.id === other)) return other === leader ? "LEADER" : "STANDBY";
    return node.known.some((each) => each.id === other) ? "LOST" : "DEAD";
  };
  const all = [rules.self, ...rules.remotes].map((settings): ListedNode => {
    const record =
      settings.id === self ? rules.self : node.known.find((each) => each.id === settings.id);
    return {
      id: settings.id,
      state: stateOf(settings.id),
      membership: "MEMBER",
      nodeName: record?.nodeName ?? "",
      hostName: settings.hostname,
      delegateIp: record?.delegateIp ?? "",
      wdPort: settings.wdPort,
      pgpoolPort: settings.pgpoolPort,
      priority: record?.priority ?? 0,
      lifecheckStarted: alive.some((each) => each.id === settings.id),
    };
  });
  const chosen = id < 0 ? all : all.filter((each) => each.id === id);
  return {
    remoteCount: rules.remotes.length,
    memberRemoteCount: rules.remotes.length,
    votesNeeded: step.votesNeeded,
    quorumStatus: quorumOf(step),
    aliveNodeCount: Math.max(0, alive.length - 1),
    escalated: step.isLeader,
    leader: all.find((each) => each.id === leader),
    nodes: chosen.length > 0 ? chosen : undefined,
  };
}

// ---------------------------------------------------------------- backends

function updateBackends(step: Step, view: BackendView): void {
  const { node } = step;
  const before = node.backends.status.statuses;
  if (isNewDetachment(node.backends, view)) markDirty(step);
  node.backends = view;
  if (node.state === "JOINING" || node.state === "STANDBY") return; // only the leader counts changes
  node.changes = view.status.statuses.map((status, id) => {
    const isChanged = isDown(status) !== isDown(before[id]);
    return (node.changes[id] ?? 0) + (isChanged ? 1 : 0);
  });
}

/** A leader that has not applied its predecessor's status would overwrite it with a stale one. */
function markDirty(step: Step): void {
  if (step.isLeader) step.node.hasNews = step.isUpToDate || isWriting(step);
}

/** The record in etcd may be this leader's own write, with the response still pending. */
const isWriting = (step: Step): boolean => step.node.hasNews || step.isPending("publish");

/** The leader writes the status of the backends after each failover, and when it has detached the primary. */
function publish(step: Step, store: Store): void {
  const { node, rules } = step;
  const canWait = node.isMoving && node.backends.status.detached === undefined;
  if (!step.isLeader || !node.hasNews || canWait || step.isPending("publish")) return;
  if (!isLocalLeader(step, store.leader)) return;
  node.hasNews = false;
  if (store.backends !== undefined && isSameStatus(store.backends, node)) {
    node.adopted = store.backends.modified;
    return;
  }
  const { nodeName } = rules.self;
  const record: BackendsRecord = { ...node.backends.status, nodeName, changes: node.changes };
  const value = JSON.stringify(record);
  const change = { kind: "put", key: KEYS.backends, value, lease: undefined } as const;
  step.write({ kind: "publish" }, [step.leaderCondition], [change]);
}

const isSameStatus = (
  stored: BackendsRecord,
  { backends: { status }, changes }: MemberNode,
): boolean =>
  stored.primary === status.primary &&
  stored.detached?.node === status.detached?.node &&
  stored.unreplaced?.node === status.unreplaced?.node &&
  stored.rejoinable?.join() === status.rejoinable?.join() &&
  stored.statuses.length === status.statuses.length &&
  status.statuses.every(
    (local, id) =>
      // "waiting" and "up" are equivalent for peers.
      (local === stored.statuses[id] || (isLive(local) && isLive(stored.statuses[id]))) &&
      changes[id] === stored.changes[id],
  );

const NO_PRIMARY = -1;
const NOT_SEARCHED = -2;

/**
 * Whether this pgpool has just been started, and no other one leads. Another server may have been promoted
 * since the last leader wrote its record, so this pgpool must search for the primary.
 */
const isColdStart = ({ node, self }: Step, { leader }: Store): boolean =>
  node.backends.status.primary === NOT_SEARCHED && (leader === undefined || leader.node === self);

function respondWithBackends(step: Step, client: number, store: Store | undefined): void {
  const { node } = step;
  const { backends } = store ?? {};
  if (store === undefined) node.mentioned = node.adopted; // a newer status causes another notification
  if (store === undefined || (backends === undefined && !step.isLeader)) {
    step.answer(client, { kind: "in_transition" });
  } else if (
    backends === undefined ||
    (step.isLeader && (backends.modified <= node.adopted || isWriting(step)))
  ) {
    // The leader's status is authoritative. It may have changed during an etcd outage or since the
    // last write.
    node.hasNews ||= step.isLeader;
    step.answer(client, { kind: "ok" });
  } else {
    node.adopted = backends.modified;
    node.changes = backends.changes;
    node.hasNews = false; // this pgpool's own status is older
    const { statuses, nodeName, detached, unreplaced, rejoinable, retired } = backends;
    const isOld = isColdStart(step, store);
    const primary = isOld ? NO_PRIMARY : backends.primary;
    // The former primary may also be starting, so treat an old failover like an admin command and
    // do not repeat it.
    const age = isOld && { byOperator: true };
    const status = {
      ...{ statuses, primary, nodeName },
      ...(rejoinable && { rejoinable }),
      ...(retired && { retired }),
      ...(detached && { detached: { ...detached, ...age } }),
      ...(unreplaced && { unreplaced: { ...unreplaced, ...age } }),
    };
    step.answer(client, { kind: "backend_status", status });
  }
}
