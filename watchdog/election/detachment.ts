/**
 * Before a promotion, the leader notifies its peers that it detached the primary. It sends an
 * unsolicited backend status, which Pgpool-II ignores. A standby responds with
 * ACCEPT once it has stopped using that backend.
 */

import { type BackendStatus, isDown } from "../protocol/bodies.ts";
import { isNewDetachment } from "./backends.ts";
import { type ElectionStep, isReachable, TIMES } from "./election_step.ts";
import type { BackendView, Remote, Watchdog } from "./node.ts";

/** Records the local backend status. */
export function updateBackends(step: ElectionStep, view: BackendView): void {
  const isNew = isNewDetachment(step.node.backends, view);
  step.node.backends = view;
  confirm(step);
  if (!isNew || !step.isConfirmedLeader) return;
  const status = { ...view.status, nodeName: step.rules.self.nodeName };
  const to = step.active().filter(isReachable);
  step.command({ kind: "detachment" }, { kind: "backend_status", status }, to, TIMES.reply);
}

/**
 * The standby requests the status as usual, so that an older response cannot overwrite this one.
 */
export function onBackendStatus(
  step: ElectionStep,
  remote: Remote,
  id: number,
  status: BackendStatus,
): void {
  const { node } = step;
  if (status.detached === undefined || node.state !== "STANDBY" || node.leader !== remote.id)
    return;
  node.unconfirmed = { leader: remote.id, id, backend: status.detached.node };
  step.notify("sync_backends");
  confirm(step);
}

function confirm(step: ElectionStep): void {
  const { unconfirmed, backends } = step.node;
  if (unconfirmed === undefined || !isDown(backends.status.statuses[unconfirmed.backend])) return;
  step.node.unconfirmed = undefined;
  const leader = step.remote(unconfirmed.leader);
  if (leader !== undefined) step.send(leader, { kind: "accept" }, unconfirmed.id);
}

/** Names of the nodes that have not acknowledged the detach. */
export function unconfirmedNodes({ commands, remotes }: Watchdog): readonly string[] {
  const { waiting = [] } = commands.findLast(({ purpose }) => purpose.kind === "detachment") ?? {};
  return remotes.filter(({ id }) => waiting.includes(id)).map(({ nodeName }) => nodeName);
}
