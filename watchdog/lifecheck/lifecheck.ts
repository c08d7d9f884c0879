/**
 * Decides peer liveness from heartbeats or queries. lifecheck_runner.ts handles I/O and scheduling.
 */

import { type Heartbeat, isNewer } from "../protocol/heartbeat.ts";

export type LifecheckNode = {
  readonly id: number;
  readonly hostname: string;
  readonly pgpoolPort: number;
};

/** A change of a node's state, for the watchdog. */
export type LifecheckReport = {
  readonly node: number;
  readonly alive: boolean;
  /** The text of Pgpool-II's message. */
  readonly text: string;
};

export type HeartbeatState = LifecheckNode & {
  readonly last: Heartbeat | undefined;
  /**
   * When the last heartbeat arrived, in milliseconds of the local clock; undefined before the first one.
   */
  readonly receivedAt: number | undefined;
  readonly dead: boolean;
};

/** The state of the other nodes before their first heartbeat. */
export const initialHeartbeats = (nodes: readonly LifecheckNode[]): readonly HeartbeatState[] =>
  nodes.map((node) => ({ ...node, last: undefined, receivedAt: undefined, dead: false }));

/**
 * Matches a valid heartbeat to a node by port, and by host name or source address. Replayed or
 * older signed heartbeats are ignored. Without wd_authkey the timestamp is not checked, since a
 * forged future one would make all later heartbeats look stale.
 */
export const recordHeartbeat = (
  nodes: readonly HeartbeatState[],
  beat: Heartbeat,
  address: string,
  now: number,
  isSigned = true,
): readonly HeartbeatState[] =>
  nodes.map((node) => {
    const isHost = node.hostname === beat.host || node.hostname === address;
    const isPort = node.pgpoolPort === 0 || node.pgpoolPort === beat.pgpoolPort;
    if (!isHost || !isPort) return node;
    if (isSigned && node.last !== undefined && !isNewer(beat, node.last)) return node;
    return { ...node, last: beat, receivedAt: now };
  });

/** Whether all nodes have sent a heartbeat. The check begins then. */
export const allSeen = (nodes: readonly HeartbeatState[]): boolean =>
  nodes.every(({ receivedAt }) => receivedAt !== undefined);

/**
 * Resets nodes that have not joined and so send no heartbeats. Their timeout starts when they join,
 * and their clock may have been set back.
 */
export const resetUnjoined = (
  nodes: readonly HeartbeatState[],
  hasJoined: (id: number) => boolean,
  now: number,
): readonly HeartbeatState[] =>
  nodes.map((node) =>
    node.dead || node.receivedAt === undefined || hasJoined(node.id)
      ? node
      : { ...node, last: undefined, receivedAt: now },
  );

/**
 * Called every wd_interval: finds the nodes without a heartbeat for longer than `deadMs`, and those that
 * send them again.
 */
export function checkHeartbeats(
  nodes: readonly HeartbeatState[],
  deadMs: number,
  now: number,
): readonly [readonly HeartbeatState[], readonly LifecheckReport[]] {
  const reports: LifecheckReport[] = [];
  const checked = nodes.map((node) => {
    // In whole seconds, as in Pgpool-II.
    const silentS = node.receivedAt === undefined ? 0 : Math.trunc((now - node.receivedAt) / 1000);
    const dead = silentS * 1000 > deadMs;
    if (dead === node.dead) return node;
    const text = dead ? "No heartbeat signal from node" : "Heartbeat signal found";
    reports.push({ node: node.id, alive: !dead, text });
    return { ...node, dead };
  });
  return [checked, reports];
}

export type QueriedNode = { readonly id: number; readonly points: number; readonly dead: boolean };

/**
 * Handles the result of a query. Each failure costs one of wd_life_point points, and a success restores
 * them. Unlike Pgpool-II this reports a node as alive again.
 */
export function recordQuery(
  node: QueriedNode,
  succeeded: boolean,
  lifePoints: number,
): readonly [QueriedNode, LifecheckReport | undefined] {
  if (succeeded) {
    const report = { node: node.id, alive: true, text: "node responds to queries again" };
    return [{ ...node, points: lifePoints, dead: false }, node.dead ? report : undefined];
  }
  const points = Math.max(0, node.points - 1);
  const dead = points === 0;
  const report = { node: node.id, alive: false, text: "unable to connect to node" };
  return [{ ...node, points, dead }, dead && !node.dead ? report : undefined];
}
