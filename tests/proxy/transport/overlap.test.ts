import { expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, rmSync, symlinkSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { dedupeAddresses } from "../../../proxy/transport/overlap.ts";

const names: { readonly [host: string]: readonly string[] } = {
  localhost: ["::1", "127.0.0.1"],
  db: ["10.0.0.7"],
};
const resolve = async (host: string) => {
  if (host === "nowhere") throw new Error("ENOTFOUND");
  return names[host] ?? [host];
};

test.each<[list: string, opened: string, repeated: string]>([
  ["localhost", "localhost", ""],
  ["localhost 127.0.0.1", "localhost", "127.0.0.1"],
  ["127.0.0.1 localhost", "127.0.0.1 ::1", ""],
  ["localhost ::1 127.0.0.1 db", "localhost db", "::1 127.0.0.1"],
  ["127.0.0.1 127.0.0.1", "127.0.0.1", "127.0.0.1"],
  ["localhost *", "*", "*"],
  ["* 127.0.0.1 ::", "*", "127.0.0.1 ::"],
  [":: 0.0.0.0", "*", "0.0.0.0"],
  ["::", "::", ""],
  ["127.0.0.1 0.0.0.0 ::1", "0.0.0.0 ::1", "0.0.0.0"],
  ["nowhere db", "nowhere db", ""],
])("with %p pgpool listens on %p", async (list, opened, repeated) => {
  const addresses = list
    .split(" ")
    .map((host) => ({ kind: "tcp", host, port: 1, backlog: 1 }) as const);
  const found = await dedupeAddresses(addresses, resolve);
  const hosts = found.addresses.map((address) => (address.kind === "tcp" ? address.host : ""));
  expect([hosts.join(" "), found.duplicates.join(" ")]).toEqual([opened, repeated]);
});

test("two paths to one directory are deduplicated", async () => {
  const dir = mkdtempSync(join(tmpdir(), "overlap-"));
  mkdirSync(join(dir, "run"));
  symlinkSync(join(dir, "run"), join(dir, "old"));
  const paths = ["run", "old", "none"].map((name) => join(dir, name, ".s.PGSQL.1"));
  const found = await dedupeAddresses(paths.map((path) => ({ kind: "unix", path, mode: 0o777 })));
  expect(found.addresses.map((address) => address.kind === "unix" && address.path)).toEqual([
    paths[0],
    paths[2],
  ] as string[]);
  expect(found.duplicates).toEqual([paths[1] as string]);
  rmSync(dir, { recursive: true });
});
