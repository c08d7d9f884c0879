import { describe, expect, test } from "bun:test";
import { connectAny } from "../../../proxy/transport/address.ts";

const failing = (code: string) => Object.assign(new Error(code), { code });

describe("connecting to every address of localhost", () => {
  /** What each address in turn answers with, and what the whole comes to. */
  const rows: readonly [string, readonly string[], string][] = [
    ["all refuse", ["ECONNREFUSED", "ECONNREFUSED"], "ECONNREFUSED"],
    ["one is out of reach, then one refuses", ["EHOSTUNREACH", "ECONNREFUSED"], "EHOSTUNREACH"],
    ["one refuses, then one is out of reach", ["ECONNREFUSED", "ETIMEDOUT"], "ETIMEDOUT"],
    ["one refuses, then one answers", ["ECONNREFUSED", "ok"], "ok"],
  ];
  test.each(rows)("%s", async (_, responses, expected) => {
    let dialled = 0;
    const target = { kind: "tcp", host: "localhost", port: 1 } as const;
    const attempt = connectAny(target, { timeoutMs: 0, signal: undefined }, async () => {
      const response = responses[Math.min(dialled++, responses.length - 1)] ?? "";
      if (response !== "ok") throw failing(response);
      return { destroy() {} };
    });
    const outcome = await attempt.then(
      () => "ok",
      (error: { readonly code: string }) => error.code,
    );
    // Where localhost has one address only, its answer is all there is.
    expect(outcome).toBe(dialled === 1 ? (responses[0] ?? "") : expected);
  });
});

describe("a name that has several addresses", () => {
  const connectTo = (
    addresses: readonly string[],
    responses: { readonly [host: string]: string },
  ) =>
    connectAny(
      { kind: "tcp", host: "db", port: 1, resolve: async () => addresses },
      { timeoutMs: 0, signal: undefined },
      async (address) => {
        throw failing(responses[address.kind === "tcp" ? address.host : ""] ?? "");
      },
    ).catch((error: { readonly code: string }) => error.code);

  test("counts as refused although one address family is unsupported", async () => {
    // No machine has an address of the family of a name, which stands for a missing family here.
    const responses = { "127.0.0.1": "ECONNREFUSED", nowhere: "EADDRNOTAVAIL" };
    expect(await connectTo(["nowhere", "127.0.0.1"], responses)).toBe("ECONNREFUSED");
    expect(await connectTo(["127.0.0.1", "nowhere"], responses)).toBe("ECONNREFUSED");
    expect(await connectTo(["nowhere"], responses)).toBe("EADDRNOTAVAIL");
  });

  test("is not refused when no local port was left for one of them", async () => {
    const responses = { "127.0.0.1": "ECONNREFUSED", "127.0.0.2": "EADDRNOTAVAIL" };
    expect(await connectTo(["127.0.0.1", "127.0.0.2"], responses)).toBe("EADDRNOTAVAIL");
  });

  test("distinguishes a DNS timeout from a connect timeout", async () => {
    const target = {
      kind: "tcp",
      host: "db",
      port: 1,
      resolve: () => new Promise<never>(() => {}),
    };
    const impatient = new AbortController();
    for (const limits of [{ timeoutMs: 10 }, { timeoutMs: 0, signal: impatient.signal }]) {
      const attempt = connectAny(target as never, limits, async () => ({ destroy() {} }));
      if (limits.signal !== undefined) impatient.abort(new Error("too slow"));
      const code = await attempt.catch((error: { readonly code: string }) => error.code);
      expect(code).toBe("EAI_AGAIN");
    }
  });
});

test("a connection that opens just as it is aborted is closed", async () => {
  const leaving = new AbortController();
  const { promise: closed, resolve } = Promise.withResolvers<string>();
  const dial = async () => {
    leaving.abort(new Error("the client has left"));
    return { destroy: () => resolve("closed") };
  };
  const limits = { timeoutMs: 0, signal: leaving.signal };
  await expect(connectAny({ kind: "unix", path: "unused" }, limits, dial)).rejects.toThrow(
    "has left",
  );
  expect(await closed).toBe("closed");
});
