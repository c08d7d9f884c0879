/**
 * Tracks commands: sent messages whose responses are counted. Decides when one is complete and what
 * the waiting IPC client receives. outcomes.ts handles election commands.
 */

import type { FailoverResult } from "../protocol/bodies.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import type { ElectionStep } from "./election_step.ts";
import type { Command, CommandOutcome, CommandPurpose, Remote } from "./node.ts";
import { requireReload } from "./peers.ts";
import { doubt, isStartResent, unquiescedNode } from "./recovery.ts";

export type Finished = { readonly command: Command; readonly outcome: CommandOutcome };

type ClientPurpose = Extract<CommandPurpose, { readonly client: number }>;

/**
 * Records a response to a command, or returns undefined if the packet is not one. A rejection
 * completes the command immediately; `nextFinished` detects other completions.
 */
export function handleResponse(
  step: ElectionStep,
  remote: Remote,
  id: number,
  message: ReceivedMessage,
): Finished | "taken" | undefined {
  const command = step.node.commands.find(
    (each) => each.id === id && each.waiting.includes(remote.id),
  );
  if (command === undefined) return undefined;
  const { purpose } = command;
  if (purpose.kind === "failover" || purpose.kind === "leader_data") {
    return handleForwardedResponse(step, command, purpose, message);
  }
  // Pgpool-II 4.3.5 sends REJECT when it is already in recovery.
  const isBlocked = purpose.kind === "recovery_check" && message.kind === "reject";
  if (purpose.kind === "recovery" && message.kind === "reject" && isStartResent(step.node)) {
    return "taken"; // a node that still has clients accepts once they disconnect
  }
  const response: ReceivedMessage = isBlocked ? { kind: "accept" } : message;
  switch (response.kind) {
    case "error":
    case "reject":
      step.removeCommand(command);
      return { command, outcome: { kind: "rejected", by: remote.id, with: response.kind } };
    case "accept":
    case "node_info":
      step.updateCommand({
        ...command,
        waiting: command.waiting.filter((each) => each !== remote.id),
        replied: [...command.replied, remote.id],
      });
      if (purpose.kind === "beacon") onBeaconResponse(step, remote, command, message);
      return "taken";
    default:
      return undefined;
  }
}

/**
 * Only a standby's response confirms the leader (see `Lease`). If the leader does not list that
 * standby, its join message was lost with a connection and it must rejoin.
 */
function onBeaconResponse(
  step: ElectionStep,
  remote: Remote,
  { sentAt }: Command,
  message: ReceivedMessage,
): void {
  remote.missedBeacons = 0;
  if (message.kind !== "node_info" || message.info.state !== "STANDBY") return;
  remote.confirmedAt = Math.max(remote.confirmedAt ?? sentAt, sentAt);
  if (step.isConfirmedLeader && !step.node.standbys.includes(remote.id))
    requireReload(step, remote);
}

/** Handles the leader's response to a forwarded IPC request. */
function handleForwardedResponse(
  step: ElectionStep,
  command: Command,
  { kind, client }: ClientPurpose,
  message: ReceivedMessage,
): "taken" | undefined {
  if (kind === "failover") {
    const result = forwardedResult(message);
    if (result === undefined) return undefined;
    step.answer(client, { kind: "failover_result", result });
  } else {
    if (message.kind === "backend_status") {
      step.answer(client, { kind: "backend_status", status: message.status });
    } else if (message.kind === "error" || message.kind === "reject") {
      step.answer(client, { kind: "bad" });
    } else return undefined;
  }
  step.removeCommand(command);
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
export function nextFinished(step: ElectionStep): Finished | undefined {
  for (const command of step.node.commands) {
    const outcome = outcomeOf(step, command);
    if (outcome === undefined) continue;
    step.removeCommand(command);
    return { command, outcome };
  }
  return undefined;
}

function outcomeOf(step: ElectionStep, command: Command): CommandOutcome | undefined {
  const { asked, waiting, replied, deadline } = command;
  if (asked > 0 && waiting.length === 0) {
    return { kind: replied.length > 0 ? "all_replied" : "nobody_left" };
  }
  return deadline !== undefined && step.now >= deadline ? { kind: "timeout" } : undefined;
}

/** Responds to the IPC client whose command has finished. */
export function finishForClient(
  step: ElectionStep,
  purpose: ClientPurpose,
  outcome: CommandOutcome,
): void {
  // The request or its response was lost, so retry.
  if (purpose.kind === "leader_data" && outcome.kind === "timeout") step.notify("sync_backends");
  // Recovery continues without nodes that were lost. A request to the leader fails if the leader is
  // lost.
  const isComplete = outcome.kind === "all_replied" || outcome.kind === "nobody_left";
  const isRecovery = purpose.kind === "recovery" || purpose.kind === "recovery_check";
  const refusing = outcome.kind === "rejected" ? step.remote(outcome.by) : undefined;
  if (purpose.kind === "recovery_check" && refusing !== undefined) doubt(step, refusing);
  const { recovery } = step.node;
  const isUnsafe = recovery?.isOver === false && unquiescedNode(step.node) !== undefined;
  const isDone = isRecovery && isComplete && !isUnsafe;
  step.answer(purpose.client, { kind: isDone ? "ok" : "bad" });
}
