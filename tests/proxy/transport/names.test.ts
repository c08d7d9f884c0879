import { describe, expect, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { KnownNames } from "../../../proxy/transport/names.ts";

function resolver() {
  const answers = new Map<string, readonly string[]>();
  const written: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (_, message) => void written.push(message),
    as: () => log,
  };
  let asked = 0;
  const lookup = async (host: string) => {
    asked++;
    const found = answers.get(host);
    if (found === undefined) throw Object.assign(new Error("no such name"), { code: "ENOTFOUND" });
    return found;
  };
  return { answers, written, names: new KnownNames(lookup, log), asked: () => asked };
}

describe("a host name that no longer resolves", () => {
  test("falls back to its last address, which is logged once", async () => {
    const { answers, written, names } = resolver();
    answers.set("db", ["10.0.0.1"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    answers.clear();
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.1"]);
    expect(written).toEqual(['host name "db" could not be resolved: its last address is used']);
    answers.set("db", ["10.0.0.2"]);
    expect(await names.resolve("db")).toEqual(["10.0.0.2"]);
    expect(written[1]).toBe('host name "db" is resolved again');
  });

  test("is an error if it never resolved", async () => {
    const { names } = resolver();
    const failure = await names.resolve("db").catch((error: { readonly code: string }) => error);
    expect(failure).toMatchObject({ code: "ENOTFOUND" });
  });

  test("does not fall back to an address that another server has now", async () => {
    const { answers, names } = resolver();
    answers.set("one", ["10.0.0.1"]);
    answers.set("two", ["10.0.0.2"]);
    await Promise.all([names.resolve("one"), names.resolve("two")]);
    answers.delete("one");
    await names.resolve("one");
    answers.set("two", ["10.0.0.1"]);
    await names.resolve("two");
    expect(await names.resolve("one").catch(() => "unknown")).toBe("unknown");
  });

  test("is looked up once for concurrent callers", async () => {
    const { answers, names, asked } = resolver();
    answers.set("db", ["10.0.0.1"]);
    await Promise.all([names.resolve("db"), names.resolve("db"), names.resolve("db")]);
    expect(asked()).toBe(1);
  });

  test("an IP address is not resolved", async () => {
    const { names, asked } = resolver();
    expect(await names.resolve("::1")).toEqual(["::1"]);
    expect(asked()).toBe(0);
  });
});
