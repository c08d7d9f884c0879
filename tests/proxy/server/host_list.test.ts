import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { BackendSecret } from "../../../core/auth/exchange.ts";
import { AuthenticationFailed, BackendUnavailable } from "../../../core/base/errors.ts";
import { nodeId } from "../../../core/base/state.ts";
import { BackendTlsFailed } from "../../../proxy/server/backend_tls.ts";
import { HostList } from "../../../proxy/server/host_list.ts";

/** Each letter of `hosts` is a host. */
function fixture(hosts: string, loadBalanceHosts = true) {
  const state = { now: 0, down: "" };
  const list = new HostList({ hosts: [...hosts], loadBalanceHosts }, () => state.now, {
    write() {},
  });
  /** Opens `count` connections and returns the hosts tried. */
  const attempts = async (count: number) => {
    let tried = "";
    const connect = async (host: string) => {
      tried += host;
      if (state.down.includes(host)) throw new BackendUnavailable(`${host} is down`);
    };
    for (let i = 0; i < count; i++) await list.open(connect, 0);
    return tried;
  };
  return { state, list, attempts };
}

const hang = (signal: AbortSignal) =>
  new Promise<never>((_, reject) => {
    signal.addEventListener("abort", () => reject(new BackendUnavailable("aborted")));
  });

test.each(["abc", "aab"])("round robin follows the list %s", async (hosts) => {
  expect(await fixture(hosts).attempts(6)).toBe(hosts + hosts);
});

test("a failed host is skipped for 15 seconds", async () => {
  const { state, attempts } = fixture("abc");
  state.down = "b";
  expect(await attempts(6)).toBe("abcacac");
  Object.assign(state, { down: "", now: 15_000 });
  expect(await attempts(3)).toBe("abc");
});

test("without load balancing a host is used until it fails", async () => {
  const { state, attempts } = fixture("abc", false);
  expect(await attempts(2)).toBe("aa");
  state.down = "a";
  expect(await attempts(2)).toBe("abb");
  Object.assign(state, { down: "", now: 15_000 });
  expect(await attempts(2)).toBe("bb");
});

test("failed hosts are retried at once if no other is left", async () => {
  const { state, attempts } = fixture("ab");
  state.down = "ab";
  await expect(attempts(1)).rejects.toThrow("b is down");
  state.down = "a";
  expect(await attempts(2)).toBe("abb");
});

test("a host that does not respond times out", async () => {
  const { list } = fixture("ab");
  expect(await list.open(async (host, signal) => (host === "a" ? hang(signal) : host), 1)).toBe(
    "b",
  );
});

test.each([
  [0, "a"],
  [2000, "b"],
])("after a caller gives up at %d ms, the next host is %s", async (now, next) => {
  const { state, list, attempts } = fixture("ab", false);
  const caller = new AbortController();
  const opening = list.open((_, signal) => hang(signal), 0, caller.signal);
  state.now = now;
  caller.abort();
  await expect(opening).rejects.toThrow("aborted");
  expect(await attempts(1)).toBe(next);
});

test.each([
  ["ENOTFOUND", "b"],
  ["EAI_AGAIN", "b"],
  ["EMFILE", "a"],
])("after %s the last host tried is %s", async (code, last) => {
  const cause = Object.assign(new Error(code), { code });
  const connect = (host: string) => Promise.reject(new BackendUnavailable(host, { cause }));
  await expect(fixture("ab").list.open(connect, 0)).rejects.toThrow(last);
});

test("a rejected login tries the other hosts, and does not affect the next login", async () => {
  const { list, attempts } = fixture("ab", false);
  const full = new BackendRefused("full", "", Buffer.from("E\0\0\0\x0cC53300\0\0"));
  expect(await list.open(async (host) => (host === "a" ? Promise.reject(full) : host), 0)).toBe(
    "b",
  );
  expect(await attempts(1)).toBe("a");
  const down = new BackendUnavailable("down");
  await expect(list.open((host) => Promise.reject(host === "a" ? full : down), 0)).rejects.toBe(
    full,
  );
});

test("a host that hangs after its password request times out", async () => {
  const opening = fixture("ab").list.open(async (host, signal, awaitSecret) => {
    await awaitSecret(async () => ({ kind: "clear", password: Buffer.from("secret") }));
    return host === "a" ? hang(signal) : host;
  }, 1);
  expect(await opening).toBe("b");
});

test.each([
  ["failed", () => Promise.reject(new AuthenticationFailed("wrong password"))],
  ["pass-through", async () => ({ kind: "client" }) as BackendSecret],
])("a %s client authentication is not repeated on another host", async (_, request) => {
  let tried = "";
  const opening = fixture("ab").list.open(async (host, _signal, awaitSecret) => {
    tried += host;
    await awaitSecret(request);
    throw new BackendUnavailable(host);
  }, 0);
  await expect(opening).rejects.toThrow();
  expect(tried).toBe("a");
});

test("a host that fails TLS verification is skipped, and the error names the last one", async () => {
  const opening = fixture("ab", false).list.open((hostname) => {
    const server = { id: nodeId(0), hostname, port: 5432, isStandalone: true };
    return Promise.reject(new BackendTlsFailed(server, "certificate expired", "", ""));
  }, 0);
  await expect(opening).rejects.toThrow("could not connect to server b:5432");
});
