/**
 * The PROXY protocol, versions 1 and 2. A load balancer sends its header first, to pass on the
 * client's address.
 */
import { ProtocolViolation } from "../base/errors.ts";
import { int32At } from "../wire/bytes.ts";
import { REQUEST } from "../wire/codes.ts";
import { formatIp, parseIp } from "./ip.ts";

export type ProxyHeader = {
  readonly size: number;
  /** Undefined for LOCAL, UNKNOWN and non-TCP sources. The socket's address applies then. */
  readonly source: { readonly host: string; readonly port: number } | undefined;
};

const V1_SIGNATURE = new TextEncoder().encode("PROXY ");
const V1_SIZE_MAX = 107;
const V1_ADDRESSES = /^PROXY TCP([46]) ([\da-fA-F:.]+) ([\da-fA-F:.]+) (\d{1,5}) (\d{1,5})\r\n$/;
const V1_UNKNOWN = /^PROXY UNKNOWN(?: [^\r]*)?\r\n$/;
const LINE_FEED = 0x0a;
const PORT_MAX = 65_535;

const V2_SIGNATURE = new TextEncoder().encode("\r\n\r\n\0\r\nQUIT\n");
/** The signature, version and command, address family and transport, and length. */
const V2_PREFIX_SIZE = 16;
const V2_LOCAL = 0x20;
const V2_PROXY = 0x21;
const V2_TCP4 = 0x11;
const V2_TCP6 = 0x21;
/** Unspecified, UDP and Unix sockets. */
const V2_OTHER_FAMILIES = [0x00, 0x12, 0x22, 0x31, 0x32];

/** The length and request code of a startup packet. */
const REQUEST_PREFIX_SIZE = 8;

/**
 * Parses the first bytes of a connection. Returns undefined if more are needed, and throws if the
 * header is missing or invalid. A cancel request needs no header: its address grants nothing, and a
 * peer that forwards it may share a host with the load balancer.
 */
export function parseProxyHeader(bytes: Uint8Array): ProxyHeader | undefined {
  if (mayStartWith(bytes, V1_SIGNATURE)) return parseV1(bytes);
  if (mayStartWith(bytes, V2_SIGNATURE)) return parseV2(bytes);
  if (bytes.length < REQUEST_PREFIX_SIZE) return undefined;
  if (bytes[0] === 0 && int32At(bytes, 4) === REQUEST.Cancel) return { size: 0, source: undefined };
  throw new ProtocolViolation("missing PROXY protocol header", {
    hint: "Enable the PROXY protocol on the load balancer, or remove this address from proxy_protocol_addresses.",
  });
}

const mayStartWith = (bytes: Uint8Array, signature: Uint8Array): boolean =>
  signature.every((byte, at) => at >= bytes.length || bytes[at] === byte);

function parseV1(bytes: Uint8Array): ProxyHeader | undefined {
  const size = bytes.subarray(0, V1_SIZE_MAX).indexOf(LINE_FEED) + 1;
  if (size === 0) {
    if (bytes.length < V1_SIZE_MAX) return undefined;
    throw invalidHeader(`The line exceeds ${V1_SIZE_MAX} bytes.`);
  }
  const line = String.fromCharCode(...bytes.subarray(0, size));
  if (V1_UNKNOWN.test(line)) return { size, source: undefined };
  const [, family, from = "", to = "", ...ports] = V1_ADDRESSES.exec(line) ?? [];
  const [source, destination] = [from, to].map((text) =>
    text.includes(":") === (family === "6") ? parseIp(text) : undefined,
  );
  if (!source || !destination || ports.some((port) => Number(port) > PORT_MAX))
    throw invalidHeader(`The line is ${JSON.stringify(line)}.`);
  return { size, source: { host: formatIp(source), port: Number(ports[0]) } };
}

/** Skips the TLV fields after the addresses. */
function parseV2(bytes: Uint8Array): ProxyHeader | undefined {
  if (bytes.length < V2_PREFIX_SIZE) return undefined;
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  const command = view.getUint8(12);
  const family = view.getUint8(13);
  const size = V2_PREFIX_SIZE + view.getUint16(14);
  if (command !== V2_LOCAL && command !== V2_PROXY)
    throw invalidHeader(`Unknown version or command 0x${command.toString(16)}.`);
  if (bytes.length < size) return undefined;
  if (command === V2_LOCAL || V2_OTHER_FAMILIES.includes(family))
    return { size, source: undefined };
  if (family !== V2_TCP4 && family !== V2_TCP6)
    throw invalidHeader(`Unknown address family 0x${family.toString(16)}.`);
  const addressSize = family === V2_TCP4 ? 4 : 16;
  const portsAt = V2_PREFIX_SIZE + 2 * addressSize;
  if (size < portsAt + 4) throw invalidHeader("The addresses are truncated.");
  const host = formatIp(bytes.subarray(V2_PREFIX_SIZE, V2_PREFIX_SIZE + addressSize));
  return { size, source: { host, port: view.getUint16(portsAt) } };
}

const invalidHeader = (detail: string) =>
  new ProtocolViolation("invalid PROXY protocol header", { detail });
