/** Handles requests from IPC clients, including this pgpool, and those forwarded by other nodes. */

import {
  ARG_LENGTH_MAX,
  ARGS_MAX,
  type ClusterCommand,
  FAILOVER_FUNCTIONS,
  type FailoverFunction,
  type FailoverResult,
  type FunctionCall,
  NO_SECRETS,
  REQUEST_FLAGS,
} from "../protocol/bodies.ts";
import type { IpcCommand, ListedNode, NodeList, NodeStatusReport } from "../protocol/ipc.ts";
import { stateNumber } from "../protocol/states.ts";
import { countVote, expireVotes, type VoteResult } from "./consensus.ts";
import { type ElectionStep, TIMES } from "./election_step.ts";
import { stepFollowLock } from "./interlock.ts";
import type { HostEffect, Remote, WatchdogResponse, WatchdogRules } from "./node.ts";
import { markFound, markLost } from "./peers.ts";
import { handleRecoveryRequest } from "./recovery.ts";

/** Responds immediately, or once the other nodes have responded. */
export function handleIpcCommand(step: ElectionStep, client: number, command: IpcCommand): void {
  const response = responseTo(step, client, command);
  if (response !== undefined) step.answer(client, response);
}

function responseTo(
  step: ElectionStep,
  client: number,
  command: IpcCommand,
): WatchdogResponse | undefined {
  switch (command.kind) {
    case "register":
      return { kind: "kept_open" };
    case "node_status":
      return { kind: reportStatus(step, command.node, command.status) };
    case "node_list":
      return { kind: "node_list", list: nodeList(step, command.node) };
    case "variable":
      return variableOf(step, command.variable);
    case "failover":
      return requestFailover(step, client, command.call);
    case "failover_indication":
      if (!step.isConfirmedLeader) return failoverResponse("NOT_ALLOWED");
      step.broadcast({ kind: command.begins ? "failover_start" : "failover_end" });
      return failoverResponse("PROCEED");
    case "leader_data":
      if (step.isConfirmedLeader) return { kind: "ok" };
      return forwardToLeader(step, { kind: "leader_data", client }, "in_transition", {
        kind: "data_request",
        request: { ...NO_SECRETS, type: command.request.type },
      });
    case "recovery":
      return handleRecoveryRequest(step, client, command.call);
    case "cluster_command":
      return { kind: broadcastCommand(step, command.command) };
  }
}

const failoverResponse = (result: FailoverResult): WatchdogResponse => ({
  kind: "failover_result",
  result,
});

/** Handles a lifecheck report. */
export function reportStatus(
  step: ElectionStep,
  id: number,
  status: NodeStatusReport | undefined,
): "bad" | "silence" {
  const remote = step.remote(id);
  if (remote === undefined && id !== step.self) return "bad";
  switch (status) {
    case "DEAD":
      if (remote === undefined) step.transition("lifecheck failed");
      else if (remote.state !== "SHUTDOWN") markLost(step, remote, "REPORTED BY LIFECHECK");
      break;
    case "ALIVE":
      if (remote?.state === "LOST") markFound(step, remote);
      break;
    case "LIFECHECK STARTED":
      if (remote !== undefined) break;
      step.node.lifecheckStarted = true;
      step.broadcastInfo();
      break;
    case undefined:
      step.log("LOG", "invalid node status change request");
  }
  return "silence";
}

// ---------------------------------------------------------------- status queries

function variableOf(
  step: ElectionStep,
  variable: "state" | "quorum" | "escalated",
): WatchdogResponse {
  switch (variable) {
    case "state":
      return { kind: "variable", value: stateNumber(step.node.state) };
    case "quorum":
      return { kind: "variable", value: leaderQuorum(step) };
    case "escalated":
      return { kind: "variable", value: step.node.escalated };
  }
}

/** -2 without a leader. */
const leaderQuorum = (step: ElectionStep): number =>
  step.isConfirmedLeader ? step.node.quorum : (step.leader?.quorumStatus ?? -2);

/** All nodes for a negative id. */
export function nodeList(step: ElectionStep, id: number): NodeList {
  const { rules, node } = step;
  const self: ListedNode = { ...rules.self, ...node, ...listedSelf(step) };
  const all = [self, ...step.remotes.map(listed)];
  const chosen = id < 0 ? all : all.filter((each) => each.id === id);
  const leader = step.isConfirmedLeader ? self : step.leader && listed(step.leader);
  return {
    remoteCount: step.remotes.length,
    memberRemoteCount: step.quorumConfig.remotes,
    votesNeeded: step.votesNeeded,
    quorumStatus: leaderQuorum(step),
    aliveNodeCount: step.isConfirmedLeader
      ? node.standbys.length
      : (step.leader?.aliveNodeCount ?? 0),
    escalated: node.escalated,
    leader,
    nodes: chosen.length > 0 ? chosen : undefined,
  };
}

const listedSelf = ({ rules: { self }, node }: ElectionStep): ListedNode => ({
  id: self.id,
  state: node.state,
  membership: "MEMBER",
  nodeName: self.nodeName,
  hostName: self.hostname,
  delegateIp: self.delegateIp,
  wdPort: self.wdPort,
  pgpoolPort: self.pgpoolPort,
  priority: node.priority,
  lifecheckStarted: node.lifecheckStarted,
});

const listed = (remote: Remote): ListedNode => ({
  id: remote.id,
  state: remote.state,
  membership: remote.membership,
  nodeName: remote.nodeName,
  hostName: remote.hostname,
  delegateIp: remote.delegateIp,
  wdPort: remote.wdPort,
  pgpoolPort: remote.pgpoolPort,
  priority: remote.priority,
  lifecheckStarted: remote.lifecheckStarted,
});

// ---------------------------------------------------------------- backends

export const isFailoverFunction = (name: string): name is FailoverFunction =>
  FAILOVER_FUNCTIONS.some((each) => each === name);

function requestFailover(
  step: ElectionStep,
  client: number,
  call: FunctionCall,
): WatchdogResponse | undefined {
  if (!isFailoverFunction(call.name)) return failoverResponse("INVALID_FUNCTION");
  if (step.isConfirmedLeader) return failoverResponse(decide(step, call, step.self));
  const [node] = call.nodes;
  const forwarded = { ...call, ...NO_SECRETS, nodes: node === undefined ? [] : [node] };
  const response = forwardToLeader(step, { kind: "failover", client }, "bad", {
    kind: "failover_function",
    call: forwarded,
  });
  if (response === undefined && step.leader !== undefined) {
    step.leader.functionSentAt ??= step.now;
  }
  return response;
}

/** Handles a failover request forwarded by another node. */
export function receiveFailover(
  step: ElectionStep,
  remote: Remote,
  call: FunctionCall,
  id: number,
): void {
  if (!step.isConfirmedLeader) {
    step.send(remote, { kind: "error" }, id);
    return;
  }
  const result = isFailoverFunction(call.name) ? decide(step, call, remote.id) : "INVALID_FUNCTION";
  step.send(remote, { kind: "failover_result", result }, id);
}

/** On the leader: decides on a failover request and executes it if approved. */
function decide(step: ElectionStep, call: FunctionCall, voter: number): FailoverResult {
  if (!isFailoverFunction(call.name)) return "INVALID_FUNCTION";
  const { rules, node } = step;
  const proposal = { name: call.name, nodes: call.nodes, flags: call.flags };
  const remote = step.remote(voter);
  const from = remote === undefined ? "local pgpool-II on IPC interface" : step.nameOf(remote);
  step.log(
    "LOG",
    `watchdog is processing the failover command [${call.name}] received from ${from}`,
  );
  const decision = countVote(
    { ...rules, votesNeeded: step.votesNeeded, quorum: step.currentQuorum() },
    node.votes,
    proposal,
    voter,
    step.now,
  );
  node.votes = decision.votes;
  step.log("LOG", ...decisionLogMessage(rules, decision.result, call.flags));
  if (decision.result === "BUILDING_CONSENSUS") {
    step.broadcast({ kind: "waiting_for_consensus" });
    if (voter !== step.self) step.notify("revote_quarantined");
  }
  if (decision.result !== "PROCEED" || voter === step.self) return decision.result;
  const flags = decision.flags | REQUEST_FLAGS.watchdog;
  step.emit({ kind: "failover", ...proposal, flags, requestedBy: voter });
  return "WILL_BE_DONE";
}

function decisionLogMessage(
  rules: WatchdogRules,
  result: VoteResult["result"],
  flags: number,
): readonly [message: string, detail: string] {
  const proceeding = "proceeding with the failover";
  switch (result) {
    case "NO_QUORUM":
      return [
        "failover requires the quorum to hold, which is not present at the moment",
        "Rejecting the failover request",
      ];
    case "BUILDING_CONSENSUS":
      return [
        "failover requires the majority vote, waiting for consensus",
        "failover request noted",
      ];
    case "CONSENSUS_MAY_FAIL":
      return ["duplicate failover request from the same node", "request ignored"];
    case "PROCEED":
      if (!rules.failoverWhenQuorumExists) {
        return ["we do not need quorum to hold to proceed with failover", proceeding];
      }
      if ((flags & REQUEST_FLAGS.confirmed) !== 0) {
        return ["The failover request does not need quorum to hold", proceeding];
      }
      if (!rules.failoverRequireConsensus) {
        return ["we do not require majority votes to proceed with failover", proceeding];
      }
      return ["we have got the consensus to perform the failover", proceeding];
  }
}

/**
 * Removes expired votes. A leader that cannot reach the primary and gets no supporting votes is
 * itself at fault: it resigns and takes the lowest priority in the next election.
 */
export function dropOldVotes(step: ElectionStep): void {
  const { node } = step;
  const { open, expired } = expireVotes(node.votes, node.voteTimeoutMs, step.now);
  if (expired.length === 0) return;
  node.votes = open;
  const { quarantined, quarantinedPrimary, status } = node.backends;
  const isIsolated = expired.some(
    ({ name, nodes, voters }) =>
      name === "DEGENERATE_BACKEND_REQUEST" &&
      voters.includes(step.self) &&
      quarantinedPrimary !== undefined &&
      status.primary === -1 &&
      nodes.includes(quarantinedPrimary) &&
      quarantined.includes(quarantinedPrimary),
  );
  if (!isIsolated) return;
  node.priority = -1;
  step.broadcastService("resigning");
  step.transition("resigned");
}

type ForwardedMessage =
  | { readonly kind: "failover_function"; readonly call: FunctionCall }
  | {
      readonly kind: "data_request";
      readonly request: { readonly type: string } & typeof NO_SECRETS;
    };

/** Only a standby can forward a request. */
function forwardToLeader(
  step: ElectionStep,
  purpose: { readonly kind: "failover" | "leader_data"; readonly client: number },
  otherwise: "bad" | "in_transition",
  message: ForwardedMessage,
): WatchdogResponse | undefined {
  const { leader, node } = step;
  if (node.state !== "STANDBY" || leader === undefined) return { kind: otherwise };
  step.command(purpose, message, [leader], TIMES.functionReply);
  return undefined;
}

// ---------------------------------------------------------------- cluster commands

export const FOLLOW_LOCK = "APPLY_LOCK_ON_STANDBY";
/** The leader's result of a forwarded admin command. */
export const COMMAND_RESULT = "COMMAND_RESULT";
export const CLUSTER_COMMANDS = [
  "SHUTDOWN_CLUSTER",
  "RELOAD_CONFIG_CLUSTER",
  "LOGROTATE_CLUSTER",
  FOLLOW_LOCK,
  COMMAND_RESULT,
];

/** The sender executes the command locally itself. */
function broadcastCommand(
  step: ElectionStep,
  command: ClusterCommand,
): "ok" | "bad" | "unknown_command" {
  if (!CLUSTER_COMMANDS.includes(command.name)) return "unknown_command";
  if (command.name === FOLLOW_LOCK && !step.isConfirmedLeader) return "bad";
  step.broadcast({ kind: "cluster_command", command: { ...command, ...NO_SECRETS } });
  return "ok";
}

const STOP_MODES = { s: "smart", f: "fast", i: "immediate" } as const;

/** Returns undefined for an unknown cluster command. */
export function effectOf({ name, args }: ClusterCommand): CommandEffect | undefined {
  switch (name) {
    case "SHUTDOWN_CLUSTER": {
      const mode = argumentOf(args, "mode") ?? "s";
      const isMode = mode === "s" || mode === "f" || mode === "i";
      return isMode ? { kind: "stop_pgpool", mode: STOP_MODES[mode] } : undefined;
    }
    case "RELOAD_CONFIG_CLUSTER":
      return { kind: "reload" };
    case "LOGROTATE_CLUSTER":
      return { kind: "rotate_log" };
    case COMMAND_RESULT: {
      const request = argumentOf(args, "request") ?? "";
      const parts = args.filter((each) => each.name !== "request").map(({ value }) => value);
      return { kind: "command_result", request, refusal: parts.join("") || undefined };
    }
    default:
      return undefined;
  }
}

/** The arguments of COMMAND_RESULT. The protocol limits their length, so the reason is split. */
export function resultArguments(request: string, refusal = ""): Record<string, string> {
  const parts = refusal.match(new RegExp(`.{1,${ARG_LENGTH_MAX}}`, "gs")) ?? [];
  const named = parts.slice(0, ARGS_MAX - 1).map((part, at) => [`refusal${at}`, part]);
  return { request, ...Object.fromEntries(named) };
}

type CommandEffect =
  | { readonly kind: "stop_pgpool"; readonly mode: (typeof STOP_MODES)[keyof typeof STOP_MODES] }
  | Extract<HostEffect, { readonly kind: "command_result" }>
  | { readonly kind: "reload" | "rotate_log" };

export const argumentOf = (args: ClusterCommand["args"], name: string): string | undefined =>
  args.find((each) => each.name.toLowerCase() === name.toLowerCase())?.value;

/** Handles EXECUTE COMMAND from another node. */
export function executeClusterCommand(
  step: ElectionStep,
  remote: Remote,
  command: ClusterCommand,
): void {
  const name = step.nameOf(remote);
  const effect = effectOf(command);
  switch (effect?.kind) {
    case "stop_pgpool":
      step.log("LOG", `processing shutdown command from remote node "${name}"`);
      break;
    case "reload":
      step.log("LOG", `processing reload config command from remote node "${name}"`);
      break;
    default:
  }
  if (effect !== undefined) step.emit(effect);
  if (command.name === FOLLOW_LOCK) {
    if (step.node.state !== "STANDBY" || step.node.leader !== remote.id) return;
    const operation = argumentOf(command.args, "LockingOperation")?.toLowerCase();
    if (operation !== "acquire" && operation !== "release") return;
    step.log(
      "LOG",
      `processing follow primary looking[${operation}] request from remote node "${name}"`,
    );
    setLeaderFollowLock(step, operation === "acquire");
  } else if (!CLUSTER_COMMANDS.includes(command.name)) {
    step.log("LOG", `unknown cluster command "${command.name}" from "${remote.nodeName}"`);
  }
}

/** Notifies a new standby that follow_primary_command is running. */
export function sendFollowLock(step: ElectionStep, remote: Remote): void {
  if (step.node.followLock.holder !== "local") return;
  const args = [
    { name: "StandbyLockType", value: "1" },
    { name: "LockingOperation", value: "acquire" },
  ];
  const command = { ...NO_SECRETS, name: FOLLOW_LOCK, args };
  step.send(remote, { kind: "cluster_command", command });
}

export function setLeaderFollowLock(step: ElectionStep, acquire: boolean): void {
  const [lock] = stepFollowLock(step.node.followLock, { by: "leader", acquire });
  step.node.followLock = lock;
}

/** This pgpool requests or releases the lock for follow_primary_command. */
export function requestFollowLock(step: ElectionStep, client: number, acquire: boolean): void {
  const [lock, granted] = stepFollowLock(step.node.followLock, { by: "local", acquire });
  step.node.followLock = lock;
  step.answer(client, { kind: "follow_lock", granted });
}
