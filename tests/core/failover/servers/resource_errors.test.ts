import { describe, expect, test } from "bun:test";
import { BackendUnavailable } from "../../../../core/base/errors.ts";
import { resourceErrorOf } from "../../../../core/failover/servers/resource_errors.ts";

const failed = (code: string, syscall?: string) =>
  Object.assign(new Error(code), { code, syscall });

describe("local resource exhaustion is not a server failure", () => {
  const rows: readonly [string, unknown, RegExp][] = [
    ["no such name", failed("ENOTFOUND"), /resolved/],
    ["the resolver is away", failed("EAI_AGAIN"), /resolved/],
    ["the resolver failed otherwise", failed("ESERVFAIL", "getaddrinfo"), /resolved/],
    ["no descriptor for the process", failed("EMFILE"), /pgpool has no file descriptors/],
    ["no descriptor for the machine", failed("ENFILE"), /machine has no file descriptors/],
    ["no local port", failed("EADDRNOTAVAIL", "connect"), /local port/],
    ["no memory", failed("ENOMEM"), /memory/],
    ["no buffers", failed("ENOBUFS"), /memory/],
    [
      "the cause of another error",
      new BackendUnavailable("no connection", { cause: failed("EMFILE") }),
      /pgpool has no file descriptors/,
    ],
  ];
  test.each(rows)("%s", (_, error, words) => expect(resourceErrorOf(error)).toMatch(words));

  const others: readonly [string, unknown][] = [
    ["nobody listens", failed("ECONNREFUSED", "connect")],
    ["no socket file", failed("ENOENT", "connect")],
    ["no route", failed("EHOSTUNREACH", "connect")],
    ["too slow", failed("ETIMEDOUT")],
    ["the connection broke", new BackendUnavailable("lost", { cause: failed("ECONNRESET") })],
    ["a code that every object has", failed("constructor")],
    ["no error at all", undefined],
  ];
  test.each(others)("%s indicates a server problem", (_, error) => {
    expect(resourceErrorOf(error)).toBeUndefined();
  });

  test("cyclic error causes terminate", () => {
    const one = new Error("one");
    one.cause = one;
    expect(resourceErrorOf(one)).toBeUndefined();
  });
});
