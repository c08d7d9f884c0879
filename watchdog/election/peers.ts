/** Peer management: accepting connections, applying node info, and marking nodes lost or found. */

import { nodeClaim, verifyAuthHash } from "../protocol/auth_key.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import { isActive, type LostReason, type StateName, stateNumber } from "../protocol/states.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import { type ElectionStep, isReachable, MISSES_MAX, TIMES } from "./election_step.ts";
import type { Remote } from "./node.ts";
import { compareLeaders, type LeaderClaim } from "./quorum.ts";
import { lostInRecovery, restartedInRecovery, sendRecoveryState } from "./recovery.ts";

// ---------------------------------------------------------------- failure detection

/** Marks a node as lost or shut down, and closes its connections. */
export function markLost(step: ElectionStep, remote: Remote, reason: LostReason): void {
  if (reason === "SHUTDOWN") {
    step.log("LOG", `remote node "${step.nameOf(remote)}" is shutting down`);
    remote.state = "SHUTDOWN";
    if (step.rules.removeShutdownNodes) revoke(step, remote, "REVOKED-SHUTDOWN");
  } else {
    step.log("LOG", `remote node "${step.nameOf(remote)}" is lost`, reason);
    remote.state = "LOST";
    if (isReachable(remote)) step.service("appears_lost", remote);
  }
  remote.lostReason = reason;
  remote.lostAt = step.now;
  remote.sendFailures = 0;
  remote.functionSentAt = undefined;
  remote.confirmedAt = undefined;
  remote.outbound = "closed";
  remote.inbound = "closed";
  step.emit({ kind: "close", node: remote.id });
  step.dropStandby(remote.id);
  const isSelfReported = reason === "SHUTDOWN" || reason === "UNKNOWN REASON";
  const isGone = isSelfReported || (reason === "NOT REACHABLE" && remote.refusedUs);
  lostInRecovery(step, remote, isGone);
  stopWaitingFor(step, remote.id);
  if (step.node.leader !== remote.id) return;
  step.log("LOG", "watchdog cluster has lost the coordinator node");
  step.node.leader = undefined;
  step.node.mayStillLead = !isGone;
  step.transition("leader lost");
}

function stopWaitingFor({ node }: ElectionStep, id: number): void {
  node.commands = node.commands.map((command) =>
    command.waiting.includes(id)
      ? { ...command, waiting: command.waiting.filter((each) => each !== id) }
      : command,
  );
}

/**
 * A lost node sent a message or passed the lifecheck. Reconnects, or the next tick would mark it
 * lost again.
 */
export function markFound(step: ElectionStep, remote: Remote): void {
  remote.lostReason = undefined;
  remote.lostAt = undefined;
  remote.state = "LOADING";
  remote.stateSince = undefined;
  remote.receivedAt = step.now;
  remote.missedBeacons = 0;
  remote.membership = "MEMBER";
  step.log("LOG", `remote node "${step.nameOf(remote)}" became reachable again`);
  step.dialUnconnected(remote);
  step.service("appears_found", remote);
  if (step.node.state === "LEADER") {
    step.send(remote, { kind: "request_info" });
    requireReload(step, remote);
  }
  step.transition("peers found");
}

/** Makes a standby join again. Nodes with a data version before 1.1 can do this only by an election. */
export function requireReload(step: ElectionStep, remote: Remote): void {
  step.service(remote.dataVersion.minor >= 1 ? "reload_state" : "needs_election", remote);
}

function revoke(step: ElectionStep, remote: Remote, membership: Remote["membership"]): void {
  if (remote.membership !== "MEMBER") return;
  remote.membership = membership;
  step.log("LOG", `"${step.nameOf(remote)}" is no longer a member: ${membership}`);
}

/** Called on each tick: finds lost nodes, and connects to nodes without a connection. */
export function watchRemotes(step: ElectionStep): void {
  const { rules, node } = step;
  for (const remote of step.remotes) {
    redial(step, remote);
    const reason = lostReasonOf(step, remote);
    if (reason !== undefined) markLost(step, remote, reason);
    const noShowMs = rules.noShowNodeRemovalS * 1000;
    const lostMs = rules.lostNodeRemovalS * 1000;
    if (noShowMs > 0 && remote.state === "DEAD" && step.since(node.startedAt) >= noShowMs) {
      revoke(step, remote, "REVOKED-NO-SHOW");
    }
    if (lostMs > 0 && remote.state === "LOST" && step.since(remote.lostAt) >= lostMs) {
      revoke(step, remote, "REVOKED-LOST");
    }
  }
}

/**
 * In Pgpool-II 4.3.5 only a new node connects to the others, and no node connects to one that has left. So
 * two nodes that could not connect at the right moment may both stay leaders, or a node can never join.
 * Here a node without a cluster connects to all others, and so does a standby whose leader knows more nodes.
 */
function redial(step: ElectionStep, remote: Remote): void {
  if (remote.outbound !== "closed") return;
  if ((remote.state === "DEAD" || remote.state === "SHUTDOWN") && !needsMorePeers(step)) return;
  if (step.since(remote.dialledAt) > TIMES.redial * 1000) step.dial(remote);
}

function needsMorePeers(step: ElectionStep): boolean {
  const { state, quorum } = step.node;
  if (state === "STANDBY") return step.active().length < (step.leader?.aliveNodeCount ?? 0);
  return state !== "LEADER" || quorum < 0;
}

/**
 * State changes are sent only once and can be lost with a connection. A standby therefore polls
 * peers it sees as neither leader nor standby, since its lifecheck may skip them. The leader gets
 * all states from beacon responses.
 */
export function pollUnsettled(step: ElectionStep): void {
  for (const remote of step.active()) {
    const isSettled = remote.state === "STANDBY" || remote.id === step.node.leader;
    if (!isSettled) step.send(remote, { kind: "request_info" });
  }
}

function lostReasonOf(step: ElectionStep, remote: Remote): LostReason | undefined {
  if (["DEAD", "LOST", "SHUTDOWN"].includes(remote.state)) return undefined;
  if (!isReachable(remote) && remote.outbound !== "dialling") return "NOT REACHABLE";
  const { functionSentAt } = remote;
  if (functionSentAt !== undefined && step.since(functionSentAt) >= TIMES.functionReply * 1000) {
    return "RECEIVE TIMEOUT";
  }
  if (remote.sendFailures > MISSES_MAX) return "SEND MESSAGE FAILURES";
  return remote.missedBeacons > MISSES_MAX ? "MISSING BEACON REPLIES" : undefined;
}

// ---------------------------------------------------------------- admission

export type UnknownPeer = {
  readonly connection: number;
  readonly address: string;
  readonly id: number;
  readonly message: ReceivedMessage;
};

/**
 * Handles the first message of an incoming connection. It must be ADD NODE, from a configured node, with
 * the right wd_authkey. Otherwise the connection is refused, and nothing changes.
 */
export function admit(step: ElectionStep, { connection, address, id, message }: UnknownPeer): void {
  const isAdd = message.kind === "unreadable" && message.type === "A";
  if (message.kind !== "add_node") {
    step.emit(isAdd ? { kind: "refuse", connection, id } : { kind: "hang_up", connection });
    return;
  }
  const { info } = message;
  if (info.nodeId === step.self) {
    step.emit({ kind: "hang_up", connection });
    return;
  }
  const remote = memberOf(step, info, address);
  if (remote === undefined) {
    step.log("WARNING", `ADD NODE from "${address}" is refused`, `node id ${info.nodeId}`);
    step.emit({ kind: "refuse", connection, id });
    return;
  }
  step.emit({ kind: "attach", connection, node: remote.id });
  onAddNode(step, remote, info, id);
}

/**
 * Responds to an unverified connection's challenges on the outgoing connection to the node it
 * claims to be.
 */
export function respondToChallenges(
  step: ElectionStep,
  node: number,
  ids: readonly number[],
): void {
  const remote = step.remote(node);
  if (remote === undefined) return;
  if (remote.outbound === "closed") step.dial(remote);
  if (remote.outbound === "open") for (const id of ids) step.sendInfo(remote, id);
}

/**
 * Returns the configured node that matches `info`; undefined if there is none or wd_authkey is
 * wrong.
 */
export const memberOf = (
  step: ElectionStep,
  info: NodeInfo,
  address: string,
): Remote | undefined =>
  hasValidAuthKey(step, info) ? configured(step, info, address) : undefined;

function hasValidAuthKey({ rules }: ElectionStep, info: NodeInfo): boolean {
  if (rules.authKey === "") return true;
  const claim = nodeClaim(stateNumber(info.state), info.wdPort);
  return verifyAuthHash(info.authKey, rules.authKey, claim);
}

/** The configured node with the same id and ports (0 matches any) and the same host name or address. */
const configured = (step: ElectionStep, info: NodeInfo, address: string): Remote | undefined =>
  step.remotes.find(
    ({ id, wdPort, pgpoolPort, hostname }) =>
      id === info.nodeId &&
      wdPort === info.wdPort &&
      (pgpoolPort === info.pgpoolPort || pgpoolPort === 0 || info.pgpoolPort === 0) &&
      (hostname === address || hostname === info.hostName),
  );

/** Start times derive from uptimes in whole seconds, so they vary by less than this. */
const SAME_START_MS = 2000;

/** Upper bound on relative clock drift. Real drift is usually much smaller. */
const DRIFT_MAX = 0.125;

/**
 * Records a peer's reported uptime in seconds. A value far below the expected one means it
 * restarted. A delayed message also lowers it, but usually by at most the connection's age, and
 * never below the previous report.
 */
export function recordUptime(step: ElectionStep, remote: Remote, age: number): void {
  const { now } = step;
  const { life } = remote;
  const startedAt = now - age * 1000;
  remote.startedAt = startedAt;
  const youngerMs = startedAt - (life?.startedAt ?? startedAt);
  const explainedMs = step.since(remote.connectedAt) + DRIFT_MAX * step.since(life?.heardAt);
  const hasRestarted =
    life !== undefined && youngerMs > SAME_START_MS + explainedMs && youngerMs >= life.age * 1000;
  if (hasRestarted) restartedInRecovery(step, remote);
  const since = hasRestarted ? startedAt : Math.min(startedAt, life?.startedAt ?? startedAt);
  remote.life = { startedAt: since, heardAt: now, age };
}

function onAddNode(step: ElectionStep, remote: Remote, info: NodeInfo, id: number): void {
  const before = remote.state;
  const { startedAt } = remote;
  remote.connectedAt = step.now;
  copyInfo(step, remote, info);
  if (info.state !== "STANDBY") step.dropStandby(remote.id);
  const isNewProcess = (remote.startedAt ?? 0) - (startedAt ?? step.now) > SAME_START_MS;
  if (isNewProcess && remote.outbound === "open") {
    // The outgoing connection leads to the old process, and messages on it would be lost.
    step.emit({ kind: "close_outbound", node: remote.id });
    step.dial(remote);
  } else if (remote.outbound === "closed") {
    // Connecting sends ADD NODE, so the new node learns at once about this one. Unlike NODE INFO this does
    // not end its state LOADING.
    step.dial(remote);
  }
  remote.inbound = "open";
  remote.receivedAt = step.now;
  remote.sendFailures = 0;
  remote.membership = "MEMBER";
  sendRecoveryState(step, remote);
  // Pgpool-II 4.3.5 responds only to nodes it had lost. Here the leader also responds to new nodes.
  // Others must not: a new node that knows some peers but no leader would become a candidate.
  if (before === "SHUTDOWN") {
    respondToAddNode(step, remote, id);
    return;
  }
  if (before === "LOST" || step.isConfirmedLeader) step.sendInfo(remote, id);
  if (before === "LOST") markFound(step, remote);
  resync(step, remote);
  if (info.state === "LEADER" && BEFORE_ELECTION.includes(step.node.state))
    recordLeader(step, remote);
  endLoading(step);
}

const BEFORE_ELECTION: readonly StateName[] = ["LOADING", "JOINING", "INITIALIZING"];

function recordLeader(step: ElectionStep, remote: Remote): void {
  if (step.node.leader !== undefined) return;
  step.node.leader = remote.id;
  // In INITIALIZING this node waits for a leader. Now it only waits until the others know the leader too.
  if (step.node.state === "INITIALIZING" && !step.node.mayStillLead) {
    step.shortenTimer(TIMES.followDeclared);
  }
  step.node.mayStillLead = false;
  const name = step.nameOf(remote);
  step.log("LOG", `setting the remote node "${name}" as watchdog cluster leader`);
}

/**
 * Ends LOADING once the leader or all nodes have responded. Pgpool-II 4.3.5 proceeds after the
 * first response, and may become a candidate before the leader responds.
 */
export function endLoading(step: ElectionStep): void {
  if (step.node.state !== "LOADING") return;
  const hasResponded = ({ state }: Remote) => state !== "DEAD" && state !== "ADD MESSAGE SENT";
  if (step.node.leader === undefined && !step.remotes.every(hasResponded)) return;
  step.transition("leader or all peers responded");
  // Peers do not send state changes to a LOADING node, so request them.
  step.broadcast({ kind: "request_info" });
}

/**
 * The leader announces the end of a failover only once, and that message may be lost with a
 * connection.
 */
export function resync(step: ElectionStep, remote: Remote): void {
  const { state, leader } = step.node;
  if (state === "STANDBY" && leader === remote.id) step.notify("sync_backends");
}

/** Handles ADD NODE from a known node that restarted. */
export function respondToAddNode(step: ElectionStep, remote: Remote, id: number): void {
  if (step.node.state === "LEADER") step.dropStandby(remote.id);
  step.sendInfo(remote, id);
  if (step.node.leader === remote.id) step.transition("leader lost");
}

// ---------------------------------------------------------------- node info

export function copyInfo(step: ElectionStep, remote: Remote, info: NodeInfo): void {
  const { age } = info;
  remote.state = info.state;
  remote.priority = info.priority;
  remote.nodeName = info.nodeName;
  remote.delegateIp = info.delegateIp;
  remote.dataVersion = info.dataVersion;
  remote.escalated = info.escalated;
  remote.lifecheckStarted = info.lifecheckStarted === true;
  remote.aliveNodeCount = info.aliveNodeCount;
  remote.quorumStatus = info.quorumStatus;
  if (age.kind === "ages") {
    remote.stateSince = step.now - age.state * 1000;
    recordUptime(step, remote, age.startup);
    return;
  }
  remote.startedAt ??= step.now;
  remote.stateSince = undefined;
}

/** Applies a NODE INFO. `id` is that of the message. */
export function applyInfo(step: ElectionStep, remote: Remote, info: NodeInfo, id: number): void {
  const { node } = step;
  const before = { ...remote };
  copyInfo(step, remote, info);
  if (!isActive(info.state)) {
    // This is the node's final message, so it will not respond to requests. A lifecheck report
    // stays valid.
    const isReported = before.lostReason === "REPORTED BY LIFECHECK" && info.state !== "SHUTDOWN";
    const reason = info.state === "SHUTDOWN" ? "SHUTDOWN" : "UNKNOWN REASON";
    markLost(step, remote, isReported ? "REPORTED BY LIFECHECK" : reason);
    return;
  }
  if (before.state === "LOST") {
    // A lifecheck report stays valid until it is withdrawn or the node sends ADD NODE again.
    if (before.lostReason !== "REPORTED BY LIFECHECK") markFound(step, remote);
    remote.state = before.lostReason === "REPORTED BY LIFECHECK" ? "LOST" : info.state;
    if (remote.state === "LOST") return;
  }
  if (info.state !== "STANDBY") step.dropStandby(remote.id);
  if (info.state === "LEADER") {
    applyLeader(step, remote, before, id);
    return;
  }
  if (node.leader !== remote.id) return;
  node.leader = undefined;
  // A candidate keeps standing. In Pgpool-II 4.3.5 it withdraws here, so two candidates can
  // livelock.
  step.transition("leader changed state");
}

function applyLeader(step: ElectionStep, remote: Remote, before: Remote, id: number): void {
  const { node } = step;
  if (node.state === "LEADER") {
    resolveSplitBrain(step, remote, id);
    return;
  }
  if (node.leader === undefined) {
    recordLeader(step, remote);
    return;
  }
  if (node.leader !== remote.id) {
    step.broadcastService("split_brain", id);
    return;
  }
  if (before.quorumStatus !== remote.quorumStatus) step.notify("quorum_changed");
}

/** One of the two leaders must step down. */
export function resolveSplitBrain(step: ElectionStep, remote: Remote, id: number): void {
  const { node } = step;
  const local: LeaderClaim = {
    state: node.state,
    escalated: node.escalated,
    quorumStatus: node.quorum,
    standbys: node.standbys.length,
    since: node.since,
  };
  const other: LeaderClaim = {
    state: remote.state,
    escalated: remote.escalated,
    quorumStatus: remote.quorumStatus,
    standbys: remote.aliveNodeCount,
    since: remote.stateSince,
  };
  switch (compareLeaders(local, other)) {
    case "local":
      step.service("true_leader", remote, id);
      return;
    case "other":
      step.broadcastService("not_true_leader", id);
      step.transition("split brain, peer wins");
      return;
    case "open":
      step.service("needs_election", remote, id);
      step.transition("election requested");
      return;
  }
}
