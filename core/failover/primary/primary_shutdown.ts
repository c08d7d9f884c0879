/**
 * A primary can stay in shutdown indefinitely, for example while archive_command hangs. It rejects
 * logins in the same way during a smart shutdown, when open sessions can still write. Only its
 * shutdown checkpoint proves that they have ended.
 */

import type { NodeId } from "../../base/state.ts";
import type { PromotionInput } from "../promotion/promotion_input.ts";

const CHECKPOINT_RECORD_BYTES = 120n;
const WAL_PAGE_BYTES = 8192n;
const MAX_PAGE_HEADER_BYTES = 40n;

/** SQLSTATE 57P03 also means "starting up", so a translated message proves nothing. */
export const isShutdownMessage = (message: string): boolean =>
  message.includes("the database system is shutting down");

/** Whether the primary is shutting down, and its WAL ends with a shutdown checkpoint. */
export function hasFinishedWriting(input: PromotionInput): boolean {
  const { primaryLsn, primaryInfo } = input;
  if (!mayBeStuck(input) || primaryLsn === undefined) return false;
  const standbys = [...input.standbys, ...input.detached].filter(
    ({ systemIdentifier, timeline }) =>
      systemIdentifier === primaryInfo?.systemIdentifier && timeline === primaryInfo.timeline,
  );
  return standbys.some(
    ({ shutdownCheckpoint: checkpoint }) =>
      // A checkpoint before the last sample belongs to an earlier shutdown.
      checkpoint !== undefined &&
      checkpoint >= primaryLsn &&
      standbys.every(({ lsn }) => isLastRecord(checkpoint, lsn)),
  );
}

/** A standby reports a replayed checkpoint only after a restartpoint. */
export function nodesNeedingRestartpoint(input: PromotionInput): readonly NodeId[] {
  if (!mayBeStuck(input) || input.mayBeRestarting || input.isSuspended) return [];
  if (hasFinishedWriting(input)) return [];
  return input.standbys.filter(({ streaming }) => !streaming).map(({ node }) => node);
}

/** At startup, the primary may have been restarted since its last known position. */
const mayBeStuck = ({ oldPrimary, primaryInfo, isStartup }: PromotionInput): boolean =>
  oldPrimary.kind === "unclear" &&
  oldPrimary.isShuttingDown === true &&
  primaryInfo !== undefined &&
  isStartup !== true;

function isLastRecord(checkpoint: bigint, walEnd: bigint): boolean {
  const spansPages = checkpoint / WAL_PAGE_BYTES !== walEnd / WAL_PAGE_BYTES;
  return walEnd - checkpoint <= CHECKPOINT_RECORD_BYTES + (spansPages ? MAX_PAGE_HEADER_BYTES : 0n);
}
