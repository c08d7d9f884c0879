/** Parses, formats and matches IP addresses and ranges. */

/** 4 bytes for IPv4, 16 bytes for IPv6. */
export type IpAddress = Uint8Array;

export type IpRange = { readonly address: IpAddress; readonly mask: Uint8Array };

/**
 * A numeric address, or undefined for anything else. A zone (`fe80::1%eth0`) is dropped, and an IPv4-mapped
 * IPv6 address (`::ffff:192.0.2.1`) becomes the IPv4 address.
 */
export function parseIp(text: string): IpAddress | undefined {
  const [bare = ""] = text.split("%", 1);
  const address = bare.includes(":") ? parseIpv6(bare) : parseIpv4(bare);
  return address !== undefined && isV4Mapped(address) ? address.slice(12) : address;
}

/**
 * Parses an address or mask in pool_hba.conf by libc's rules, as PostgreSQL does. IPv4-mapped IPv6
 * addresses are not converted.
 */
export const parseIpAsWritten = (text: string): IpAddress | undefined =>
  text.includes(":") ? parseIpv6(text.split("%", 1)[0] ?? "") : parseShortIpv4(text);

/**
 * The forms of `inet_aton`: one to four numbers, decimal, octal (`010`) or hexadecimal (`0x0a`), of
 * which the last fills all bytes that are left. So `0` is 0.0.0.0, and `127` is 0.0.0.127.
 */
function parseShortIpv4(text: string): IpAddress | undefined {
  const parts = text.split(".");
  const last = parts.pop() ?? "";
  if (parts.length > 3) return undefined;
  const bytes = parts.map(parseCNumber);
  const rest = parseCNumber(last);
  const restSize = 4 - bytes.length;
  if (rest === undefined || rest >= 256 ** restSize) return undefined;
  const address = new Uint8Array(4);
  for (const [at, byte] of bytes.entries()) {
    if (byte === undefined || byte > 255) return undefined;
    address[at] = byte;
  }
  for (let at = 0; at < restSize; at++) address[3 - at] = Math.floor(rest / 256 ** at) % 256;
  return address;
}

function parseCNumber(text: string): number | undefined {
  if (/^0[xX][0-9a-fA-F]{1,8}$/.test(text)) return Number.parseInt(text.slice(2), 16);
  if (/^0[0-7]{1,11}$/.test(text)) return Number.parseInt(text, 8);
  return /^(?:0|[1-9][0-9]{0,9})$/.test(text) ? Number(text) : undefined;
}

function parseIpv4(text: string): IpAddress | undefined {
  const parts = text.split(".");
  // Leading zeros are rejected as ambiguous between octal and decimal.
  if (parts.length !== 4 || !parts.every((part) => /^(?:0|[1-9][0-9]{0,2})$/.test(part))) {
    return undefined;
  }
  const numbers = parts.map(Number);
  return numbers.every((number) => number <= 255) ? Uint8Array.from(numbers) : undefined;
}

function parseIpv6(text: string): IpAddress | undefined {
  const halves = text.split("::");
  if (halves.length > 2) return undefined;
  const [head, tail] = halves.map((half) => (half === "" ? [] : half.split(":").map(parseGroup)));
  const isLast = (groups: readonly unknown[] | undefined, at: number) =>
    at === (groups?.length ?? 0) - 1;
  const flatten = (groups: typeof head, endsAddress: boolean): number[] | undefined => {
    const bytes: number[] = [];
    for (const [at, group] of (groups ?? []).entries()) {
      if (group === undefined) return undefined;
      if (group.length === 4 && !(endsAddress && isLast(groups, at))) return undefined;
      bytes.push(...group);
    }
    return bytes;
  };
  const left = flatten(head, halves.length === 1);
  const right = flatten(tail, true);
  if (left === undefined || right === undefined) return undefined;
  const size = left.length + right.length;
  if (halves.length === 1 ? size !== 16 : size > 14) return undefined;
  return Uint8Array.from([...left, ...new Array<number>(16 - size).fill(0), ...right]);
}

/** The bytes of one group between colons: two, or four when it is a dotted IPv4 address. */
function parseGroup(text: string): readonly number[] | undefined {
  if (text.includes(".")) {
    const v4 = parseIpv4(text);
    return v4 === undefined ? undefined : [...v4];
  }
  if (!/^[0-9a-fA-F]{1,4}$/.test(text)) return undefined;
  const group = Number.parseInt(text, 16);
  return [group >> 8, group & 0xff];
}

const isV4Mapped = (address: IpAddress): boolean =>
  address.length === 16 &&
  address.subarray(0, 10).every((byte) => byte === 0) &&
  address[10] === 0xff &&
  address[11] === 0xff;

/** RFC 5952 format. An IPv4-mapped IPv6 address becomes the IPv4 address. */
export function formatIp(address: IpAddress): string {
  if (address.length === 4 || isV4Mapped(address)) return address.subarray(-4).join(".");
  const view = new DataView(address.buffer, address.byteOffset, address.length);
  const groups = Array.from({ length: 8 }, (_, at) => view.getUint16(2 * at));
  const zeros = longestZeros(groups);
  const hex = (part: readonly number[]) => part.map((group) => group.toString(16)).join(":");
  if (zeros.length < 2) return hex(groups);
  return `${hex(groups.slice(0, zeros.start))}::${hex(groups.slice(zeros.start + zeros.length))}`;
}

function longestZeros(groups: readonly number[]): { start: number; length: number } {
  let longest = { start: 0, length: 0 };
  for (let start = 0; start < groups.length; start++) {
    let length = 0;
    while (groups[start + length] === 0) length++;
    if (length > longest.length) longest = { start, length };
  }
  return longest;
}

/** Parses `address/bits` or a single address. Undefined for anything else. */
export function parseCidr(text: string): IpRange | undefined {
  const [, host = "", bits] = /^([^/]+)(?:\/(\d+))?$/.exec(text) ?? [];
  const address = host.includes(":") ? parseIpv6(host) : parseIpv4(host);
  const mask = address && maskOfBits(Number(bits ?? address.length * 8), address.length);
  return address && mask && { address, mask };
}

/** The mask with `bits` leading ones, or undefined when the address has fewer bits. */
export function maskOfBits(bits: number, size: number): Uint8Array | undefined {
  if (!Number.isInteger(bits) || bits < 0 || bits > size * 8) return undefined;
  return Uint8Array.from({ length: size }, (_, at) => {
    const ones = Math.min(8, Math.max(0, bits - at * 8));
    return (0xff << (8 - ones)) & 0xff;
  });
}

/**
 * An IPv4-mapped IPv6 range matches the corresponding IPv4 addresses, since client addresses are
 * normalized to IPv4.
 */
export function isInRange(address: IpAddress, range: IpRange): boolean {
  const { address: base, mask } = asV4Range(range);
  if (address.length !== base.length) return false;
  return address.every((byte, at) => ((byte ^ (base[at] ?? 0)) & (mask[at] ?? 0)) === 0);
}

/** The first address of a range. */
export const masked = ({ address, mask }: IpRange): IpAddress =>
  address.map((byte, at) => byte & (mask[at] ?? 0));

/** Converts a range of IPv4-mapped IPv6 addresses to the IPv4 range. */
export function asV4Range(range: IpRange): IpRange {
  const coversOneV4 =
    isV4Mapped(range.address) && range.mask.subarray(0, 12).every((b) => b === 0xff);
  return coversOneV4 ? { address: range.address.slice(12), mask: range.mask.slice(12) } : range;
}

export const sameIp = (left: IpAddress, right: IpAddress): boolean =>
  left.length === right.length && left.every((byte, at) => byte === right[at]);
