/** Detects a standby whose startup process has work but makes no progress. */

import type { NodeId } from "../../base/state.ts";
import type { StandbyReport } from "../promotion/promotion_input.ts";
import { mayBeInsideRecord } from "../servers/lsn.ts";

export const STUCK_REPLAY_MS = 2000;
/** Larger than nearly all WAL records. */
export const PARTIAL_RECORD_BYTES = 1024n * 1024n;

type Positions = Pick<StandbyReport, "lsn" | "replayLsn">;

/** Whether it has received a complete record that it has not replayed. */
export const hasBacklog = ({ lsn, replayLsn = lsn }: Positions): boolean =>
  lsn - replayLsn > (mayBeInsideRecord(lsn) ? PARTIAL_RECORD_BYTES : 0n);

/** The other causes of a wait are reported as such, and have their own handling. */
function hasWork(standby: StandbyReport): boolean {
  const { isDelayed, isReplayBlocked, isRestoring, hasReceiver } = standby;
  if (isDelayed || isReplayBlocked || isRestoring) return false;
  // The startup process must notice that its WAL receiver has exited, and stop one that is fenced.
  const ignoresReceiver = hasReceiver ? standby.fencedPrimary !== undefined : standby.awaitsStream;
  return hasBacklog(standby) || ignoresReceiver === true;
}

type Watch = {
  readonly replayLsn: bigint | undefined;
  readonly since: number;
  readonly hasProgressed: boolean;
};

export class ReplayProgress {
  /** The standbys that have work, and since when they have been at that position. */
  #watches = new Map<NodeId, Watch>();
  #now = 0;

  update(standbys: readonly StandbyReport[], now: number): void {
    const entries = standbys.filter(hasWork).map(({ node, replayLsn }) => {
      const before = this.#watches.get(node);
      const isUnchanged = before !== undefined && before.replayLsn === replayLsn;
      const watch = isUnchanged ? before : { replayLsn, since: now, hasProgressed: !!before };
      return [node, watch] as const;
    });
    this.#watches = new Map(entries);
    this.#now = now;
  }

  isStuck(node: NodeId): boolean {
    const watch = this.#watches.get(node);
    return watch !== undefined && this.#now - watch.since >= STUCK_REPLAY_MS;
  }

  /** Whether more samples are needed to tell. */
  isUndetermined(node: NodeId): boolean {
    return this.#watches.get(node)?.hasProgressed === false && !this.isStuck(node);
  }
}
