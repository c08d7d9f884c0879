/**
 * Tracks commands: sent messages whose responses are counted. Decides when one is complete and what
 * the waiting IPC client receives. outcomes.ts handles election commands.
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
 * Records a response to a command, or returns undefined if the packet is not one. A rejection
 * completes the command immediately; `nextFinished` detects other completions.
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
  // Pgpool-II 4.3.5 sends REJECT when it is already in recovery.
  const isHeld = purpose.kind === "recovery_check" && message.kind === "reject";
  if (purpose.kind === "recovery" && message.kind === "reject" && isSaidAgain(turn.node)) {
    return "taken"; // a node that still has clients accepts once they disconnect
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
 * Only a standby's response confirms the leader (see `Lease`). If the leader does not list that
 * standby, its join message was lost with a connection and it must rejoin.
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

/** Handles the leader's response to a forwarded IPC request. */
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

/** Removes and returns a finished command. */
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

/** Responds to the IPC client whose command has finished. */
export function finishForClient(turn: Turn, purpose: ClientPurpose, outcome: CommandOutcome): void {
  // The request or its response was lost, so retry.
  if (purpose.kind === "leader_data" && outcome.kind === "timeout") turn.notify("sync_backends");
  // Recovery continues without nodes that were lost. A request to the leader fails if the leader is
  // lost.
  const isOver = outcome.kind === "all_replied" || outcome.kind === "nobody_left";
  const isRecovery = purpose.kind === "recovery" || purpose.kind === "recovery_check";
  const refusing = outcome.kind === "rejected" ? turn.remote(outcome.by) : undefined;
  if (purpose.kind === "recovery_check" && refusing !== undefined) doubt(turn, refusing);
  const { recovery } = turn.node;
  const isDoubted = recovery?.isOver === false && recoveryDoubt(turn.node) !== undefined;
  const isDone = isRecovery && isOver && !isDoubted;
  turn.answer(purpose.client, { kind: isDone ? "ok" : "bad" });
}
