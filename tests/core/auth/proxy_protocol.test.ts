import { expect, test } from "bun:test";
import { isInRange, parseCidr, parseIp } from "../../../core/auth/ip.ts";
import { type ProxyHeader, parseProxyHeader } from "../../../core/auth/proxy_protocol.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";

const v1 = (fields: string) => Buffer.from(`PROXY ${fields}\r\n`);
const v2 = (hex: string) =>
  Buffer.from(`0d0a0d0a000d0a515549540a${hex.replaceAll(" ", "")}`, "hex");
const sslRequest = encodeFrontend({ kind: "SSLRequest" });
const ipv4 = { host: "192.0.2.1", port: 50_000 };
const ipv6 = { host: "2001:db8::1", port: 50_000 };
const zeros = (count: number) => "00".repeat(count);

test.each<[string, Buffer, ProxyHeader["source"]]>([
  ["v1 TCP4", v1("TCP4 192.0.2.1 192.0.2.2 50000 5432"), ipv4],
  ["v1 TCP6", v1("TCP6 2001:0DB8:0:0:0:0:0:1 ::1 50000 5432"), ipv6],
  ["v1 IPv4-mapped", v1("TCP6 ::ffff:192.0.2.1 ::1 50000 5432"), ipv4],
  ["v1 UNKNOWN", v1("UNKNOWN"), undefined],
  ["the longest v1 line", v1(`UNKNOWN ${"f".repeat(91)}`), undefined],
  ["v2 TCP4", v2("21 11 000c c0000201 c0000202 c350 1538"), ipv4],
  ["v2 with a TLV", v2("21 11 0011 c0000201 c0000202 c350 1538 ea 0002 0102"), ipv4],
  ["v2 TCP6", v2(`21 21 0024 20010db8${zeros(11)}01 ${zeros(16)} c350 1538`), ipv6],
  ["v2 IPv4-mapped", v2(`21 21 0024 ${zeros(10)}ffffc0000201 ${zeros(16)} c350 1538`), ipv4],
  ["v2 LOCAL", v2("20 00 0000"), undefined],
  ["v2 LOCAL with addresses", v2("20 11 000c c0000201 c0000202 c350 1538"), undefined],
  ["v2 Unix", v2(`21 31 00d8 ${zeros(216)}`), undefined],
])("%s is parsed as soon as it is complete", (_, header, source) => {
  const bytes = Buffer.concat([header, sslRequest]);
  for (let size = 0; size <= bytes.length; size++) {
    const expected = size < header.length ? undefined : { size: header.length, source };
    expect(parseProxyHeader(bytes.subarray(0, size))).toEqual(expected);
  }
});

test.each([
  ["a host name", v1("TCP4 localhost 192.0.2.2 1 2")],
  ["the wrong family", v1("TCP4 ::1 ::1 1 2")],
  ["a bad destination", v1("TCP4 192.0.2.1 192.0.2 1 2")],
  ["a port out of range", v1("TCP4 192.0.2.1 192.0.2.2 65536 2")],
  ["no carriage return", Buffer.from("PROXY UNKNOWN\n")],
  ["a long line", v1(`UNKNOWN ${"f".repeat(92)}`)],
  ["version 3", v2("31 11 ffff")],
  ["an unknown family", v2("21 41 0000")],
  ["truncated addresses", v2("21 11 0004 c0000201 c0000202 c350 1538")],
])("a header with %s is rejected", (_, header) => {
  expect(() => parseProxyHeader(header)).toThrow("invalid PROXY protocol header");
});

test("only a cancel request may omit the header", () => {
  const cancel = encodeFrontend({
    kind: "CancelRequest",
    processId: 1,
    secretKey: new Uint8Array(4),
  });
  expect(parseProxyHeader(cancel)).toEqual({ size: 0, source: undefined });
  for (const packet of [sslRequest, Uint8Array.of(0x16, ...cancel.subarray(1))])
    expect(() => parseProxyHeader(packet)).toThrow("missing PROXY protocol header");
});

test.each([
  ["192.0.2.1", "192.0.2.1", true],
  ["192.0.2.1", "192.0.2.2", false],
  ["192.0.2.0/24", "192.0.2.9", true],
  ["2001:db8::/32", "2001:db8::1", true],
  ["::/0", "192.0.2.1", false],
  ["192.0.2.0/", "192.0.2.1", undefined],
  ["192.0.2.0/33", "192.0.2.1", undefined],
  ["localhost", "127.0.0.1", undefined],
])("the range %s contains %s: %p", (cidr, host, expected) => {
  const [range, address] = [parseCidr(cidr), parseIp(host)];
  expect(range && address && isInRange(address, range)).toBe(expected);
});
