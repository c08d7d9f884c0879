/** Handles CLUSTER SERVICE MESSAGE, which has a single byte. */

import type { Beacon } from "../protocol/bodies.ts";
import type { Service } from "../protocol/wire.ts";
import type { Remote } from "./node.ts";
import { requireReload } from "./peers.ts";
import { isReachable, type Turn } from "./turn.ts";

export function receiveService(turn: Turn, remote: Remote, service: Service, id: number): void {
  const { node } = turn;
  switch (service) {
    case "quorum_lost":
    case "quorum_found":
      return;
    case "split_brain":
      hearSplitBrain(turn);
      return;
    case "needs_election":
      turn.meet("an election is wanted");
      return;
    case "true_leader":
      hearTrueLeader(turn, remote, id);
      return;
    case "not_true_leader":
    case "resigning":
      if (node.leader === remote.id) turn.meet("its leader resigns");
      return;
    case "invalid_version":
      // Pgpool-II shuts down here. We do not let a peer's message cause that.
      turn.log("WARNING", `"${remote.nodeName}" could not read a message of ours`);
      return;
    case "reload_state":
      if (node.state === "STANDBY") rejoin(turn);
      else turn.meet("others are found");
      return;
    case "appears_lost":
      hearLost(turn, remote);
      return;
    case "appears_found":
      hearFound(turn, remote, id);
      return;
  }
}

function hearSplitBrain(turn: Turn): void {
  for (const remote of turn.remotes) turn.dialUnconnected(remote);
  // Leaders discover each other through beacon responses.
  if (turn.isTrueLeader) sendBeacon(turn, turn.remotes);
}

/** Sends the leader's beacon without tracking responses. */
function sendBeacon(turn: Turn, to: readonly Remote[]): void {
  for (const remote of to) {
    if (isReachable(remote)) turn.send(remote, { kind: "beacon", beacon: beaconOf(turn) });
  }
}

/** The beacon of this node, which is the leader. */
export function beaconOf(turn: Turn): Beacon {
  const { node } = turn;
  const seconds = (at: number) => Math.max(0, Math.trunc(turn.since(at) / 1000));
  return {
    state: node.state,
    startupAge: seconds(node.startedAt),
    stateAge: seconds(node.since),
    quorumStatus: node.quorum,
    aliveNodeCount: node.standbys.length,
    escalated: node.escalated,
  };
}

function hearTrueLeader(turn: Turn, remote: Remote, id: number): void {
  const { node } = turn;
  if (node.state === "LEADER") {
    turn.broadcastService("resigning", id);
    turn.meet("a better leader is there");
    return;
  }
  if (node.leader === undefined || node.leader === remote.id) return;
  turn.broadcastService("needs_election", id);
  turn.meet("an election is wanted");
}

function hearLost(turn: Turn, remote: Remote): void {
  remote.hasLostUs = true;
  if (turn.node.state === "LEADER") turn.dropStandby(remote.id);
  if (turn.node.leader === remote.id) turn.meet("its leader is lost");
}

function hearFound(turn: Turn, remote: Remote, id: number): void {
  remote.hasLostUs = false;
  switch (turn.node.state) {
    case "LEADER":
      requireReload(turn, remote);
      return;
    case "STANDBY":
      turn.tellInfo(remote, id);
      return;
    default:
      turn.meet("others are found");
  }
}

/** A standby joins its leader again, so that it counts. */
function rejoin(turn: Turn): void {
  const { leader } = turn;
  if (leader === undefined) {
    turn.meet("its leader is lost");
    return;
  }
  turn.command({ kind: "join" }, { kind: "join_coordinator" }, [leader], 5);
}
