/**
 * Proves that a standby replays this primary's WAL. A copy of the primary has the same system identifier
 * and timeline, and can reach the same positions. So the primary commits or aborts a few empty
 * transactions at random, and only its own standbys show the same outcomes. No query needs a privilege.
 */

import type { Random } from "../../base/ports.ts";

export type Outcome = "committed" | "aborted";
export type Marker = readonly { readonly xid: string; readonly outcome: Outcome }[];

const RANDOM_OUTCOMES = 16;

/** Both outcomes occur, so that a history of only commits or only aborts never matches. */
export const randomOutcomes = (random: Random): readonly Outcome[] => [
  "aborted",
  ...Array.from({ length: RANDOM_OUTCOMES }, () => (random() < 0.5 ? "aborted" : "committed")),
  "committed",
];

/** Returns one transaction ID per outcome. A commit without changes waits for no synchronous standby. */
export const writeMarkerSql = (outcomes: readonly Outcome[]): string =>
  outcomes
    .map((outcome) => (outcome === "committed" ? "COMMIT" : "ROLLBACK"))
    .map((end) => `BEGIN; SELECT pg_catalog.txid_current(); ${end}`)
    .join("; ");

/** txid_status() fails for an ID that the standby has not reached. */
export const readMarkerSql = (marker: Marker): string =>
  `SELECT ${marker.map(({ xid }) => `pg_catalog.txid_status(${xid})`).join(", ")}
  WHERE pg_catalog.txid_snapshot_xmax(pg_catalog.txid_current_snapshot()) > ${marker.at(-1)?.xid}`;

/** `expired`: the standby no longer has the status of such old transactions. */
export type MarkerStatus = "replayed" | "pending" | "diverged" | "expired";

export function markerStatus(
  marker: Marker,
  row: readonly (string | undefined)[] | undefined,
): MarkerStatus {
  if (row === undefined || row.includes("in progress")) return "pending";
  if (row.includes(undefined)) return "expired";
  return marker.every(({ outcome }, at) => row[at] === outcome) ? "replayed" : "diverged";
}
