/**
 * Accumulates the new node state and ordered effects for one event. Provides shared helpers to send
 * messages, track responses and change state.
 */

import { authHash, nodeClaim } from "../protocol/auth_key.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import { isActive, type QuorumStatus, type StateName, stateNumber } from "../protocol/states.ts";
import type { Service, WatchdogMessage } from "../protocol/wire.ts";
import type {
  Command,
  CommandPurpose,
  Notice,
  Remote,
  Watchdog,
  WatchdogEffect,
  WatchdogNode,
  WatchdogResponse,
  WatchdogRules,
} from "./node.ts";
import { type QuorumConfig, quorumStatus, votesNeeded } from "./quorum.ts";
import { type Event, transitionOf } from "./transitions.ts";

/** In seconds, following Pgpool-II's watchdog. */
export const TIMES = {
  elect: 5,
  initialize: 1,
  /**
   * How long to wait for peers after a new leader is declared, if the old one is known to have
   * exited.
   */
  followDeclared: 0.3,
  standbyCheck: 10,
  isolation: 10,
  firstBeacon: 5,
  beacon: 10,
  electionReply: 4,
  reply: 5,
  redial: 10,
  dialPause: 1,
  functionReply: 5,
  leaderPoll: 20,
  leaderTimeout: 30,
  recoveryResend: 5,
  recoveryBlock: 30,
  legacyRecoveryBlock: 60,
  recoveryStartupGrace: 4,
  sameService: 5,
} as const;
/** Missed beacons or send failures tolerated before a node is marked lost. */
export const MISSES_MAX = 3;

const ID_RANGE = 2 ** 24;

export class ElectionStep {
  readonly rules: WatchdogRules;
  readonly now: number;
  readonly node: WatchdogNode;
  readonly effects: WatchdogEffect[] = [];

  constructor(rules: WatchdogRules, before: Watchdog, now: number) {
    this.rules = rules;
    this.now = now;
    this.node = { ...before, remotes: before.remotes.map((remote) => ({ ...remote })) };
  }

  get self(): number {
    return this.rules.self.id;
  }

  /** Whether this node is the leader, and no other node has objected. */
  get isConfirmedLeader(): boolean {
    return this.node.state === "LEADER" && this.node.leader === this.self;
  }

  get remotes(): readonly Remote[] {
    return this.node.remotes;
  }

  remote(id: number | undefined): Remote | undefined {
    return this.node.remotes.find((remote) => remote.id === id);
  }

  get leader(): Remote | undefined {
    return this.remote(this.node.leader);
  }

  /** The name that the node has sent, or its host and port before that. */
  nameOf({ nodeName, hostname, pgpoolPort }: Remote): string {
    return nodeName || `${hostname}:${pgpoolPort}`;
  }

  /** Milliseconds since `at`; infinity for undefined. */
  since(at: number | undefined): number {
    return at === undefined ? Number.POSITIVE_INFINITY : this.now - at;
  }

  emit(effect: WatchdogEffect): void {
    this.effects.push(effect);
  }

  log(severity: "LOG" | "WARNING" | "FATAL", message: string, detail?: string): void {
    this.effects.push({ kind: "log", severity, message, detail });
  }

  notify(notice: Notice): void {
    this.effects.push({ kind: "notify", notice });
  }

  answer(client: number, answer: WatchdogResponse): void {
    this.effects.push({ kind: "answer", client, answer });
  }

  fatal(why: string): void {
    this.log("FATAL", why);
    this.effects.push({ kind: "fatal", why });
  }

  // ---------------------------------------------------------------- messages

  nextId(): number {
    const { lastId } = this.node;
    const base = lastId - (lastId % ID_RANGE);
    this.node.lastId = base + ((lastId + 1) % ID_RANGE);
    return this.node.lastId;
  }

  send(to: Remote, message: WatchdogMessage, id = this.nextId()): void {
    if (!isReachable(to)) {
      to.sendFailures++;
      return;
    }
    this.effects.push({ kind: "send", to: to.id, id, message });
  }

  active(): readonly Remote[] {
    return this.remotes.filter(({ state }) => isActive(state));
  }

  /** Sends a message to all nodes with a connection, in any state, with the same id. */
  broadcast(message: WatchdogMessage, id = this.nextId()): void {
    for (const remote of this.remotes) if (isReachable(remote)) this.send(remote, message, id);
  }

  sendInfo(to: Remote, id?: number): void {
    this.send(to, { kind: "node_info", info: this.info() }, id);
  }

  /**
   * Only the leader sends NODE INFO to LOADING nodes, because Pgpool-II 4.3.5 leaves LOADING on the
   * first one. They request it later.
   */
  broadcastInfo(): void {
    const message = { kind: "node_info", info: this.info() } as const;
    const id = this.nextId();
    for (const remote of this.remotes) {
      const isLoading = isLoadingNow(this, remote) && !this.isConfirmedLeader;
      if (isReachable(remote) && !isLoading) this.send(remote, message, id);
    }
  }

  /** Sends a service message to one node. */
  service(service: Service, to: Remote, id?: number): void {
    this.send(to, { kind: "service", service }, id);
  }

  /** Sends a service message to all nodes, but the same one not again within five seconds. */
  broadcastService(service: Service, id?: number): void {
    const last = this.node.lastService;
    const isFresh = last?.service === service && this.since(last.at) < TIMES.sameService * 1000;
    if (isFresh) return;
    this.node.lastService = { service, at: this.now };
    this.broadcast({ kind: "service", service }, id);
  }

  info(): NodeInfo {
    const { rules, node } = this;
    const { self } = rules;
    const seconds = (at: number) => Math.max(0, Math.trunc(this.since(at) / 1000));
    const claim = nodeClaim(stateNumber(node.state), self.wdPort);
    return {
      pgpoolVersion: self.pgpoolVersion,
      dataVersion: { major: 1, minor: 2 },
      state: node.state,
      wdPort: self.wdPort,
      pgpoolPort: self.pgpoolPort,
      priority: node.priority,
      nodeId: self.id,
      nodeName: self.nodeName,
      hostName: self.hostname,
      delegateIp: self.delegateIp,
      age: { kind: "ages", startup: seconds(node.startedAt), state: seconds(node.since) },
      quorumStatus: node.quorum,
      aliveNodeCount: node.standbys.length,
      escalated: node.escalated,
      lifecheckStarted: node.lifecheckStarted,
      authKey: rules.authKey === "" ? undefined : authHash(rules.authKey, claim),
    };
  }

  // ---------------------------------------------------------------- commands

  /** Sends a message and tracks its responses. Without `seconds` there is no deadline. */
  command(
    purpose: CommandPurpose,
    message: WatchdogMessage,
    to: readonly Remote[],
    seconds?: number,
  ): void {
    const id = this.nextId();
    for (const remote of to) this.send(remote, message, id);
    const command: Command = {
      id,
      purpose,
      sentAt: this.now,
      deadline: seconds === undefined ? undefined : this.now + seconds * 1000,
      asked: to.length,
      waiting: to.map((remote) => remote.id),
      replied: [],
    };
    this.node.commands = [...this.node.commands, command];
  }

  removeCommand(command: Command): void {
    this.node.commands = this.node.commands.filter(({ id }) => id !== command.id);
  }

  updateCommand(command: Command): void {
    this.node.commands = this.node.commands.map((each) =>
      each.id === command.id ? command : each,
    );
  }

  startTimer(seconds: number): void {
    this.node.timerAt = this.now + seconds * 1000;
  }

  /** Shortens the timer to this time, if it would end later. */
  shortenTimer(seconds: number): void {
    const at = this.now + seconds * 1000;
    this.node.timerAt = Math.min(this.node.timerAt ?? at, at);
  }

  // ---------------------------------------------------------------- quorum

  get quorumConfig(): QuorumConfig {
    // With a lease the majority is more than half of all configured nodes, else there could be two.
    const { lease, halfVotes } = this.rules;
    if (lease !== undefined) return { remotes: this.remotes.length, halfVotes: false };
    const members = this.remotes.filter(({ membership }) => membership === "MEMBER");
    return { remotes: members.length, halfVotes };
  }

  get votesNeeded(): number {
    return votesNeeded(this.quorumConfig);
  }

  currentQuorum(): QuorumStatus {
    const { lease } = this.rules;
    const { standbys, promise, startedAt } = this.node;
    if (lease === undefined) return quorumStatus(this.quorumConfig, standbys.length);
    // A promise made before a restart may still be in effect, so wait until it would have expired.
    const isPromised =
      promise !== undefined && promise.to !== this.self && this.now < promise.until;
    if (isPromised || this.since(startedAt) < lease.promiseMs) return -1;
    const confirmed = standbys.filter(
      (id) => this.since(this.remote(id)?.confirmedAt) < lease.leaseMs,
    );
    return quorumStatus(this.quorumConfig, confirmed.length);
  }

  dropStandby(id: number): void {
    if (this.node.standbys.includes(id)) {
      const remote = this.remote(id);
      const name = remote === undefined ? String(id) : this.nameOf(remote);
      this.log("LOG", `removing watchdog node "${name}" from the standby list`);
      this.node.standbys = this.node.standbys.filter((each) => each !== id);
    }
  }

  // ---------------------------------------------------------------- states

  /** Applies `event` to the transition table, and sends the row's response to `requester`. */
  transition(event: Event, requester?: { readonly remote: Remote; readonly id: number }): void {
    const row = transitionOf(this.node.state, event);
    if (row === undefined) return;
    const [, , next, answer] = row;
    if (answer !== undefined && requester !== undefined) {
      this.send(requester.remote, { kind: answer }, requester.id);
    }
    if (next !== "stays") this.#enter(next);
  }

  /** Enters or re-enters a state and notifies the peers. */
  #enter(state: StateName): void {
    const { node } = this;
    if (node.state === "LEADER") this.#leaveLeadership();
    this.log("LOG", `watchdog node state changed from [${node.state}] to [${state}]`);
    node.state = state;
    node.since = this.now;
    // Commands of the previous state are dropped.
    node.commands = node.commands.filter(({ purpose }) => "client" in purpose);
    const entry = ENTRY_ACTIONS[state];
    entry?.onEnter?.(this);
    if (entry?.request !== undefined) {
      const { purpose, message, targets, seconds } = entry.request;
      this.command({ kind: purpose }, { kind: message }, targets(this), seconds);
    }
    if (entry?.seconds !== undefined) this.startTimer(entry.seconds);
    this.broadcastInfo();
  }

  #leaveLeadership(): void {
    const { node } = this;
    if (node.escalated) {
      node.escalated = false;
      this.emit({ kind: "de_escalate" });
    }
    if (node.leader === this.self) node.leader = undefined;
    node.standbys = [];
    node.votes = [];
    for (const remote of this.remotes) remote.confirmedAt = undefined;
  }

  dialUnconnected(remote: Remote): void {
    const isFree = remote.outbound === "closed" && remote.inbound === "closed";
    if (isFree && remote.state !== "SHUTDOWN") this.dial(remote);
  }

  dial(remote: Remote): void {
    remote.outbound = "dialling";
    remote.dialledAt = this.now;
    this.emit({ kind: "dial", node: remote.id });
  }
}

type EntryAction = {
  readonly onEnter?: (step: ElectionStep) => void;
  /** The state ends when this request completes or the timer fires. */
  readonly request?: {
    readonly purpose: "request_info" | "stand" | "declare" | "join";
    readonly message:
      | "request_info"
      | "stand_for_coordinator"
      | "declare_coordinator"
      | "join_coordinator";
    readonly targets: (step: ElectionStep) => readonly Remote[];
    readonly seconds: number;
  };
  /** The state's timeout. */
  readonly seconds?: number;
};

const active = (step: ElectionStep) => step.active();

export const ENTRY_ACTIONS: { readonly [State in StateName]?: EntryAction } = {
  LOADING: { onEnter: sendAddNode, seconds: TIMES.elect },
  JOINING: {
    onEnter: connectToPeers,
    request: {
      purpose: "request_info",
      message: "request_info",
      targets: (step) => step.remotes.filter(isReachable),
      seconds: TIMES.electionReply,
    },
    seconds: TIMES.elect,
  },
  INITIALIZING: { seconds: TIMES.initialize },
  "STANDING FOR LEADER": {
    request: {
      purpose: "stand",
      message: "stand_for_coordinator",
      targets: active,
      seconds: TIMES.electionReply,
    },
    seconds: TIMES.elect,
  },
  "PARTICIPATING IN ELECTION": { seconds: TIMES.elect },
  LEADER: {
    onEnter: enterLeader,
    request: {
      purpose: "declare",
      message: "declare_coordinator",
      targets: active,
      seconds: TIMES.electionReply,
    },
    seconds: TIMES.firstBeacon,
  },
  STANDBY: {
    onEnter: enterStandby,
    request: {
      purpose: "join",
      message: "join_coordinator",
      targets: ({ leader }) => (leader === undefined ? [] : [leader]),
      seconds: TIMES.reply,
    },
    seconds: TIMES.standbyCheck,
  },
  "NETWORK ISOLATION": { seconds: TIMES.isolation },
  LOST: { onEnter: enterFatalState },
  "IN NETWORK TROUBLE": { onEnter: enterFatalState },
};

function sendAddNode(step: ElectionStep): void {
  for (const remote of step.remotes) {
    if (remote.state !== "DEAD" || !isReachable(remote)) continue;
    remote.state = "ADD MESSAGE SENT";
    step.send(remote, { kind: "add_node", info: step.info() });
  }
}

function connectToPeers(step: ElectionStep): void {
  step.node.leader = undefined;
  for (const remote of step.remotes) step.dialUnconnected(remote);
}

function enterLeader({ node, rules }: ElectionStep): void {
  node.leader = undefined;
  node.mayStillLead = false;
  node.priority = rules.self.priority;
  for (const remote of node.remotes) {
    remote.missedBeacons = 0;
    remote.confirmedAt = undefined;
  }
}

function enterStandby({ node, rules, leader, now }: ElectionStep): void {
  node.priority = rules.self.priority;
  // Restart the leader timeout.
  if (leader !== undefined) leader.receivedAt = Math.max(leader.receivedAt, now);
}

function enterFatalState(step: ElectionStep): void {
  step.fatal(`this watchdog node is ${step.node.state.toLowerCase()}`);
}

/** Whether the node is in LOADING, which lasts only a limited time. */
const isLoadingNow = (step: ElectionStep, { state, stateSince }: Remote): boolean =>
  state === "LOADING" && step.since(stateSince) <= (TIMES.elect + 1) * 1000;

export const isReachable = ({ outbound, inbound }: Remote): boolean =>
  outbound === "open" || inbound === "open";
