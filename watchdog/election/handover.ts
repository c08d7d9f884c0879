/**
 * Hands a node over to another process on the same host, for `pgpool upgrade`. Peers see the same
 * node reconnect, with unchanged uptime and state.
 */

import { ConfigError } from "../../core/base/errors.ts";
import { initialWatchdog, type NodeSettings, type Watchdog, type WatchdogRules } from "./node.ts";
import { isInRecovery } from "./recovery.ts";

/** Sent to the new process as JSON, so property names must stay compatible across releases. */
export type HandoverState<Node> = {
  readonly self: Identity;
  readonly node: Node;
  /** Handover time, on the same clock as the node's other timestamps. */
  readonly now: number;
  /** The same time in milliseconds since the epoch. */
  readonly movedAt: number;
  /** Offset from the node's clock to heartbeat timestamps. Absent with etcd. */
  readonly origin?: number;
};

export type NodeHandover = HandoverState<Watchdog>;

/** The properties by which the other nodes know this node. */
type Identity = NodeSettings & {
  readonly delegateIp: string;
  /** The etcd key prefix; undefined without etcd. */
  readonly prefix?: string | undefined;
};

type SelfRules = Pick<WatchdogRules, "self">;

const identityOf = ({ self }: SelfRules, prefix: string | undefined): Identity => ({
  id: self.id,
  hostname: self.hostname,
  wdPort: self.wdPort,
  pgpoolPort: self.pgpoolPort,
  delegateIp: self.delegateIp,
  prefix,
});

export const createHandover = <Node>(
  rules: SelfRules,
  node: Node,
  times: Pick<NodeHandover, "now" | "movedAt" | "origin">,
  prefix?: string,
): HandoverState<Node> => ({
  self: identityOf(rules, prefix),
  node,
  ...times,
});

/** Returns why a handover is not possible now, or undefined if it is. */
export function handoverBlocker({ self }: WatchdogRules, node: Watchdog): string | undefined {
  const isLeader = node.state === "LEADER" && node.leader === self.id;
  const isStandby = node.state === "STANDBY" && node.leader !== undefined;
  const isJoining = node.commands.some(({ purpose }) => purpose.kind === "join");
  if (!(isLeader || isStandby) || isJoining) return "it is joining the watchdog cluster";
  if (isInRecovery(node)) return "a server is being recovered";
  return node.followLock.holder === "nobody"
    ? undefined
    : "standbys are switching to a new primary";
}

/** Offset from the new process's clock to the node's clock. */
export const clockShiftMs = ({ now, movedAt }: HandoverState<unknown>, localNow: number): number =>
  now + (Date.now() - movedAt) - localNow;

/** @throws ConfigError if the configuration changes the node's identity */
export function checkIdentity<Node>(
  rules: SelfRules,
  handover: HandoverState<unknown>,
  prefix?: string,
): asserts handover is HandoverState<Node> {
  const changed = changedIdentity(rules, handover, prefix);
  if (changed === undefined) return;
  throw new ConfigError(`${changed} cannot be changed by an upgrade`, {
    detail: "It identifies this node to the other watchdogs.",
    hint: "Stop this pgpool, and start it again.",
  });
}

/** Returns the identity parameter that changed, if any. */
export function changedIdentity(
  rules: SelfRules,
  { self }: HandoverState<unknown>,
  prefix?: string,
): string | undefined {
  const now = identityOf(rules, prefix);
  if ((now.prefix === undefined) !== (self.prefix === undefined)) return "wd_store";
  if (now.prefix !== self.prefix) return "wd_etcd_prefix";
  if (now.id !== self.id) return "pgpool_node_id";
  if (now.hostname !== self.hostname) return `hostname${self.id}`;
  if (now.wdPort !== self.wdPort) return `wd_port${self.id}`;
  if (now.pgpoolPort !== self.pgpoolPort) return `pgpool_port${self.id}`;
  return now.delegateIp === self.delegateIp ? undefined : "delegate_ip";
}

/**
 * Restores the node without connections. Callers retry their pending requests. The lifecheck
 * restarts, so its reports are cleared.
 */
export function restoreFromHandover(rules: WatchdogRules, { node, now }: NodeHandover): Watchdog {
  const initial = initialWatchdog(rules, now);
  const remotes = initial.remotes.map((remote) => {
    const known = node.remotes.find(
      ({ id, hostname, wdPort, pgpoolPort }) =>
        id === remote.id &&
        hostname === remote.hostname &&
        wdPort === remote.wdPort &&
        pgpoolPort === remote.pgpoolPort,
    );
    if (known === undefined) return remote;
    const isReported = known.lostReason === "REPORTED BY LIFECHECK";
    return {
      ...remote,
      ...known,
      lostReason: isReported ? "NOT REACHABLE" : known.lostReason,
      outbound: "closed",
      inbound: "closed",
      dialledAt: undefined,
      functionSentAt: undefined,
      sendFailures: 0,
    } as const;
  });
  return {
    ...initial,
    ...node,
    priority: node.priority < 0 ? node.priority : rules.self.priority,
    remotes,
    standbys: node.standbys.filter((id) => remotes.some((remote) => remote.id === id)),
    commands: [],
  };
}
