/** Peer management: accepting connections, applying node info, and marking nodes lost or found. */

import { isAuthSum, nodeClaim } from "../protocol/auth_key.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import { isActive, type LostReason, type StateName, stateNumber } from "../protocol/states.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import type { Remote } from "./node.ts";
import { compareLeaders, type LeaderClaim } from "./quorum.ts";
import { lostInRecovery, restartedInRecovery, tellRecovery } from "./recovery.ts";
import { isReachable, MISSES_MAX, TIMES, type Turn } from "./turn.ts";

// ---------------------------------------------------------------- failure detection

/** Marks a node as lost or shut down, and closes its connections. */
export function loseRemote(turn: Turn, remote: Remote, reason: LostReason): void {
  if (reason === "SHUTDOWN") {
    turn.log("LOG", `remote node "${turn.nameOf(remote)}" is shutting down`);
    remote.state = "SHUTDOWN";
    if (turn.rules.removeShutdownNodes) revoke(turn, remote, "REVOKED-SHUTDOWN");
  } else {
    turn.log("LOG", `remote node "${turn.nameOf(remote)}" is lost`, reason);
    remote.state = "LOST";
    if (isReachable(remote)) turn.service("appears_lost", remote);
  }
  remote.lostReason = reason;
  remote.lostAt = turn.now;
  remote.sendFailures = 0;
  remote.functionSentAt = undefined;
  remote.confirmedAt = undefined;
  remote.outbound = "closed";
  remote.inbound = "closed";
  turn.act({ kind: "close", node: remote.id });
  turn.dropStandby(remote.id);
  const hasSaidSo = reason === "SHUTDOWN" || reason === "UNKNOWN REASON";
  const isGone = hasSaidSo || (reason === "NOT REACHABLE" && remote.refusedUs);
  lostInRecovery(turn, remote, isGone);
  stopWaitingFor(turn, remote.id);
  if (turn.node.leader !== remote.id) return;
  turn.log("LOG", "watchdog cluster has lost the coordinator node");
  turn.node.leader = undefined;
  turn.node.mayStillLead = !isGone;
  turn.meet("its leader is lost");
}

function stopWaitingFor({ node }: Turn, id: number): void {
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
export function findRemote(turn: Turn, remote: Remote): void {
  remote.lostReason = undefined;
  remote.lostAt = undefined;
  remote.state = "LOADING";
  remote.stateSince = undefined;
  remote.receivedAt = turn.now;
  remote.missedBeacons = 0;
  remote.membership = "MEMBER";
  turn.log("LOG", `remote node "${turn.nameOf(remote)}" became reachable again`);
  turn.dialUnconnected(remote);
  turn.service("appears_found", remote);
  if (turn.node.state === "LEADER") {
    turn.send(remote, { kind: "request_info" });
    requireReload(turn, remote);
  }
  turn.meet("others are found");
}

/** Makes a standby join again. Nodes with a data version before 1.1 can do this only by an election. */
export function requireReload(turn: Turn, remote: Remote): void {
  turn.service(remote.dataVersion.minor >= 1 ? "reload_state" : "needs_election", remote);
}

function revoke(turn: Turn, remote: Remote, membership: Remote["membership"]): void {
  if (remote.membership !== "MEMBER") return;
  remote.membership = membership;
  turn.log("LOG", `"${turn.nameOf(remote)}" is no member any more: ${membership}`);
}

/** Called on each tick: finds lost nodes, and connects to nodes without a connection. */
export function watchRemotes(turn: Turn): void {
  const { rules, node } = turn;
  for (const remote of turn.remotes) {
    redial(turn, remote);
    const reason = lossOf(turn, remote);
    if (reason !== undefined) loseRemote(turn, remote, reason);
    const noShowMs = rules.noShowNodeRemovalS * 1000;
    const lostMs = rules.lostNodeRemovalS * 1000;
    if (noShowMs > 0 && remote.state === "DEAD" && turn.since(node.startedAt) >= noShowMs) {
      revoke(turn, remote, "REVOKED-NO-SHOW");
    }
    if (lostMs > 0 && remote.state === "LOST" && turn.since(remote.lostAt) >= lostMs) {
      revoke(turn, remote, "REVOKED-LOST");
    }
  }
}

/**
 * In Pgpool-II 4.3.5 only a new node connects to the others, and no node connects to one that has left. So
 * two nodes that could not connect at the right moment may both stay leaders, or a node can never join.
 * Here a node without a cluster connects to all others, and so does a standby whose leader knows more nodes.
 */
function redial(turn: Turn, remote: Remote): void {
  if (remote.outbound !== "closed") return;
  if ((remote.state === "DEAD" || remote.state === "SHUTDOWN") && !isInWant(turn)) return;
  if (turn.since(remote.dialledAt) > TIMES.redial * 1000) turn.dial(remote);
}

function isInWant(turn: Turn): boolean {
  const { state, quorum } = turn.node;
  if (state === "STANDBY") return turn.active().length < (turn.leader?.aliveNodeCount ?? 0);
  return state !== "LEADER" || quorum < 0;
}

/**
 * State changes are sent only once and can be lost with a connection. A standby therefore polls
 * peers it sees as neither leader nor standby, since its lifecheck may skip them. The leader gets
 * all states from beacon responses.
 */
export function askUnsettled(turn: Turn): void {
  for (const remote of turn.active()) {
    const isSettled = remote.state === "STANDBY" || remote.id === turn.node.leader;
    if (!isSettled) turn.send(remote, { kind: "request_info" });
  }
}

function lossOf(turn: Turn, remote: Remote): LostReason | undefined {
  if (["DEAD", "LOST", "SHUTDOWN"].includes(remote.state)) return undefined;
  if (!isReachable(remote) && remote.outbound !== "dialling") return "NOT REACHABLE";
  const { functionSentAt } = remote;
  if (functionSentAt !== undefined && turn.since(functionSentAt) >= TIMES.functionReply * 1000) {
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
export function admit(turn: Turn, { connection, address, id, message }: UnknownPeer): void {
  const isAdd = message.kind === "unreadable" && message.letter === "A";
  if (message.kind !== "add_node") {
    turn.act(isAdd ? { kind: "refuse", connection, id } : { kind: "hang_up", connection });
    return;
  }
  const { info } = message;
  if (info.nodeId === turn.self) {
    turn.act({ kind: "hang_up", connection });
    return;
  }
  const remote = memberOf(turn, info, address);
  if (remote === undefined) {
    turn.log("WARNING", `ADD NODE from "${address}" is refused`, `node id ${info.nodeId}`);
    turn.act({ kind: "refuse", connection, id });
    return;
  }
  turn.act({ kind: "attach", connection, node: remote.id });
  greet(turn, remote, info, id);
}

/**
 * Responds to an unverified connection's challenges on the outgoing connection to the node it
 * claims to be.
 */
export function callDoubted(turn: Turn, node: number, ids: readonly number[]): void {
  const remote = turn.remote(node);
  if (remote === undefined) return;
  if (remote.outbound === "closed") turn.dial(remote);
  if (remote.outbound === "open") for (const id of ids) turn.tellInfo(remote, id);
}

/**
 * Returns the configured node that matches `info`; undefined if there is none or wd_authkey is
 * wrong.
 */
export const memberOf = (turn: Turn, info: NodeInfo, address: string): Remote | undefined =>
  knowsKey(turn, info) ? configured(turn, info, address) : undefined;

function knowsKey({ rules }: Turn, info: NodeInfo): boolean {
  if (rules.authKey === "") return true;
  const claim = nodeClaim(stateNumber(info.state), info.wdPort);
  return isAuthSum(info.authKey, rules.authKey, claim);
}

/** The configured node with the same id and ports (0 matches any) and the same host name or address. */
const configured = (turn: Turn, info: NodeInfo, address: string): Remote | undefined =>
  turn.remotes.find(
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
export function noteAge(turn: Turn, remote: Remote, age: number): void {
  const { now } = turn;
  const { life } = remote;
  const startedAt = now - age * 1000;
  remote.startedAt = startedAt;
  const youngerMs = startedAt - (life?.startedAt ?? startedAt);
  const explainedMs = turn.since(remote.connectedAt) + DRIFT_MAX * turn.since(life?.heardAt);
  const isAnew =
    life !== undefined && youngerMs > SAME_START_MS + explainedMs && youngerMs >= life.age * 1000;
  if (isAnew) restartedInRecovery(turn, remote);
  const since = isAnew ? startedAt : Math.min(startedAt, life?.startedAt ?? startedAt);
  remote.life = { startedAt: since, heardAt: now, age };
}

function greet(turn: Turn, remote: Remote, info: NodeInfo, id: number): void {
  const before = remote.state;
  const { startedAt } = remote;
  remote.connectedAt = turn.now;
  copyInfo(turn, remote, info);
  if (info.state !== "STANDBY") turn.dropStandby(remote.id);
  const isAnotherLife = (remote.startedAt ?? 0) - (startedAt ?? turn.now) > SAME_START_MS;
  if (isAnotherLife && remote.outbound === "open") {
    // The outgoing connection leads to the old process, and messages on it would be lost.
    turn.act({ kind: "close_outbound", node: remote.id });
    turn.dial(remote);
  } else if (remote.outbound === "closed") {
    // Connecting sends ADD NODE, so the new node learns at once about this one. Unlike NODE INFO this does
    // not end its state LOADING.
    turn.dial(remote);
  }
  remote.inbound = "open";
  remote.receivedAt = turn.now;
  remote.sendFailures = 0;
  remote.membership = "MEMBER";
  tellRecovery(turn, remote);
  // Pgpool-II 4.3.5 responds only to nodes it had lost. Here the leader also responds to new nodes.
  // Others must not: a new node that knows some peers but no leader would become a candidate.
  if (before === "SHUTDOWN") {
    answerAdd(turn, remote, id);
    return;
  }
  if (before === "LOST" || turn.isTrueLeader) turn.tellInfo(remote, id);
  if (before === "LOST") findRemote(turn, remote);
  resync(turn, remote);
  if (info.state === "LEADER" && BEFORE_ELECTION.includes(turn.node.state))
    recordLeader(turn, remote);
  endLoading(turn);
}

const BEFORE_ELECTION: readonly StateName[] = ["LOADING", "JOINING", "INITIALIZING"];

function recordLeader(turn: Turn, remote: Remote): void {
  if (turn.node.leader !== undefined) return;
  turn.node.leader = remote.id;
  // In INITIALIZING this node waits for a leader. Now it only waits until the others know the leader too.
  if (turn.node.state === "INITIALIZING" && !turn.node.mayStillLead) {
    turn.hurryTimer(TIMES.followDeclared);
  }
  turn.node.mayStillLead = false;
  const name = turn.nameOf(remote);
  turn.log("LOG", `setting the remote node "${name}" as watchdog cluster leader`);
}

/**
 * Ends LOADING once the leader or all nodes have responded. Pgpool-II 4.3.5 proceeds after the
 * first response, and may become a candidate before the leader responds.
 */
export function endLoading(turn: Turn): void {
  if (turn.node.state !== "LOADING") return;
  const isHeard = ({ state }: Remote) => state !== "DEAD" && state !== "ADD MESSAGE SENT";
  if (turn.node.leader === undefined && !turn.remotes.every(isHeard)) return;
  turn.meet("the leader was heard, or everybody");
  // Peers do not send state changes to a LOADING node, so request them.
  turn.broadcast({ kind: "request_info" });
}

/**
 * The leader announces the end of a failover only once, and that message may be lost with a
 * connection.
 */
export function resync(turn: Turn, remote: Remote): void {
  const { state, leader } = turn.node;
  if (state === "STANDBY" && leader === remote.id) turn.notify("sync_backends");
}

/** Handles ADD NODE from a known node that restarted. */
export function answerAdd(turn: Turn, remote: Remote, id: number): void {
  if (turn.node.state === "LEADER") turn.dropStandby(remote.id);
  turn.tellInfo(remote, id);
  if (turn.node.leader === remote.id) turn.meet("its leader is lost");
}

// ---------------------------------------------------------------- node info

export function copyInfo(turn: Turn, remote: Remote, info: NodeInfo): void {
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
    remote.stateSince = turn.now - age.state * 1000;
    noteAge(turn, remote, age.startup);
    return;
  }
  remote.startedAt ??= turn.now;
  remote.stateSince = undefined;
}

/** Applies a NODE INFO. `id` is that of the message. */
export function applyInfo(turn: Turn, remote: Remote, info: NodeInfo, id: number): void {
  const { node } = turn;
  const before = { ...remote };
  copyInfo(turn, remote, info);
  if (!isActive(info.state)) {
    // This is the node's final message, so it will not respond to requests. A lifecheck report
    // stays valid.
    const isReported = before.lostReason === "REPORTED BY LIFECHECK" && info.state !== "SHUTDOWN";
    const said = info.state === "SHUTDOWN" ? "SHUTDOWN" : "UNKNOWN REASON";
    loseRemote(turn, remote, isReported ? "REPORTED BY LIFECHECK" : said);
    return;
  }
  if (before.state === "LOST") {
    // A lifecheck report stays valid until it is withdrawn or the node sends ADD NODE again.
    if (before.lostReason !== "REPORTED BY LIFECHECK") findRemote(turn, remote);
    remote.state = before.lostReason === "REPORTED BY LIFECHECK" ? "LOST" : info.state;
    if (remote.state === "LOST") return;
  }
  if (info.state !== "STANDBY") turn.dropStandby(remote.id);
  if (info.state === "LEADER") {
    applyLeader(turn, remote, before, id);
    return;
  }
  if (node.leader !== remote.id) return;
  node.leader = undefined;
  // A candidate keeps standing. In Pgpool-II 4.3.5 it withdraws here, so two candidates can
  // livelock.
  turn.meet("its leader leads no more");
}

function applyLeader(turn: Turn, remote: Remote, before: Remote, id: number): void {
  const { node } = turn;
  if (node.state === "LEADER") {
    settleSplitBrain(turn, remote, id);
    return;
  }
  if (node.leader === undefined) {
    recordLeader(turn, remote);
    return;
  }
  if (node.leader !== remote.id) {
    turn.broadcastService("split_brain", id);
    return;
  }
  if (before.quorumStatus !== remote.quorumStatus) turn.notify("quorum_changed");
}

/** One of the two leaders must step down. */
export function settleSplitBrain(turn: Turn, remote: Remote, id: number): void {
  const { node } = turn;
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
      turn.service("true_leader", remote, id);
      return;
    case "other":
      turn.broadcastService("not_true_leader", id);
      turn.meet("a better leader is there");
      return;
    case "open":
      turn.service("needs_election", remote, id);
      turn.meet("an election is wanted");
      return;
  }
}
