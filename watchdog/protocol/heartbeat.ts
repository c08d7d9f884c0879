/**
 * The heartbeat datagram of the life check: a C structure of 352 bytes. Its two 64-bit times have a
 * big-endian 32-bit number in their first half.
 */

import { decodeText, encodeText } from "../../core/wire/text.ts";
import { authHash, heartbeatClaim, verifyAuthHash } from "./auth_key.ts";

export const HEARTBEAT_SIZE = 352;
const HOST_SIZE = 254;
const PORT_OFFSET = 256;
const SECONDS_OFFSET = 264;
const MICROSECONDS_OFFSET = 272;
const HASH_OFFSET = 280;
const HASH_SIZE = 64;

export type Heartbeat = {
  /** The sender's `hostnameN`. */
  readonly host: string;
  /** The sender's `port`, which distinguishes nodes on one host. */
  readonly pgpoolPort: number;
  /** When it was sent, by the sender's clock. A repeated or older heartbeat is ignored. */
  readonly seconds: number;
  readonly microseconds: number;
};

export function timeOf(milliseconds: number): Pick<Heartbeat, "seconds" | "microseconds"> {
  const seconds = Math.trunc(milliseconds / 1000);
  return { seconds, microseconds: Math.trunc((milliseconds - seconds * 1000) * 1000) };
}

/** `key` is wd_authkey. Without it there is no hash. The padding is zero, unlike in Pgpool-II. */
export function encodeHeartbeat(beat: Heartbeat, key: string): Uint8Array {
  const bytes = new Uint8Array(HEARTBEAT_SIZE);
  const view = new DataView(bytes.buffer);
  bytes.set(encodeText(beat.host).subarray(0, HOST_SIZE - 1));
  view.setUint32(PORT_OFFSET, beat.pgpoolPort);
  view.setUint32(SECONDS_OFFSET, beat.seconds);
  view.setUint32(MICROSECONDS_OFFSET, beat.microseconds);
  if (key !== "") {
    const claim = heartbeatClaim(beat.seconds, beat.microseconds, beat.host);
    bytes.set(encodeText(authHash(key, claim)), HASH_OFFSET);
  }
  return bytes;
}

/** Undefined for an invalid heartbeat, or one with a wrong hash. */
export function decodeHeartbeat(bytes: Uint8Array, key: string): Heartbeat | undefined {
  if (bytes.length !== HEARTBEAT_SIZE) return undefined;
  const hostEnd = bytes.indexOf(0);
  if (hostEnd < 0 || hostEnd >= HOST_SIZE) return undefined;
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  const beat: Heartbeat = {
    host: decodeText(bytes.subarray(0, hostEnd)),
    pgpoolPort: view.getUint32(PORT_OFFSET),
    seconds: view.getUint32(SECONDS_OFFSET),
    microseconds: view.getUint32(MICROSECONDS_OFFSET),
  };
  if (key === "") return beat;
  const hash = decodeText(bytes.subarray(HASH_OFFSET, HASH_OFFSET + HASH_SIZE));
  const claim = heartbeatClaim(beat.seconds, beat.microseconds, beat.host);
  return verifyAuthHash(hash, key, claim) ? beat : undefined;
}

/** Whether `beat` was sent after `last`. An equal timestamp is a replay. */
export const isNewer = (beat: Heartbeat, last: Heartbeat): boolean =>
  beat.seconds > last.seconds ||
  (beat.seconds === last.seconds && beat.microseconds > last.microseconds);
