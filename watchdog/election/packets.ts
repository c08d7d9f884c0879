/**
 * Handles received messages by node state. No peer message terminates this pgpool, except a
 * rejection by the cluster it is joining.
 */

import { isBackendStatusRequest } from "../protocol/bodies.ts";
import { configDifferences, consensusTimeoutS } from "../protocol/pool_config.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import { handleResponse } from "./commands.ts";
import { onBackendStatus } from "./detachment.ts";
import type { ElectionStep } from "./election_step.ts";
import { executeClusterCommand, receiveFailover, sendFollowLock } from "./ipc_requests.ts";
import type { DeferredPacket, Remote } from "./node.ts";
import { commandFinished, sendBeacon } from "./outcomes.ts";
import {
  applyInfo,
  copyInfo,
  endLoading,
  markLost,
  recordUptime,
  resolveSplitBrain,
  respondToAddNode,
} from "./peers.ts";
import { onRecoveryResponse, receiveRecovery } from "./recovery.ts";
import { receiveService } from "./service.ts";

/** Handles a message on a connection of a known node. */
export function receive(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): void {
  remote.receivedAt = step.now;
  remote.functionSentAt = undefined;
  // The message may have arrived on a connection that was closed meanwhile.
  if (remote.state === "LOST" && message.kind !== "node_info" && message.kind !== "add_node")
    return;
  if (message.kind === "node_info") applyInfo(step, remote, message.info, id);
  if (message.kind === "going_down") {
    markLost(step, remote, "SHUTDOWN");
    return;
  }
  onRecoveryResponse(step, remote, id, message);
  const reply = handleResponse(step, remote, id, message);
  if (reply === "taken") return;
  if (reply !== undefined) {
    commandFinished(step, reply);
    return;
  }
  switch (message.kind) {
    case "failover_function":
      receiveFailover(step, remote, message.call, id);
      return;
    case "online_recovery":
      receiveRecovery(step, remote, message.call, id);
      return;
    case "backend_status":
      onBackendStatus(step, remote, id, message.status);
      return;
    case "failover_result":
      return;
    default:
      receiveInState(step, remote, id, message);
  }
}

function receiveInState(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): void {
  if (message.kind === "stand_for_coordinator" || message.kind === "declare_coordinator") {
    onCandidate(step, { from: remote.id, id, message: { kind: message.kind } });
    return;
  }
  switch (step.node.state) {
    case "LOADING":
    case "JOINING":
    case "INITIALIZING":
      receiveBeforeElection(step, remote, id, message);
      return;
    case "PARTICIPATING IN ELECTION":
      if (message.kind === "beacon") step.transition("beacon received");
      else receiveDefault(step, remote, id, message);
      return;
    case "LEADER":
      receiveAsLeader(step, remote, id, message);
      return;
    case "STANDBY":
      if (message.kind === "failover_end") step.notify("sync_backends");
      else receiveDefault(step, remote, id, message);
      return;
    case "STANDING FOR LEADER":
    case "NETWORK ISOLATION":
      receiveDefault(step, remote, id, message);
      return;
    case "DEAD":
    case "LOST":
    case "IN NETWORK TROUBLE":
    case "SHUTDOWN":
    case "ADD MESSAGE SENT":
  }
}

/** A peer stands for election or declares itself leader. */
function onCandidate(step: ElectionStep, packet: DeferredPacket): void {
  const { node, leader } = step;
  const { from, id, message } = packet;
  const remote = step.remote(from);
  if (remote === undefined) return;
  if (node.state === "INITIALIZING") {
    postpone(step, packet);
    return;
  }
  const isCandidacy = message.kind === "stand_for_coordinator";
  const rank = remoteOutranks(step, remote, isCandidacy) ? "higher" : "lower";
  step.transition(`${rank}-ranked ${isCandidacy ? "candidate" : "leader"}`, { remote, id });
  const shouldCheckLeader = node.state === "STANDBY" && rank === "lower" && leader !== undefined;
  if (shouldCheckLeader) step.send(leader, { kind: "request_info" });
}

/**
 * Whether the peer outranks this node: by priority, then by earlier start time in whole seconds.
 */
function remoteOutranks({ node }: ElectionStep, remote: Remote, isCandidacy: boolean): boolean {
  if (node.state === "STANDBY") return node.leader === (isCandidacy ? undefined : remote.id);
  const isTie =
    remote.priority === node.priority && node.state === "STANDING FOR LEADER" && isCandidacy;
  if (!isTie) return remote.priority >= node.priority;
  const seconds = (at: number | undefined) => Math.trunc((at ?? 0) / 1000);
  return seconds(node.startedAt) > seconds(remote.startedAt);
}

function receiveBeforeElection(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): void {
  switch (message.kind) {
    case "reject": {
      const isUnanswered =
        remote.state === "ADD MESSAGE SENT" ||
        (step.node.state === "LOADING" && remote.state === "DEAD");
      if (isUnanswered) step.fatal("add to watchdog cluster request is rejected by node");
      return;
    }
    case "node_info":
      endLoading(step);
      return;
    default:
      receiveDefault(step, remote, id, message);
  }
}

/**
 * Defers the response to a candidate until INITIALIZING ends. Pgpool-II 4.3.5 never responds, so
 * the candidate waits four seconds. We do the same if the old leader may still be active, since it
 * needs that time to release the delegate IP.
 */
function postpone({ node }: ElectionStep, packet: DeferredPacket): void {
  if (node.mayStillLead) return;
  node.postponed = [...node.postponed.filter(({ from }) => from !== packet.from), packet];
}

export function receivePostponed(step: ElectionStep): void {
  const { postponed } = step.node;
  step.node.postponed = [];
  for (const packet of postponed) onCandidate(step, packet);
}

function receiveAsLeader(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): void {
  switch (message.kind) {
    case "join_coordinator":
      receiveJoin(step, remote, id);
      return;
    case "beacon":
      copyBeacon(step, remote, message);
      resolveSplitBrain(step, remote, id);
      return;
    case "unreadable":
      if (message.type !== "M") {
        logUnreadable(step, remote, message);
        return;
      }
      step.service("needs_election", remote, id);
      step.transition("election requested");
      return;
    case "config":
      compareConfig(step, remote, message);
      return;
    default:
      receiveDefault(step, remote, id, message);
  }
}

function receiveJoin(step: ElectionStep, remote: Remote, id: number): void {
  const { node } = step;
  if (remote.state === "LOST") {
    step.send(remote, { kind: "reject" }, id);
    return;
  }
  step.send(remote, { kind: "accept" }, id);
  step.send(remote, { kind: "ask_config" });
  sendFollowLock(step, remote);
  remote.missedBeacons = 0;
  if (!node.standbys.includes(remote.id)) {
    node.standbys = [...node.standbys, remote.id];
    step.log("LOG", `adding watchdog node "${step.nameOf(remote)}" to the standby list`);
  }
  // With a lease, a standby counts only after it acknowledges a beacon, so send one now.
  if (step.rules.lease !== undefined) sendBeacon(step, [remote]);
}

function compareConfig(
  step: ElectionStep,
  remote: Remote,
  { config }: Extract<ReceivedMessage, { readonly kind: "config" }>,
): void {
  const { rules, node } = step;
  remote.config = config;
  const name = step.nameOf(remote);
  for (const { message, detail } of configDifferences(rules.config, config, name)) {
    step.log("WARNING", message, detail);
  }
  const others = step.remotes.flatMap((each) => (each.config === undefined ? [] : [each.config]));
  node.voteTimeoutMs = consensusTimeoutS([rules.config, ...others]) * 1000;
}

/** Handles messages that have no state-specific rule. */
function receiveDefault(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): void {
  const { node } = step;
  switch (message.kind) {
    case "waiting_for_consensus":
      step.log(
        "LOG",
        `remote node "${step.nameOf(remote)}" is asking to inform about quarantined backend nodes`,
      );
      step.notify("revote_quarantined");
      return;
    case "cluster_command":
      executeClusterCommand(step, remote, message.command);
      return;
    case "service":
      receiveService(step, remote, message.service, id);
      return;
    case "data_request": {
      if (!isBackendStatusRequest(message.request)) {
        step.send(remote, { kind: "error" }, id);
        return;
      }
      const { nodeName } = step.rules.self;
      const status = { ...node.backends.status, nodeName };
      step.send(remote, { kind: "backend_status", status }, id);
      return;
    }
    case "ask_config":
      step.send(remote, { kind: "config", config: step.rules.config }, id);
      return;
    case "add_node":
      copyInfo(step, remote, message.info);
      respondToAddNode(step, remote, id);
      return;
    case "request_info":
      step.sendInfo(remote, id);
      return;
    case "join_coordinator":
      step.send(remote, { kind: step.isConfirmedLeader ? "accept" : "reject" }, id);
      return;
    case "beacon":
      receiveBeacon(step, remote, id, message);
      return;
    case "unreadable":
      logUnreadable(step, remote, message);
      return;
    default:
      // Late responses and obsolete messages.
      return;
  }
}

type BeaconMessage = Extract<ReceivedMessage, { readonly kind: "beacon" }>;

function copyBeacon(step: ElectionStep, remote: Remote, { beacon }: BeaconMessage): void {
  remote.state = beacon.state;
  remote.stateSince = step.now - beacon.stateAge * 1000;
  recordUptime(step, remote, beacon.startupAge);
  remote.quorumStatus = beacon.quorumStatus;
  remote.aliveNodeCount = beacon.aliveNodeCount;
  remote.escalated = beacon.escalated;
}

function receiveBeacon(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: BeaconMessage,
): void {
  const { node, rules } = step;
  if (node.leader === undefined) return;
  if (node.leader !== remote.id) {
    step.broadcastService("split_brain", id);
    return;
  }
  copyBeacon(step, remote, message);
  if (rules.lease !== undefined) {
    const { promise } = node;
    const isPromised =
      promise !== undefined && promise.to !== remote.id && step.now < promise.until;
    const justStarted = step.since(node.startedAt) < rules.lease.promiseMs;
    // Do not respond: a promise to another leader may still be in effect.
    if (isPromised || justStarted || node.state !== "STANDBY") return;
    node.promise = { to: remote.id, until: step.now + rules.lease.promiseMs };
  }
  step.sendInfo(remote, id);
}

function logUnreadable(
  step: ElectionStep,
  remote: Remote,
  { type, body }: Extract<ReceivedMessage, { readonly kind: "unreadable" }>,
): void {
  const what = `packet "${type}" of ${body.length} bytes`;
  step.log("WARNING", `unable to read a ${what} from "${step.nameOf(remote)}"`);
}
