/** State transitions after a command completes or times out. */

import { type Finished, finishForClient, nextFinished } from "./commands.ts";
import { type ElectionStep, TIMES } from "./election_step.ts";
import { setLeaderFollowLock } from "./ipc_requests.ts";
import type { CommandOutcome, Remote } from "./node.ts";
import { beaconOf } from "./service.ts";

export function finishCommands(step: ElectionStep): void {
  for (let done = nextFinished(step); done !== undefined; done = nextFinished(step)) {
    commandFinished(step, done);
  }
}

export function commandFinished(step: ElectionStep, { command, outcome }: Finished): void {
  const { purpose } = command;
  switch (purpose.kind) {
    case "failover":
    case "leader_data":
    case "recovery":
    case "recovery_check":
      finishForClient(step, purpose, outcome);
      return;
    case "detachment":
      return;
    case "request_info":
      step.transition("all responded");
      return;
    case "stand":
      step.transition(eventOf(outcome));
      return;
    case "declare":
      if (step.node.state === "LEADER") onDeclareFinished(step, outcome);
      return;
    case "join":
      if (step.node.state === "STANDBY") onJoinFinished(step, outcome);
      return;
    case "beacon":
      if (step.node.state === "LEADER") onBeaconFinished(step, command.waiting, outcome);
  }
}

function eventOf(outcome: CommandOutcome) {
  switch (outcome.kind) {
    case "all_replied":
    case "timeout":
      return "all accepted";
    case "rejected":
      return outcome.with === "error" ? "error response" : "rejected";
    case "nobody_left":
      return "all peers lost";
  }
}

/** No node has objected, so this node is the leader now. */
function onDeclareFinished(step: ElectionStep, outcome: CommandOutcome): void {
  if (outcome.kind === "rejected") {
    step.transition(eventOf(outcome));
    return;
  }
  step.node.leader = step.self;
  setLeaderFollowLock(step, false); // an earlier leader may have held it
  const all = outcome.kind === "all_replied";
  step.log(
    "LOG",
    "I am the cluster leader node",
    all ? "our declare coordinator message is accepted by all nodes" : undefined,
  );
  step.log(
    "LOG",
    `setting the local node "${step.rules.self.nodeName}" as watchdog cluster leader`,
  );
  if (step.currentQuorum() >= 0) {
    step.log("LOG", "I am the cluster leader node. Starting escalation process");
  } else {
    const detail = "waiting for the quorum to start escalation process";
    step.log(
      "LOG",
      "I am the cluster leader node but we do not have enough nodes in cluster",
      detail,
    );
  }
  step.notify("state_changed");
  step.notify("quorum_changed");
}

function onJoinFinished(step: ElectionStep, outcome: CommandOutcome): void {
  const { leader } = step;
  if (outcome.kind === "rejected") {
    step.transition(leader?.hasLostUs === true ? "reported lost by leader" : eventOf(outcome));
    return;
  }
  const name = leader === undefined ? "" : step.nameOf(leader);
  step.log(
    "LOG",
    "successfully joined the watchdog cluster as standby node",
    `our join coordinator request is accepted by cluster leader node "${name}"`,
  );
  // Releases the lock for follow_primary_command of an earlier leader.
  setLeaderFollowLock(step, false);
  step.notify("state_changed");
  step.broadcastInfo();
}

function onBeaconFinished(
  step: ElectionStep,
  unresponsive: readonly number[],
  outcome: CommandOutcome,
): void {
  if (outcome.kind === "rejected") step.dropStandby(outcome.by);
  for (const id of unresponsive) {
    const remote = step.remote(id);
    if (remote === undefined) continue;
    remote.missedBeacons = remote.state === "STANDBY" ? remote.missedBeacons + 1 : 0;
  }
}

/** Sends the leader's beacon and counts missed responses. */
export function sendBeacon(step: ElectionStep, to: readonly Remote[]): void {
  step.node.beaconAt = step.now;
  step.command({ kind: "beacon" }, { kind: "beacon", beacon: beaconOf(step) }, to, TIMES.reply);
}
