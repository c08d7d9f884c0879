/**
 * Handles received messages by node state. No peer message terminates this pgpool, except a
 * rejection by the cluster it is joining.
 */

import { isBackendStatusRequest } from "../protocol/bodies.ts";
import { configDifferences, consensusTimeoutS } from "../protocol/pool_config.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import { takeReply } from "./commands.ts";
import { hearStatus } from "./detachment.ts";
import { obey, receiveFailover, tellFollowLock } from "./ipc_requests.ts";
import type { Postponed, Remote } from "./node.ts";
import { commandFinished, sendBeacon } from "./outcomes.ts";
import {
  answerAdd,
  applyInfo,
  copyInfo,
  endLoading,
  loseRemote,
  noteAge,
  settleSplitBrain,
} from "./peers.ts";
import { heardInRecovery, receiveRecovery } from "./recovery.ts";
import { receiveService } from "./service.ts";
import type { Turn } from "./turn.ts";

/** Handles a message on a connection of a known node. */
export function receive(turn: Turn, remote: Remote, id: number, message: ReceivedMessage): void {
  remote.receivedAt = turn.now;
  remote.functionSentAt = undefined;
  // The message may have arrived on a connection that was closed meanwhile.
  if (remote.state === "LOST" && message.kind !== "node_info" && message.kind !== "add_node")
    return;
  if (message.kind === "node_info") applyInfo(turn, remote, message.info, id);
  if (message.kind === "going_down") {
    loseRemote(turn, remote, "SHUTDOWN");
    return;
  }
  heardInRecovery(turn, remote, id, message);
  const reply = takeReply(turn, remote, id, message);
  if (reply === "taken") return;
  if (reply !== undefined) {
    commandFinished(turn, reply);
    return;
  }
  switch (message.kind) {
    case "failover_function":
      receiveFailover(turn, remote, message.call, id);
      return;
    case "online_recovery":
      receiveRecovery(turn, remote, message.call, id);
      return;
    case "backend_status":
      hearStatus(turn, remote, id, message.status);
      return;
    case "failover_result":
      return;
    default:
      receiveInState(turn, remote, id, message);
  }
}

function receiveInState(turn: Turn, remote: Remote, id: number, message: ReceivedMessage): void {
  if (message.kind === "stand_for_coordinator" || message.kind === "declare_coordinator") {
    hearRival(turn, { from: remote.id, id, message: { kind: message.kind } });
    return;
  }
  switch (turn.node.state) {
    case "LOADING":
    case "JOINING":
    case "INITIALIZING":
      beforeElection(turn, remote, id, message);
      return;
    case "PARTICIPATING IN ELECTION":
      if (message.kind === "beacon") turn.meet("a beacon is heard");
      else receiveAnywhere(turn, remote, id, message);
      return;
    case "LEADER":
      whileLeading(turn, remote, id, message);
      return;
    case "STANDBY":
      if (message.kind === "failover_end") turn.notify("sync_backends");
      else receiveAnywhere(turn, remote, id, message);
      return;
    case "STANDING FOR LEADER":
    case "NETWORK ISOLATION":
      receiveAnywhere(turn, remote, id, message);
      return;
    case "DEAD":
    case "LOST":
    case "IN NETWORK TROUBLE":
    case "SHUTDOWN":
    case "ADD MESSAGE SENT":
  }
}

/** A peer stands for election or declares itself leader. */
function hearRival(turn: Turn, packet: Postponed): void {
  const { node, leader } = turn;
  const { from, id, message } = packet;
  const remote = turn.remote(from);
  if (remote === undefined) return;
  if (node.state === "INITIALIZING") {
    postpone(turn, packet);
    return;
  }
  const stands = message.kind === "stand_for_coordinator";
  const rank = isBetter(turn, remote, stands) ? "better" : "worse";
  turn.meet(`a ${rank} one ${stands ? "stands" : "leads"}`, { remote, id });
  const isInDoubt = node.state === "STANDBY" && rank === "worse" && leader !== undefined;
  if (isInDoubt) turn.send(leader, { kind: "request_info" });
}

/**
 * Whether the peer outranks this node: by priority, then by earlier start time in whole seconds.
 */
function isBetter({ node }: Turn, remote: Remote, stands: boolean): boolean {
  if (node.state === "STANDBY") return node.leader === (stands ? undefined : remote.id);
  const isTie = remote.priority === node.priority && node.state === "STANDING FOR LEADER" && stands;
  if (!isTie) return remote.priority >= node.priority;
  const seconds = (at: number | undefined) => Math.trunc((at ?? 0) / 1000);
  return seconds(node.startedAt) > seconds(remote.startedAt);
}

function beforeElection(turn: Turn, remote: Remote, id: number, message: ReceivedMessage): void {
  switch (message.kind) {
    case "reject": {
      const isUnanswered =
        remote.state === "ADD MESSAGE SENT" ||
        (turn.node.state === "LOADING" && remote.state === "DEAD");
      if (isUnanswered) turn.fatal("add to watchdog cluster request is rejected by node");
      return;
    }
    case "node_info":
      endLoading(turn);
      return;
    default:
      receiveAnywhere(turn, remote, id, message);
  }
}

/**
 * Defers the response to a candidate until INITIALIZING ends. Pgpool-II 4.3.5 never responds, so
 * the candidate waits four seconds. We do the same if the old leader may still be active, since it
 * needs that time to release the delegate IP.
 */
function postpone({ node }: Turn, packet: Postponed): void {
  if (node.mayStillLead) return;
  node.postponed = [...node.postponed.filter(({ from }) => from !== packet.from), packet];
}

export function receivePostponed(turn: Turn): void {
  const { postponed } = turn.node;
  turn.node.postponed = [];
  for (const packet of postponed) hearRival(turn, packet);
}

function whileLeading(turn: Turn, remote: Remote, id: number, message: ReceivedMessage): void {
  switch (message.kind) {
    case "join_coordinator":
      receiveJoin(turn, remote, id);
      return;
    case "beacon":
      copyBeacon(turn, remote, message);
      settleSplitBrain(turn, remote, id);
      return;
    case "unreadable":
      if (message.letter !== "M") {
        logUnreadable(turn, remote, message);
        return;
      }
      turn.service("needs_election", remote, id);
      turn.meet("an election is wanted");
      return;
    case "config":
      compareConfig(turn, remote, message);
      return;
    default:
      receiveAnywhere(turn, remote, id, message);
  }
}

function receiveJoin(turn: Turn, remote: Remote, id: number): void {
  const { node } = turn;
  if (remote.state === "LOST") {
    turn.send(remote, { kind: "reject" }, id);
    return;
  }
  turn.send(remote, { kind: "accept" }, id);
  turn.send(remote, { kind: "ask_config" });
  tellFollowLock(turn, remote);
  remote.missedBeacons = 0;
  if (!node.standbys.includes(remote.id)) {
    node.standbys = [...node.standbys, remote.id];
    turn.log("LOG", `adding watchdog node "${turn.nameOf(remote)}" to the standby list`);
  }
  // With a lease, a standby counts only after it acknowledges a beacon, so send one now.
  if (turn.rules.lease !== undefined) sendBeacon(turn, [remote]);
}

function compareConfig(
  turn: Turn,
  remote: Remote,
  { config }: Extract<ReceivedMessage, { readonly kind: "config" }>,
): void {
  const { rules, node } = turn;
  remote.config = config;
  const name = turn.nameOf(remote);
  for (const { message, detail } of configDifferences(rules.config, config, name)) {
    turn.log("WARNING", message, detail);
  }
  const others = turn.remotes.flatMap((each) => (each.config === undefined ? [] : [each.config]));
  node.voteTimeoutMs = consensusTimeoutS([rules.config, ...others]) * 1000;
}

/** Handles messages that have no state-specific rule. */
function receiveAnywhere(turn: Turn, remote: Remote, id: number, message: ReceivedMessage): void {
  const { node } = turn;
  switch (message.kind) {
    case "waiting_for_consensus":
      turn.log(
        "LOG",
        `remote node "${turn.nameOf(remote)}" is asking to inform about quarantined backend nodes`,
      );
      turn.notify("revote_quarantined");
      return;
    case "cluster_command":
      obey(turn, remote, message.command);
      return;
    case "service":
      receiveService(turn, remote, message.service, id);
      return;
    case "data_request": {
      if (!isBackendStatusRequest(message.request)) {
        turn.send(remote, { kind: "error" }, id);
        return;
      }
      const { nodeName } = turn.rules.self;
      const status = { ...node.backends.status, nodeName };
      turn.send(remote, { kind: "backend_status", status }, id);
      return;
    }
    case "ask_config":
      turn.send(remote, { kind: "config", config: turn.rules.config }, id);
      return;
    case "add_node":
      copyInfo(turn, remote, message.info);
      answerAdd(turn, remote, id);
      return;
    case "request_info":
      turn.tellInfo(remote, id);
      return;
    case "join_coordinator":
      turn.send(remote, { kind: turn.isTrueLeader ? "accept" : "reject" }, id);
      return;
    case "beacon":
      receiveBeacon(turn, remote, id, message);
      return;
    case "unreadable":
      logUnreadable(turn, remote, message);
      return;
    default:
      // Late responses and obsolete messages.
      return;
  }
}

type BeaconMessage = Extract<ReceivedMessage, { readonly kind: "beacon" }>;

function copyBeacon(turn: Turn, remote: Remote, { beacon }: BeaconMessage): void {
  remote.state = beacon.state;
  remote.stateSince = turn.now - beacon.stateAge * 1000;
  noteAge(turn, remote, beacon.startupAge);
  remote.quorumStatus = beacon.quorumStatus;
  remote.aliveNodeCount = beacon.aliveNodeCount;
  remote.escalated = beacon.escalated;
}

function receiveBeacon(turn: Turn, remote: Remote, id: number, message: BeaconMessage): void {
  const { node, rules } = turn;
  if (node.leader === undefined) return;
  if (node.leader !== remote.id) {
    turn.broadcastService("split_brain", id);
    return;
  }
  copyBeacon(turn, remote, message);
  if (rules.lease !== undefined) {
    const { promise } = node;
    const isBound = promise !== undefined && promise.to !== remote.id && turn.now < promise.until;
    const isYoung = turn.since(node.startedAt) < rules.lease.promiseMs;
    // Do not respond: a promise to another leader may still be in effect.
    if (isBound || isYoung || node.state !== "STANDBY") return;
    node.promise = { to: remote.id, until: turn.now + rules.lease.promiseMs };
  }
  turn.tellInfo(remote, id);
}

function logUnreadable(
  turn: Turn,
  remote: Remote,
  { letter, body }: Extract<ReceivedMessage, { readonly kind: "unreadable" }>,
): void {
  const what = `packet "${letter}" of ${body.length} bytes`;
  turn.log("WARNING", `unable to read a ${what} from "${turn.nameOf(remote)}"`);
}
