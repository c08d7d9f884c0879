/**
 * Moves a node to another process of its host, for `pgpool upgrade`. For the other nodes it stays the same
 * node, with the same age and state, which has connected again.
 */

import { ConfigError } from "../../core/base/errors.ts";
import { initialWatchdog, type NodeSettings, type Watchdog, type WatchdogRules } from "./node.ts";
import { isInRecovery } from "./recovery.ts";

/** The data for the new process, which can be sent as JSON. */
export type Moved<Node> = {
  readonly self: Identity;
  readonly node: Node;
  /** The time of the move, by the clock of the node's other times. */
  readonly now: number;
  /** The same time in milliseconds since the epoch. */
  readonly movedAt: number;
  /** What heartbeats add to the node's times. Missing with etcd, and from older versions. */
  readonly origin?: number;
};

export type MovedNode = Moved<Watchdog>;

/** The properties by which the other nodes know this node. */
type Identity = NodeSettings & {
  readonly delegateIp: string;
  /** Where its cluster's keys begin in etcd; undefined without etcd. */
  readonly prefix?: string | undefined;
};

type Named = Pick<WatchdogRules, "self">;

const identityOf = ({ self }: Named, prefix: string | undefined): Identity => ({
  id: self.id,
  hostname: self.hostname,
  wdPort: self.wdPort,
  pgpoolPort: self.pgpoolPort,
  delegateIp: self.delegateIp,
  prefix,
});

export const leaving = <Node>(
  rules: Named,
  node: Node,
  times: Pick<MovedNode, "now" | "movedAt" | "origin">,
  prefix?: string,
): Moved<Node> => ({
  self: identityOf(rules, prefix),
  node,
  ...times,
});

/** Why the node must stay in its process for now; undefined when it may go. */
export function reasonToStay({ self }: WatchdogRules, node: Watchdog): string | undefined {
  const leads = node.state === "LEADER" && node.leader === self.id;
  const follows = node.state === "STANDBY" && node.leader !== undefined;
  const isJoining = node.commands.some(({ purpose }) => purpose.kind === "join");
  if (!(leads || follows) || isJoining)
    return "it is looking for its place in the watchdog cluster";
  if (isInRecovery(node)) return "a server is being recovered";
  return node.followLock.holder === "nobody"
    ? undefined
    : "standbys are being led to a new primary";
}

/** By how much the new process's clock is behind that of the node's times. */
export const clockShiftMs = ({ now, movedAt }: Moved<unknown>, own: number): number =>
  now + (Date.now() - movedAt) - own;

/** @throws ConfigError when this configuration is that of another node */
export function checkIdentity<Node>(
  rules: Named,
  moved: Moved<unknown>,
  prefix?: string,
): asserts moved is Moved<Node> {
  const changed = changedIdentity(rules, moved, prefix);
  if (changed === undefined) return;
  throw new ConfigError(`${changed} cannot be changed by an upgrade`, {
    detail: "The other watchdogs know this node by it.",
    hint: "Stop this pgpool, and start it again.",
  });
}

/** The parameter with which this would be another node; undefined when it is the same. */
export function changedIdentity(
  rules: Named,
  { self }: Moved<unknown>,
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
 * The node in its new process, without connections. Requests to other nodes are sent again by those who
 * need the answers. The life check begins again, so its reports are removed.
 */
export function movedIn(rules: WatchdogRules, { node, now }: MovedNode): Watchdog {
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
