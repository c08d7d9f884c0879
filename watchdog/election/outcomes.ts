/** State transitions after a command completes or times out. */

import { type Finished, finishForClient, nextFinished } from "./commands.ts";
import { releaseOrTake } from "./ipc_requests.ts";
import type { CommandOutcome, Remote } from "./node.ts";
import { beaconOf } from "./service.ts";
import { TIMES, type Turn } from "./turn.ts";

export function settleCommands(turn: Turn): void {
  for (let done = nextFinished(turn); done !== undefined; done = nextFinished(turn)) {
    commandFinished(turn, done);
  }
}

export function commandFinished(turn: Turn, { command, outcome }: Finished): void {
  const { purpose } = command;
  switch (purpose.kind) {
    case "failover":
    case "leader_data":
    case "recovery":
    case "recovery_check":
      finishForClient(turn, purpose, outcome);
      return;
    case "detachment":
      return;
    case "request_info":
      turn.meet("all have answered");
      return;
    case "stand":
      turn.meet(eventOf(outcome));
      return;
    case "declare":
      if (turn.node.state === "LEADER") declared(turn, outcome);
      return;
    case "join":
      if (turn.node.state === "STANDBY") joined(turn, outcome);
      return;
    case "beacon":
      if (turn.node.state === "LEADER") beaconAnswered(turn, command.waiting, outcome);
  }
}

function eventOf(outcome: CommandOutcome) {
  switch (outcome.kind) {
    case "all_replied":
    case "timeout":
      return "all accept";
    case "rejected":
      return outcome.with === "error" ? "one answers with an error" : "one rejects";
    case "nobody_left":
      return "nobody is left";
  }
}

/** No node has objected, so this node is the leader now. */
function declared(turn: Turn, outcome: CommandOutcome): void {
  if (outcome.kind === "rejected") {
    turn.meet(eventOf(outcome));
    return;
  }
  turn.node.leader = turn.self;
  releaseOrTake(turn, false); // an earlier leader may have held it
  const all = outcome.kind === "all_replied";
  turn.log(
    "LOG",
    "I am the cluster leader node",
    all ? "our declare coordinator message is accepted by all nodes" : undefined,
  );
  turn.log(
    "LOG",
    `setting the local node "${turn.rules.self.nodeName}" as watchdog cluster leader`,
  );
  if (turn.currentQuorum() >= 0) {
    turn.log("LOG", "I am the cluster leader node. Starting escalation process");
  } else {
    const detail = "waiting for the quorum to start escalation process";
    turn.log(
      "LOG",
      "I am the cluster leader node but we do not have enough nodes in cluster",
      detail,
    );
  }
  turn.notify("state_changed");
}

function joined(turn: Turn, outcome: CommandOutcome): void {
  const { leader } = turn;
  if (outcome.kind === "rejected") {
    turn.meet(leader?.hasLostUs === true ? "its leader has lost it" : eventOf(outcome));
    return;
  }
  const name = leader === undefined ? "" : turn.nameOf(leader);
  turn.log(
    "LOG",
    "successfully joined the watchdog cluster as standby node",
    `our join coordinator request is accepted by cluster leader node "${name}"`,
  );
  // Releases the lock for follow_primary_command of an earlier leader.
  releaseOrTake(turn, false);
  turn.notify("state_changed");
  turn.tellInfoToAll();
}

function beaconAnswered(turn: Turn, silent: readonly number[], outcome: CommandOutcome): void {
  if (outcome.kind === "rejected") turn.dropStandby(outcome.by);
  for (const id of silent) {
    const remote = turn.remote(id);
    if (remote === undefined) continue;
    remote.missedBeacons = remote.state === "STANDBY" ? remote.missedBeacons + 1 : 0;
  }
}

/** Sends the leader's beacon and counts missed responses. */
export function sendBeacon(turn: Turn, to: readonly Remote[]): void {
  turn.node.beaconAt = turn.now;
  turn.command({ kind: "beacon" }, { kind: "beacon", beacon: beaconOf(turn) }, to, TIMES.reply);
}
