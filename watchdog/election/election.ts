/**
 * The watchdog state machine: maps a node, an event and the time to a new node and its effects. A
 * node passes through LOADING, JOINING and INITIALIZING to LEADER or STANDBY, using a single state
 * timer. packets.ts handles received packets; outcomes.ts handles responses to commands.
 */

import { isActive, type StateName } from "../protocol/states.ts";
import { updateBackends } from "./detachment.ts";
import { ElectionStep, TIMES } from "./election_step.ts";
import { dropOldVotes, handleIpcCommand, reportStatus, requestFollowLock } from "./ipc_requests.ts";
import type { Remote, Watchdog, WatchdogEffect, WatchdogEvent, WatchdogRules } from "./node.ts";
import { finishCommands, sendBeacon } from "./outcomes.ts";
import { receive, receivePostponed } from "./packets.ts";
import {
  admit,
  markLost,
  pollUnsettled,
  respondToChallenges,
  resync,
  watchRemotes,
} from "./peers.ts";
import { respondWhenQuiesced, sendRecoveryState, watchRecovery } from "./recovery.ts";

const FINAL_STATES: readonly StateName[] = ["LOST", "IN NETWORK TROUBLE", "SHUTDOWN"];

/** Handles one event without mutating its arguments. Effects must be executed in order. */
export function stepWatchdog(
  rules: WatchdogRules,
  before: Watchdog,
  event: WatchdogEvent,
  now: number,
): readonly [Watchdog, readonly WatchdogEffect[]] {
  const step = new ElectionStep(rules, before, now);
  if (FINAL_STATES.includes(before.state)) {
    const isRequest = event.kind === "ask" || event.kind === "follow_lock";
    if (isRequest) step.answer(event.client, { kind: "bad" });
    return [before, step.effects];
  }
  // Much time may have passed since the last event, for example if the process was suspended.
  refreshQuorum(step);
  dispatch(step, event);
  finishCommands(step);
  refreshQuorum(step);
  return [step.node, step.effects];
}

function dispatch(step: ElectionStep, event: WatchdogEvent): void {
  const { node } = step;
  switch (event.kind) {
    case "start":
      for (const remote of step.remotes) step.dial(remote);
      step.transition("started");
      return;
    case "moved":
      for (const remote of step.active()) step.dial(remote);
      return;
    case "tick":
      tick(step);
      return;
    case "packet": {
      const remote = step.remote(event.from);
      if (remote !== undefined) receive(step, remote, event.id, event.message);
      return;
    }
    case "unidentified_peer":
      admit(step, event);
      return;
    case "challenged":
      respondToChallenges(step, event.node, event.ids);
      return;
    case "outbound_opened":
    case "outbound_failed":
    case "outbound_closed":
    case "inbound_closed":
    case "send_failed":
      connectionChanged(step, event);
      return;
    case "lifecheck":
      reportStatus(step, event.node, event.alive ? "ALIVE" : "DEAD");
      return;
    case "network":
      networkChanged(step, event.up, event.hasDelegateIp);
      return;
    case "ask":
      handleIpcCommand(step, event.client, event.command);
      return;
    case "client_gone":
      node.commands = node.commands.filter(
        ({ purpose }) => !("client" in purpose && purpose.client === event.client),
      );
      return;
    case "backends":
      updateBackends(step, event.view);
      return;
    case "client_count":
      node.clientCount = event.count;
      respondWhenQuiesced(step);
      return;
    case "follow_lock":
      requestFollowLock(step, event.client, event.wanted);
      return;
    case "stop":
      stop(step);
      return;
  }
}

type ConnectionEvent = Extract<
  WatchdogEvent,
  {
    readonly kind: `${"outbound" | "inbound"}_${string}` | "send_failed";
  }
>;

function connectionChanged(step: ElectionStep, event: ConnectionEvent): void {
  const remote = step.remote(event.node);
  if (remote === undefined) return;
  switch (event.kind) {
    case "outbound_opened":
      remote.outbound = "open";
      remote.connectedAt = step.now;
      remote.refusedUs = false;
      remote.sendFailures = 0;
      step.send(remote, { kind: "add_node", info: step.info() });
      resync(step, remote);
      sendRecoveryState(step, remote);
      // Pgpool-II responds to this message from a new node, but not to its ADD NODE.
      if (!isActive(remote.state) && step.node.state !== "LOADING") {
        step.send(remote, { kind: "request_info" });
      }
      return;
    case "outbound_failed":
      remote.outbound = "closed";
      remote.refusedUs = event.refused;
      watchRemotes(step);
      return;
    case "outbound_closed":
      remote.outbound = "closed";
      reconnect(step, remote);
      return;
    case "inbound_closed":
      remote.inbound = "closed";
      reconnect(step, remote);
      return;
    case "send_failed":
      remote.sendFailures++;
  }
}

/**
 * Reconnects immediately after a peer closes, unless just tried. The result shows whether the peer
 * is alive.
 */
function reconnect(step: ElectionStep, remote: Remote): void {
  if (step.since(remote.dialledAt) > TIMES.dialPause * 1000) remote.dialledAt = undefined;
  watchRemotes(step);
}

function networkChanged(step: ElectionStep, up: boolean, hasDelegateIp: boolean): void {
  if (!up) {
    step.transition("network down");
    return;
  }
  step.transition("peers found");
  if (step.node.escalated && !hasDelegateIp) step.emit({ kind: "restore_delegate_ip" });
}

function stop(step: ElectionStep): void {
  const { node } = step;
  const id = step.nextId();
  for (const remote of step.active()) step.send(remote, { kind: "going_down" }, id);
  if (node.escalated) step.emit({ kind: "de_escalate" });
  node.escalated = false;
  node.standbys = [];
  node.leader = undefined;
  node.state = "SHUTDOWN";
  node.since = step.now;
}

// ---------------------------------------------------------------- time

function tick(step: ElectionStep): void {
  const { node } = step;
  finishCommands(step);
  if (node.timerAt !== undefined && step.now >= node.timerAt) {
    node.timerAt = undefined;
    onTimeout(step);
  }
  watchRemotes(step);
  if (node.state === "STANDBY") watchLeader(step);
  if (winsTiebreak(step)) step.transition("no candidate left, wins tiebreak");
  respondWhenQuiesced(step);
  watchRecovery(step);
  dropOldVotes(step);
  if (step.isConfirmedLeader && step.rules.lease !== undefined) {
    if (step.since(node.beaconAt) >= step.rules.lease.beaconMs) sendBeacon(step, step.active());
  }
}

function onTimeout(step: ElectionStep): void {
  switch (step.node.state) {
    case "INITIALIZING":
      step.transition(`timeout, ${electionCondition(step)}`);
      receivePostponed(step);
      return;
    case "LEADER":
      step.startTimer(TIMES.beacon);
      sendBeacon(step, step.active());
      return;
    case "STANDBY":
      step.startTimer(TIMES.standbyCheck);
      pollUnsettled(step);
      return;
    default:
      step.transition("timeout");
  }
}

function electionCondition(step: ElectionStep) {
  if (step.leader !== undefined) return "leader known";
  const active = step.active();
  if (active.length === 0) return "no peers";
  const isContested = active.some(({ state }) => state === "STANDING FOR LEADER");
  return isContested ? "candidate known" : "no candidate";
}

/**
 * Uptimes are sent in whole seconds, so candidates that started together can reject each other as
 * younger. They would time out together and repeat the election. The node id breaks the tie. Silent
 * peers are ignored, because nothing marks a hung peer as lost before the lifecheck starts.
 */
function winsTiebreak(step: ElectionStep): boolean {
  const { priority } = step.node;
  const ranksLower = (remote: Remote) =>
    remote.priority === priority ? remote.id > step.self : remote.priority < priority;
  const peers = step
    .active()
    .filter((remote) => step.since(remote.receivedAt) < TIMES.elect * 1000);
  return (
    peers.length > 0 &&
    peers.every((remote) => remote.state === "PARTICIPATING IN ELECTION" && ranksLower(remote))
  );
}

/** Polls an unresponsive leader and eventually marks it lost, as Pgpool-II 4.3.17 does. */
function watchLeader(step: ElectionStep): void {
  const { leader, node } = step;
  if (leader === undefined) {
    step.transition("leader lost");
    return;
  }
  const silentMs = step.since(leader.receivedAt);
  if (silentMs >= leaderTimeoutMs(step)) {
    markLost(step, leader, "MISSING BEACON REPLIES");
    return;
  }
  if (silentMs < TIMES.leaderPoll * 1000) return;
  if (step.since(node.askedLeaderAt) < TIMES.sameService * 1000) return;
  node.askedLeaderAt = step.now;
  step.send(leader, { kind: "request_info" });
}

/** With a lease, beacons arrive every second and promises expire quickly. */
const leaderTimeoutMs = ({ rules: { lease } }: ElectionStep): number =>
  lease === undefined ? TIMES.leaderTimeout * 1000 : lease.promiseMs;

// ---------------------------------------------------------------- quorum

/** Recounts the leader's standbys. It holds the delegate IP only with a quorum. */
function refreshQuorum(step: ElectionStep): void {
  const { node } = step;
  if (!step.isConfirmedLeader) return;
  const quorum = step.currentQuorum();
  const escalated = quorum >= 0;
  if (quorum === node.quorum && escalated === node.escalated) return;
  const isChanged = quorum !== node.quorum;
  node.quorum = quorum;
  if (isChanged && quorum < 0) step.log("LOG", "We have lost the quorum");
  else if (escalated && !node.escalated)
    step.log("LOG", "quorum found", "starting escalation process");
  if (escalated !== node.escalated) {
    node.escalated = escalated;
    step.emit({ kind: escalated ? "escalate" : "de_escalate" });
  }
  step.broadcastInfo();
  if (isChanged) step.notify("quorum_changed");
}
