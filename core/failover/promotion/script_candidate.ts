/** Chooses the node that failover_command receives as %m when the primary has failed. */

import type { NodeId } from "../../base/state.ts";
import { bestOf, isPromotable } from "./promotion_candidate.ts";
import type { StandbyReport } from "./promotion_input.ts";

type Server = StandbyReport & { readonly inRecovery: boolean };

const isReady = ({ isDelayed, isReplayBlocked, hasTarget }: StandbyReport): boolean =>
  !isDelayed && !isReplayBlocked && !hasTarget;

/**
 * Pgpool-II passes the main node. It is replaced only by a standby that can take over now and has all its
 * WAL, and only if it lacks WAL or cannot take over itself.
 */
export function scriptCandidate(main: NodeId, servers: readonly Server[]): NodeId {
  const usual = servers.find(({ node }) => node === main);
  if (usual === undefined || !usual.inRecovery) return main;
  const members = servers.filter((each) => each.systemIdentifier === usual.systemIdentifier);
  // Another pgpool has just made this choice.
  const promoted = members.find((each) => !each.inRecovery && each.timeline > usual.timeline);
  if (promoted !== undefined) return promoted.node;
  const ready = members.filter(
    (each) =>
      each.inRecovery && each.timeline === usual.timeline && isPromotable(each) && isReady(each),
  );
  const best = bestOf(ready);
  if (best === undefined || best.lsn < usual.lsn) return main;
  return best.lsn > usual.lsn || !isReady(usual) ? best.node : main;
}
