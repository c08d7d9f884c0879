/**
 * Before a promotion, the leader notifies its peers that it detached the primary. It sends an
 * unsolicited backend status, which Pgpool-II and earlier releases ignore. A standby responds with
 * ACCEPT once it has stopped using that backend.
 */

import { type BackendStatus, isDown } from "../protocol/bodies.ts";
import { isNewDetachment } from "./backends.ts";
import type { BackendView, Remote, Watchdog } from "./node.ts";
import { isReachable, TIMES, type Turn } from "./turn.ts";

/** Records the local backend status. */
export function showBackends(turn: Turn, view: BackendView): void {
  const isNew = isNewDetachment(turn.node.backends, view);
  turn.node.backends = view;
  confirm(turn);
  if (!isNew || !turn.isTrueLeader) return;
  const status = { ...view.status, nodeName: turn.rules.self.nodeName };
  const to = turn.active().filter(isReachable);
  turn.command({ kind: "detachment" }, { kind: "backend_status", status }, to, TIMES.reply);
}

/**
 * The standby requests the status as usual, so that an older response cannot overwrite this one.
 */
export function hearStatus(turn: Turn, remote: Remote, id: number, status: BackendStatus): void {
  const { node } = turn;
  if (status.detached === undefined || node.state !== "STANDBY" || node.leader !== remote.id)
    return;
  node.unconfirmed = { leader: remote.id, id, backend: status.detached.node };
  turn.notify("sync_backends");
  confirm(turn);
}

function confirm(turn: Turn): void {
  const { unconfirmed, backends } = turn.node;
  if (unconfirmed === undefined || !isDown(backends.status.statuses[unconfirmed.backend])) return;
  turn.node.unconfirmed = undefined;
  const leader = turn.remote(unconfirmed.leader);
  if (leader !== undefined) turn.send(leader, { kind: "accept" }, unconfirmed.id);
}

/** Names of the nodes that have not acknowledged the detach. */
export function uninformedNodes({ commands, remotes }: Watchdog): readonly string[] {
  const { waiting = [] } = commands.findLast(({ purpose }) => purpose.kind === "detachment") ?? {};
  return remotes.filter(({ id }) => waiting.includes(id)).map(({ nodeName }) => nodeName);
}
