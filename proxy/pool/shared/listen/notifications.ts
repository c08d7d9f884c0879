/** SQL and messages for shared LISTEN. Channel names are in the client encoding. */
import { PgpoolError } from "../../../../core/base/errors.ts";
import { decodeBackend } from "../../../../core/wire/backend.ts";
import { backendBodySizeMax, FrameDecoder } from "../../../../core/wire/frame.ts";
import { literal, SET_READ_COMMITTED } from "../../../server/internal_sql.ts";

/**
 * PostgreSQL delivers notifications to all connections in the same order. A marker on this channel
 * therefore gives two connections a common switch point, with no loss or duplicates.
 */
export const MARKER_CHANNEL = "pgpool_handover";

const quoted = (channel: string): string => `"${channel.replaceAll('"', '""')}"`;
export const listenSql = (channel: string): string => `LISTEN ${quoted(channel)}`;
export const unlistenSql = (channel: string): string => `UNLISTEN ${quoted(channel)}`;

/** Uses pg_notify(), since pg_stat_statements would keep an entry for each NOTIFY payload. */
export const markerStatements = (marker: string, channels: readonly string[]): string[] => [
  SET_READ_COMMITTED,
  ...[...channels, MARKER_CHANNEL].map(listenSql),
  `SELECT pg_catalog.pg_notify('${MARKER_CHANNEL}', ${literal(marker)})`,
];

/** Returns one row per channel, in hex. */
export const channelsSql = `${SET_READ_COMMITTED}; SELECT pg_catalog.encode(pg_catalog.convert_to(
  pg_catalog.pg_listening_channels(), pg_catalog.pg_client_encoding()), 'hex')`;

export type SplitMessages = {
  readonly before: readonly Uint8Array[];
  /** May end mid-message. */
  readonly after: readonly Uint8Array[];
};

/** Splits asynchronous messages at a marker, and removes all markers. */
export function splitAtMarker(chunks: readonly Uint8Array[], marker: string): SplitMessages {
  const decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
  const before: Uint8Array[] = [];
  let after: Uint8Array[] | undefined;
  for (const frame of decoder.push(Buffer.concat(chunks))) {
    const message = decodeBackend(frame);
    if (message.kind !== "NotificationResponse" || message.channel !== MARKER_CHANNEL)
      (after ?? before).push(new Uint8Array(frame.raw));
    else if (message.payload === marker) after = [];
  }
  if (after === undefined) throw new Error("the server did not deliver the handover notification");
  if (decoder.buffered > 0) after.push(new Uint8Array(decoder.rest()));
  return { before, after };
}

export class NotificationsLost extends PgpoolError {
  override readonly sqlstate = "57P01";
  override readonly severity = "FATAL";

  constructor(detail: string) {
    super("terminating connection because notifications may have been lost", {
      detail,
      hint: "Reconnect, run LISTEN again, and check for missed events.",
    });
  }
}
