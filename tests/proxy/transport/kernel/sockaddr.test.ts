import { expect, test } from "bun:test";
import { decodePeer, encodeSockaddr } from "../../../../proxy/transport/kernel/sockaddr.ts";

const hex = (bytes: Uint8Array) => Buffer.from(bytes).toString("hex");

test.each([
  ["127.0.0.1", "127.0.0.1"],
  ["::1", "::1"],
  ["::", "::"],
  ["2001:DB8:0:0:1:0:0:1", "2001:db8::1:0:0:1"],
  ["2001:db8:0:1:1:1:1:1", "2001:db8:0:1:1:1:1:1"],
  ["fe80::", "fe80::"],
  ["::ffff:10.0.0.1", "10.0.0.1"],
  ["64:ff9b::192.0.2.33", "64:ff9b::c000:221"],
])("%s round-trips as %s", (host, shown) => {
  expect(decodePeer(encodeSockaddr({ kind: "tcp", host, port: 5432 }))).toEqual({
    kind: "tcp",
    host: shown,
    port: 5432,
  });
});

test("ports and addresses use network byte order", () => {
  const address = encodeSockaddr({ kind: "tcp", host: "192.0.2.1", port: 0x1234 });
  expect(hex(address)).toBe("02001234c00002010000000000000000");
});

test("a link-local address has its interface index", () => {
  const address = { kind: "tcp", host: "fe80::1%eth0", port: 1 } as const;
  const bytes = encodeSockaddr(address, (name) => (name === "eth0" ? 7 : 0));
  expect(hex(bytes.subarray(24))).toBe("07000000");
});

test("a path is NUL-terminated", () => {
  const bytes = encodeSockaddr({ kind: "unix", path: "/tmp/é" });
  expect(hex(bytes)).toBe(`0100${Buffer.from("/tmp/é").toString("hex")}00`);
  expect(decodePeer(bytes)).toEqual({ kind: "unix" });
});

test("an unknown family yields no address", () => {
  expect(decodePeer(new Uint8Array(16).fill(9))).toBeUndefined();
});
