/**
 * Collects the answers to this node's messages. A "command" is a message whose answers are counted. This
 * decides when it is complete, and what the program that waits for it gets. outcomes.ts handles the
 * commands of elections.
 */

import type { FailoverResult } from "../protocol/bodies.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import type { Command, CommandOutcome, CommandPurpose, Remote } from "./node.ts";
import { requireReload } from "./peers.ts";
import { doubt, isSaidAgain, recoveryDoubt } from "./recovery.ts";
import type { Turn } from "./turn.ts";

export type Finished = { readonly command: Command; readonly outcome: CommandOutcome };

type ClientPurpose = Extract<CommandPurpose, { readonly client: number }>;

/**
 * Adds the packet to the answers of its command. Undefined when it is not an answer. A rejection completes
 * the command at once; `nextFinished` finds the others.
 */
export function takeReply(
  turn: Turn,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): Finished | "taken" | undefined {
  const command = turn.node.commands.find(
    (each) => each.id === id && each.waiting.includes(remote.id),
  );
  if (command === undefined) return undefined;
  const { purpose } = command;
  if (purpose.kind === "failover" || purpose.kind === "leader_data") {
    return takeForwarded(turn, command, purpose, message);
  }
  // A node of 4.3.5 that is in recovery already sends this answer.
  const isHeld = purpose.kind === "recovery_check" && message.kind === "reject";
  if (purpose.kind === "recovery" && message.kind === "reject" && isSaidAgain(turn.node)) {
    return "taken"; // and one that still has clients accepts when they have left
  }
  const said: ReceivedMessage = isHeld ? { kind: "accept" } : message;
  switch (said.kind) {
    case "error":
    case "reject":
      turn.forget(command);
      return { command, outcome: { kind: "rejected", by: remote.id, with: said.kind } };
    case "accept":
    case "node_info":
      turn.replace({
        ...command,
        waiting: command.waiting.filter((each) => each !== remote.id),
        replied: [...command.replied, remote.id],
      });
      if (purpose.kind === "beacon") noteBeaconReply(turn, remote, command, message);
      return "taken";
    default:
      return undefined;
  }
}

/**
 * Only the answer of a standby confirms the leader (see `Lease`). If a node believes that it has joined,
 * but the leader does not count it, its message was lost with a connection, and it must join again.
 */
function noteBeaconReply(
  turn: Turn,
  remote: Remote,
  { sentAt }: Command,
  message: ReceivedMessage,
): void {
  remote.missedBeacons = 0;
  if (message.kind !== "node_info" || message.info.state !== "STANDBY") return;
  remote.confirmedAt = Math.max(remote.confirmedAt ?? sentAt, sentAt);
  if (turn.isTrueLeader && !turn.node.standbys.includes(remote.id)) requireReload(turn, remote);
}

/** The answer to a request that a local program has sent to the leader. */
function takeForwarded(
  turn: Turn,
  command: Command,
  { kind, client }: ClientPurpose,
  message: ReceivedMessage,
): "taken" | undefined {
  if (kind === "failover") {
    const result = forwardedResult(message);
    if (result === undefined) return undefined;
    turn.answer(client, { kind: "failover_result", result });
  } else {
    if (message.kind === "backend_status") {
      turn.answer(client, { kind: "backend_status", status: message.status });
    } else if (message.kind === "error" || message.kind === "reject") {
      turn.answer(client, { kind: "bad" });
    } else return undefined;
  }
  turn.forget(command);
  return "taken";
}

function forwardedResult(message: ReceivedMessage): FailoverResult | undefined {
  switch (message.kind) {
    case "failover_result":
      return message.result;
    case "accept":
      return "PROCEED";
    case "reject":
    case "error":
      return "LEADER_REJECTED";
    default:
      return undefined;
  }
}

/** Removes and returns a finished command. Commands of programs are answered here. */
export function nextFinished(turn: Turn): Finished | undefined {
  for (const command of turn.node.commands) {
    const outcome = outcomeOf(turn, command);
    if (outcome === undefined) continue;
    turn.forget(command);
    return { command, outcome };
  }
  return undefined;
}

function outcomeOf(turn: Turn, command: Command): CommandOutcome | undefined {
  const { asked, waiting, replied, deadline } = command;
  if (asked > 0 && waiting.length === 0) {
    return { kind: replied.length > 0 ? "all_replied" : "nobody_left" };
  }
  return deadline !== undefined && turn.now >= deadline ? { kind: "timeout" } : undefined;
}

/** Answers a program whose command to other nodes has finished. */
export function finishForClient(turn: Turn, purpose: ClientPurpose, outcome: CommandOutcome): void {
  // The request or its answer was lost, so it is sent again.
  if (purpose.kind === "leader_data" && outcome.kind === "timeout") turn.notify("sync_backends");
  // A recovery goes on without nodes that were lost meanwhile. A request to the leader fails if the leader
  // is lost.
  const isOver = outcome.kind === "all_replied" || outcome.kind === "nobody_left";
  const isRecovery = purpose.kind === "recovery" || purpose.kind === "recovery_check";
  const refusing = outcome.kind === "rejected" ? turn.remote(outcome.by) : undefined;
  if (purpose.kind === "recovery_check" && refusing !== undefined) doubt(turn, refusing);
  const { recovery } = turn.node;
  const isDoubted = recovery?.isOver === false && recoveryDoubt(turn.node) !== undefined;
  const isDone = isRecovery && isOver && !isDoubted;
  turn.answer(purpose.client, { kind: isDone ? "ok" : "bad" });
}
