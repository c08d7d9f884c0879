/** Handles CLUSTER SERVICE MESSAGE, which has a single byte. */

import type { Beacon } from "../protocol/bodies.ts";
import type { Service } from "../protocol/wire.ts";
import { type ElectionStep, isReachable } from "./election_step.ts";
import type { Remote } from "./node.ts";
import { requireReload } from "./peers.ts";

export function receiveService(
  step: ElectionStep,
  remote: Remote,
  service: Service,
  id: number,
): void {
  const { node } = step;
  switch (service) {
    case "quorum_lost":
    case "quorum_found":
      return;
    case "split_brain":
      onSplitBrain(step);
      return;
    case "needs_election":
      step.transition("election requested");
      return;
    case "true_leader":
      onTrueLeader(step, remote, id);
      return;
    case "not_true_leader":
    case "resigning":
      if (node.leader === remote.id) step.transition("leader resigned");
      return;
    case "invalid_version":
      // Pgpool-II shuts down here. We do not let a peer's message cause that.
      step.log("WARNING", `"${remote.nodeName}" could not parse a message from this node`);
      return;
    case "reload_state":
      if (node.state === "STANDBY") rejoin(step);
      else step.transition("peers found");
      return;
    case "appears_lost":
      onAppearsLost(step, remote);
      return;
    case "appears_found":
      onAppearsFound(step, remote, id);
      return;
  }
}

function onSplitBrain(step: ElectionStep): void {
  for (const remote of step.remotes) step.dialUnconnected(remote);
  // Leaders discover each other through beacon responses.
  if (step.isConfirmedLeader) sendBeacon(step, step.remotes);
}

/** Sends the leader's beacon without tracking responses. */
function sendBeacon(step: ElectionStep, to: readonly Remote[]): void {
  for (const remote of to) {
    if (isReachable(remote)) step.send(remote, { kind: "beacon", beacon: beaconOf(step) });
  }
}

/** The beacon of this node, which is the leader. */
export function beaconOf(step: ElectionStep): Beacon {
  const { node } = step;
  const seconds = (at: number) => Math.max(0, Math.trunc(step.since(at) / 1000));
  return {
    state: node.state,
    startupAge: seconds(node.startedAt),
    stateAge: seconds(node.since),
    quorumStatus: node.quorum,
    aliveNodeCount: node.standbys.length,
    escalated: node.escalated,
  };
}

function onTrueLeader(step: ElectionStep, remote: Remote, id: number): void {
  const { node } = step;
  if (node.state === "LEADER") {
    step.broadcastService("resigning", id);
    step.transition("split brain, peer wins");
    return;
  }
  if (node.leader === undefined || node.leader === remote.id) return;
  step.broadcastService("needs_election", id);
  step.transition("election requested");
}

function onAppearsLost(step: ElectionStep, remote: Remote): void {
  remote.hasLostUs = true;
  if (step.node.state === "LEADER") step.dropStandby(remote.id);
  if (step.node.leader === remote.id) step.transition("leader lost");
}

function onAppearsFound(step: ElectionStep, remote: Remote, id: number): void {
  remote.hasLostUs = false;
  switch (step.node.state) {
    case "LEADER":
      requireReload(step, remote);
      return;
    case "STANDBY":
      step.sendInfo(remote, id);
      return;
    default:
      step.transition("peers found");
  }
}

/** A standby joins its leader again, so that it counts. */
function rejoin(step: ElectionStep): void {
  const { leader } = step;
  if (leader === undefined) {
    step.transition("leader lost");
    return;
  }
  step.command({ kind: "join" }, { kind: "join_coordinator" }, [leader], 5);
}
