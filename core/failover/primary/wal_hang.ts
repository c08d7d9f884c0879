/** Detects a primary whose WAL writes hang. It passes health checks, because they do not write. */

import type { NodeId } from "../../base/state.ts";

const WAL_HANG_MS = 5000;

export type WalActivity = {
  /** The flush position. */
  readonly lsn: bigint;
  /** Whether a process is writing or flushing WAL, or waits to. False on an idle server. */
  readonly isWritingWal: boolean;
};

export class WalHangDetector {
  #waiting: { readonly lsn: bigint; readonly since: number } | undefined;

  /** Returns true if all samples for `WAL_HANG_MS` have shown a write and the same position. */
  update({ lsn, isWritingWal }: WalActivity, now: number): boolean {
    const since = this.#waiting?.lsn === lsn ? this.#waiting.since : now;
    this.#waiting = isWritingWal ? { lsn, since } : undefined;
    return isWritingWal && now - since >= WAL_HANG_MS;
  }
}

export const walHangMessage = (node: NodeId): string =>
  `WAL writes on node ${node} hang, so commits cannot complete`;

export const WAL_HANG_HINT =
  "Check the storage of pg_wal. pgpool does not fail over while the server responds: to replace it, stop it.";
