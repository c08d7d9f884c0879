/** Encodes and decodes socket addresses: struct sockaddr_in, _in6 and _un (ip(7), unix(7)). */
import { formatIp } from "../../../core/auth/ip.ts";
import type { PeerAddress } from "../conn.ts";
import { AF_INET, AF_INET6, AF_UNIX } from "./layout.ts";

/** The size of sockaddr_un, the largest: the family plus a 108-byte path. */
export const SOCKADDR_SIZE_MAX = 110;

export type SocketAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix"; readonly path: string };

export function familyOf(address: SocketAddress): number {
  if (address.kind === "unix") return AF_UNIX;
  return address.host.includes(":") ? AF_INET6 : AF_INET;
}

/** `scopeOf` returns the interface index for addresses such as fe80::1%eth0. */
export function encodeSockaddr(
  address: SocketAddress,
  scopeOf: (name: string) => number = Number,
): Uint8Array {
  const family = familyOf(address);
  if (address.kind === "unix") {
    const path = new TextEncoder().encode(address.path);
    const bytes = new Uint8Array(2 + path.length + 1);
    new DataView(bytes.buffer).setUint16(0, family, true);
    bytes.set(path, 2);
    return bytes;
  }
  const bytes = new Uint8Array(family === AF_INET ? 16 : 28);
  const view = new DataView(bytes.buffer);
  view.setUint16(0, family, true);
  view.setUint16(2, address.port);
  if (family === AF_INET) {
    bytes.set(address.host.split(".").map(Number), 4);
    return bytes;
  }
  const [host = "", scope] = address.host.split("%");
  for (const [index, group] of groupsOf(host).entries()) view.setUint16(8 + 2 * index, group);
  if (scope !== undefined) view.setUint32(24, scopeOf(scope), true);
  return bytes;
}

/** The address of the peer; undefined for an unknown address family. */
export function decodePeer(bytes: Uint8Array): PeerAddress | undefined {
  const family = pairOf(bytes[1], bytes[0]);
  if (family === AF_UNIX) return { kind: "unix" };
  const port = pairOf(bytes[2], bytes[3]);
  // `join` creates a flat string. A template creates a rope, which takes three times the memory.
  if (family === AF_INET)
    return { kind: "tcp", host: [bytes[4], bytes[5], bytes[6], bytes[7]].join("."), port };
  if (family !== AF_INET6) return undefined;
  return { kind: "tcp", host: formatIp(bytes.subarray(8, 24)), port };
}

const pairOf = (high = 0, low = 0): number => high * 256 + low;

/** The eight groups of an IPv6 address, `::` and a trailing IPv4 address included (RFC 4291, 2.2). */
function groupsOf(host: string): readonly number[] {
  const [head = "", tail] = host.split("::");
  const before = head === "" ? [] : head.split(":").flatMap(groupOf);
  const after = tail === undefined || tail === "" ? [] : tail.split(":").flatMap(groupOf);
  const zeros = new Array<number>(Math.max(0, 8 - before.length - after.length)).fill(0);
  return [...before, ...zeros, ...after];
}

function groupOf(text: string): readonly number[] {
  if (!text.includes(".")) return [Number.parseInt(text, 16)];
  const [a = 0, b = 0, c = 0, d = 0] = text.split(".").map(Number);
  return [a * 256 + b, c * 256 + d];
}
