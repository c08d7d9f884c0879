/** Reads the PROXY protocol header of a connection from a load balancer. */
import { type IpRange, isInRange, parseCidr, parseIp } from "../../../core/auth/ip.ts";
import { parseProxyHeader } from "../../../core/auth/proxy_protocol.ts";
import type { Conn, PeerAddress } from "../../transport/conn.ts";

const rangeCache = new WeakMap<readonly string[], readonly IpRange[]>();

/** `addresses` is the value of proxy_protocol_addresses. */
export function isLoadBalancer(peer: PeerAddress, addresses: readonly string[]): boolean {
  if (addresses.length === 0 || peer.kind !== "tcp") return false;
  let ranges = rangeCache.get(addresses);
  if (ranges === undefined) {
    ranges = addresses.flatMap((text) => parseCidr(text) ?? []);
    rangeCache.set(addresses, ranges);
  }
  const address = parseIp(peer.host);
  return address !== undefined && ranges.some((range) => isInRange(address, range));
}

/**
 * Replaces the connection's handler until the header is complete, and sets `conn.peer`. `onDone`
 * receives the bytes after the header, if any.
 */
export function readProxyHeader(
  conn: Conn,
  onDone: (rest: Uint8Array | undefined) => void,
  onError: (error: unknown) => void,
): void {
  const { handler } = conn;
  let received: Uint8Array = new Uint8Array(0);
  conn.handler = {
    onData(chunk) {
      received = Buffer.concat([received, chunk]);
      try {
        const header = parseProxyHeader(received);
        if (header === undefined) return;
        const { source, size } = header;
        if (source !== undefined) conn.peer = { kind: "tcp", ...source };
        conn.handler = handler;
        onDone(size < received.length ? new Uint8Array(received.subarray(size)) : undefined);
      } catch (error) {
        onError(error);
      }
    },
    onDrain() {},
    onClose: (error) => handler.onClose(error),
  };
}
