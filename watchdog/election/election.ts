/**
 * The watchdog state machine: maps a node, an event and the time to a new node and its effects. A
 * node passes through LOADING, JOINING and INITIALIZING to LEADER or STANDBY, using a single state
 * timer. packets.ts handles received packets; outcomes.ts handles responses to commands.
 */

import { isActive, type StateName } from "../protocol/states.ts";
import { showBackends } from "./detachment.ts";
import { ask, askFollowLock, dropOldVotes, reportStatus } from "./ipc_requests.ts";
import type { Remote, Watchdog, WatchdogEffect, WatchdogEvent, WatchdogRules } from "./node.ts";
import { sendBeacon, settleCommands } from "./outcomes.ts";
import { receive, receivePostponed } from "./packets.ts";
import { admit, askUnsettled, callDoubted, loseRemote, resync, watchRemotes } from "./peers.ts";
import { answerRecovery, tellRecovery, watchRecovery } from "./recovery.ts";
import { TIMES, Turn } from "./turn.ts";

const OVER: readonly StateName[] = ["LOST", "IN NETWORK TROUBLE", "SHUTDOWN"];

/** Handles one event without mutating its arguments. Effects must be executed in order. */
export function stepWatchdog(
  rules: WatchdogRules,
  before: Watchdog,
  event: WatchdogEvent,
  now: number,
): readonly [Watchdog, readonly WatchdogEffect[]] {
  const turn = new Turn(rules, before, now);
  if (OVER.includes(before.state)) {
    const isAsking = event.kind === "ask" || event.kind === "follow_lock";
    if (isAsking) turn.answer(event.client, { kind: "bad" });
    return [before, turn.effects];
  }
  // Much time may have passed since the last event, for example if the process was suspended.
  refreshQuorum(turn);
  happen(turn, event);
  settleCommands(turn);
  refreshQuorum(turn);
  return [turn.node, turn.effects];
}

function happen(turn: Turn, event: WatchdogEvent): void {
  const { node } = turn;
  switch (event.kind) {
    case "start":
      for (const remote of turn.remotes) turn.dial(remote);
      turn.meet("it listens");
      return;
    case "moved":
      for (const remote of turn.active()) turn.dial(remote);
      return;
    case "tick":
      tick(turn);
      return;
    case "packet": {
      const remote = turn.remote(event.from);
      if (remote !== undefined) receive(turn, remote, event.id, event.message);
      return;
    }
    case "stranger":
      admit(turn, event);
      return;
    case "doubted":
      callDoubted(turn, event.node, event.ids);
      return;
    case "outbound_opened":
    case "outbound_failed":
    case "outbound_closed":
    case "inbound_closed":
    case "send_failed":
      connectionChanged(turn, event);
      return;
    case "lifecheck":
      reportStatus(turn, event.node, event.alive ? "ALIVE" : "DEAD");
      return;
    case "network":
      networkChanged(turn, event.up, event.hasDelegateIp);
      return;
    case "ask":
      ask(turn, event.client, event.command);
      return;
    case "client_gone":
      node.commands = node.commands.filter(
        ({ purpose }) => !("client" in purpose && purpose.client === event.client),
      );
      return;
    case "backends":
      showBackends(turn, event.view);
      return;
    case "client_count":
      node.clientCount = event.count;
      answerRecovery(turn);
      return;
    case "follow_lock":
      askFollowLock(turn, event.client, event.wanted);
      return;
    case "stop":
      stop(turn);
      return;
  }
}

type ConnectionEvent = Extract<
  WatchdogEvent,
  {
    readonly kind: `${"outbound" | "inbound"}_${string}` | "send_failed";
  }
>;

function connectionChanged(turn: Turn, event: ConnectionEvent): void {
  const remote = turn.remote(event.node);
  if (remote === undefined) return;
  switch (event.kind) {
    case "outbound_opened":
      remote.outbound = "open";
      remote.connectedAt = turn.now;
      remote.refusedUs = false;
      remote.sendFailures = 0;
      turn.send(remote, { kind: "add_node", info: turn.info() });
      resync(turn, remote);
      tellRecovery(turn, remote);
      // Pgpool-II responds to this message from a new node, but not to its ADD NODE.
      if (!isActive(remote.state) && turn.node.state !== "LOADING") {
        turn.send(remote, { kind: "request_info" });
      }
      return;
    case "outbound_failed":
      remote.outbound = "closed";
      remote.refusedUs = event.refused;
      watchRemotes(turn);
      return;
    case "outbound_closed":
      remote.outbound = "closed";
      callAgain(turn, remote);
      return;
    case "inbound_closed":
      remote.inbound = "closed";
      callAgain(turn, remote);
      return;
    case "send_failed":
      remote.sendFailures++;
  }
}

/**
 * Reconnects immediately after a peer closes, unless just tried. The result shows whether the peer
 * is alive.
 */
function callAgain(turn: Turn, remote: Remote): void {
  if (turn.since(remote.dialledAt) > TIMES.dialPause * 1000) remote.dialledAt = undefined;
  watchRemotes(turn);
}

function networkChanged(turn: Turn, up: boolean, hasDelegateIp: boolean): void {
  if (!up) {
    turn.meet("its network is down");
    return;
  }
  turn.meet("others are found");
  if (turn.node.escalated && !hasDelegateIp) turn.act({ kind: "restore_delegate_ip" });
}

function stop(turn: Turn): void {
  const { node } = turn;
  const id = turn.nextId();
  for (const remote of turn.active()) turn.send(remote, { kind: "going_down" }, id);
  if (node.escalated) turn.act({ kind: "de_escalate" });
  node.escalated = false;
  node.standbys = [];
  node.leader = undefined;
  node.state = "SHUTDOWN";
  node.since = turn.now;
}

// ---------------------------------------------------------------- time

function tick(turn: Turn): void {
  const { node } = turn;
  settleCommands(turn);
  if (node.timerAt !== undefined && turn.now >= node.timerAt) {
    node.timerAt = undefined;
    timerEnds(turn);
  }
  watchRemotes(turn);
  if (node.state === "STANDBY") watchLeader(turn);
  answerRecovery(turn);
  watchRecovery(turn);
  dropOldVotes(turn);
  if (turn.isTrueLeader && turn.rules.lease !== undefined) {
    if (turn.since(node.beaconAt) >= turn.rules.lease.beaconMs) sendBeacon(turn, turn.active());
  }
}

function timerEnds(turn: Turn): void {
  switch (turn.node.state) {
    case "INITIALIZING":
      turn.meet(`its time is up, and ${outlook(turn)}`);
      receivePostponed(turn);
      return;
    case "LEADER":
      turn.startTimer(TIMES.beacon);
      sendBeacon(turn, turn.active());
      return;
    case "STANDBY":
      turn.startTimer(TIMES.standbyCheck);
      askUnsettled(turn);
      return;
    default:
      turn.meet("its time is up");
  }
}

function outlook(turn: Turn) {
  if (turn.leader !== undefined) return "a leader is known";
  const active = turn.active();
  if (active.length === 0) return "nobody else is there";
  const isContested = active.some(({ state }) => state === "STANDING FOR LEADER");
  return isContested ? "another one stands" : "nobody stands";
}

/** Polls an unresponsive leader and eventually marks it lost, as Pgpool-II 4.3.17 does. */
function watchLeader(turn: Turn): void {
  const { leader, node } = turn;
  if (leader === undefined) {
    turn.meet("its leader is lost");
    return;
  }
  const silentMs = turn.since(leader.receivedAt);
  if (silentMs >= giveUpMs(turn)) {
    loseRemote(turn, leader, "MISSING BEACON REPLIES");
    return;
  }
  if (silentMs < TIMES.leaderSilentAsk * 1000) return;
  if (turn.since(node.askedLeaderAt) < TIMES.sameService * 1000) return;
  node.askedLeaderAt = turn.now;
  turn.send(leader, { kind: "request_info" });
}

/** With a lease, beacons arrive every second and promises expire quickly. */
const giveUpMs = ({ rules: { lease } }: Turn): number =>
  lease === undefined ? TIMES.leaderSilentGiveUp * 1000 : lease.promiseMs;

// ---------------------------------------------------------------- quorum

/** Recounts the leader's standbys. It holds the delegate IP only with a quorum. */
function refreshQuorum(turn: Turn): void {
  const { node } = turn;
  if (!turn.isTrueLeader) return;
  const quorum = turn.currentQuorum();
  const escalated = quorum >= 0;
  if (quorum === node.quorum && escalated === node.escalated) return;
  const isChanged = quorum !== node.quorum;
  node.quorum = quorum;
  if (isChanged && quorum < 0) turn.log("LOG", "We have lost the quorum");
  else if (escalated && !node.escalated)
    turn.log("LOG", "quorum found", "starting escalation process");
  if (escalated !== node.escalated) {
    node.escalated = escalated;
    turn.act({ kind: escalated ? "escalate" : "de_escalate" });
  }
  turn.tellInfoToAll();
  if (isChanged) turn.notify("quorum_changed");
}
