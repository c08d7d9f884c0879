import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { DnsCache } from "../../../proxy/transport/dns_cache.ts";

function resolver() {
  const responses = new Map<string, readonly string[]>();
  const written: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (_, message) => void written.push(message),
    as: () => log,
  };
  let requested = 0;
  const lookup = async (host: string) => {
    requested++;
    const found = responses.get(host);
    if (found === undefined) throw Object.assign(new Error("no such name"), { code: "ENOTFOUND" });
    return found;
  };
  return { responses, written, names: new DnsCache(lookup, log), requested: () => requested };
}

describe("a host name that no longer resolves", () => {
  test("falls back to its last address, which is logged once", async () => {
    const { responses, written, names } = resolver();
    responses.set("db", ["10.0.0.1"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    responses.clear();
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    expect(written).toEqual(['host name "db" could not be resolved: using its cached address']);
    responses.set("db", ["10.0.0.2"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.2"]);
    expect(written[1]).toBe('host name "db" is resolved again');
  });

  test("is an error if it never resolved", async () => {
    const { names } = resolver();
    const failure = await names.resolve("db").catch((error: { readonly code: string }) => error);
    expect(failure).toMatchObject({ code: "ENOTFOUND" });
  });

  test("does not fall back to an address that another server has now", async () => {
    const { responses, names } = resolver();
    responses.set("one", ["10.0.0.1"]);
    responses.set("two", ["10.0.0.2"]);
    await Promise.all([names.resolve("one"), names.resolve("two")]);
    responses.delete("one");
    await names.resolve("one");
    responses.set("two", ["10.0.0.1"]);
    await names.resolve("two");
    expect(await names.resolve("one").catch(() => "unknown")).toBe("unknown");
  });

  test("is looked up once for concurrent callers", async () => {
    const { responses, names, requested } = resolver();
    responses.set("db", ["10.0.0.1"]);
    await Promise.all([names.resolve("db"), names.resolve("db"), names.resolve("db")]);
    expect(requested()).toBe(1);
  });

  test("an IP address is not resolved", async () => {
    const { names, requested } = resolver();
    expect(await names.resolve("::1")).toEqual(["::1"]);
    expect(requested()).toBe(0);
  });
});
