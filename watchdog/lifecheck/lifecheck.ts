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
export type LifeReport = {
  readonly node: number;
  readonly alive: boolean;
  /** The text of Pgpool-II's message. */
  readonly text: string;
};

export type HeardNode = LifecheckNode & {
  readonly last: Heartbeat | undefined;
  /**
   * When the last heartbeat arrived, in milliseconds of the local clock; undefined before the first one.
   */
  readonly heardAt: number | undefined;
  readonly dead: boolean;
};

/** The state of the other nodes before their first heartbeat. */
export const unheard = (nodes: readonly LifecheckNode[]): readonly HeardNode[] =>
  nodes.map((node) => ({ ...node, last: undefined, heardAt: undefined, dead: false }));

/**
 * Matches a valid heartbeat to a node by port, and by host name or source address. Replayed or
 * older signed heartbeats are ignored. Without wd_authkey the timestamp is not checked, since a
 * forged future one would make all later heartbeats look stale.
 */
export const hear = (
  nodes: readonly HeardNode[],
  beat: Heartbeat,
  address: string,
  now: number,
  isSigned = true,
): readonly HeardNode[] =>
  nodes.map((node) => {
    const isHost = node.hostname === beat.host || node.hostname === address;
    const isPort = node.pgpoolPort === 0 || node.pgpoolPort === beat.pgpoolPort;
    if (!isHost || !isPort) return node;
    if (isSigned && node.last !== undefined && !isNewer(beat, node.last)) return node;
    return { ...node, last: beat, heardAt: now };
  });

/** Whether all nodes have sent a heartbeat. The check begins then. */
export const allHeard = (nodes: readonly HeardNode[]): boolean =>
  nodes.every(({ heardAt }) => heardAt !== undefined);

/**
 * Resets nodes that have not joined and so send no heartbeats. Their timeout starts when they join,
 * and their clock may have been set back.
 */
export const excuse = (
  nodes: readonly HeardNode[],
  isPlaced: (id: number) => boolean,
  now: number,
): readonly HeardNode[] =>
  nodes.map((node) =>
    node.dead || node.heardAt === undefined || isPlaced(node.id)
      ? node
      : { ...node, last: undefined, heardAt: now },
  );

/**
 * Called every wd_interval: finds the nodes without a heartbeat for longer than `deadMs`, and those that
 * send them again.
 */
export function checkHeartbeats(
  nodes: readonly HeardNode[],
  deadMs: number,
  now: number,
): readonly [readonly HeardNode[], readonly LifeReport[]] {
  const reports: LifeReport[] = [];
  const checked = nodes.map((node) => {
    // In whole seconds, as in Pgpool-II.
    const silentS = node.heardAt === undefined ? 0 : Math.trunc((now - node.heardAt) / 1000);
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
export function noteQuery(
  node: QueriedNode,
  answered: boolean,
  lifePoints: number,
): readonly [QueriedNode, LifeReport | undefined] {
  if (answered) {
    const report = { node: node.id, alive: true, text: "node answers queries again" };
    return [{ ...node, points: lifePoints, dead: false }, node.dead ? report : undefined];
  }
  const points = Math.max(0, node.points - 1);
  const dead = points === 0;
  const report = { node: node.id, alive: false, text: "unable to connect to node" };
  return [{ ...node, points, dead }, dead && !node.dead ? report : undefined];
}
