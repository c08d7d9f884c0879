import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { nodeAddress } from "../../../proxy/server/address.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { type ProbeDeps, ProbeTimeout } from "../../../proxy/server/connection.ts";
import { MonitorConnections } from "../../../proxy/server/monitor_connections.ts";
import { eventually } from "../../cluster/harness/machine.ts";
import { load } from "../../core/config/files.ts";
import { acceptLogin, depsOf, receive, ServerConn } from "../server_conn.ts";

const configOf = (host: string): Config =>
  load(`backend_hostname0 = '${host}' backend_port0 = 5432`).config;

function setUp({ lifetimeMs = 60_000 } = {}) {
  const stop = new AbortController();
  const current = { config: configOf("db0") };
  const deps = {
    config: () => current.config,
    backendDeps: () => depsOf(new ServerConn([receive(acceptLogin)])),
    addressOf: (node) => nodeAddress(current.config, node),
  } satisfies Partial<ProbeDeps> as ProbeDeps;
  const login = {
    user: "u",
    password: "",
    database: "shop",
    applicationName: "pgpool",
    parameter: "",
  };
  const connections = new MonitorConnections(deps, () => login, stop.signal, lifetimeMs);
  const query = <T>(run: (backend: Backend) => Promise<T>, timeoutMs = 60_000) =>
    connections.query(nodeId(0), { timeoutMs, signal: stop.signal }, run);
  const backend = () => query(async (each) => each);
  return { current, query, backend, [Symbol.dispose]: () => stop.abort() };
}

type Monitor = ReturnType<typeof setUp>;

test("queries share a connection until pgpool stops", async () => {
  const monitor = setUp();
  const first = await monitor.backend();
  expect(await monitor.backend()).toBe(first);
  expect(first.closed).toBe(false);
  monitor[Symbol.dispose]();
  expect(first.closed).toBe(true);
});

test.each<[string, (monitor: Monitor, backend: Backend) => unknown]>([
  ["an error", ({ query }) => expect(query(() => Promise.reject(new Error()))).rejects.toThrow()],
  [
    "a timeout",
    ({ query }) => expect(query(() => new Promise(() => {}), 1)).rejects.toThrow(ProbeTimeout),
  ],
  ["a reload", ({ current }) => Object.assign(current, { config: configOf("db1") })],
  ["the server closes it", (_, { conn }) => conn.destroy()],
])("the connection is replaced after %s", async (_, event) => {
  using monitor = setUp();
  const first = await monitor.backend();
  await event(monitor, first);
  expect(await monitor.backend()).not.toBe(first);
  expect(first.closed).toBe(true);
});

test("an idle connection is closed at the end of its lifetime", async () => {
  using monitor = setUp({ lifetimeMs: 20 });
  const first = await monitor.backend();
  await eventually(
    () => first.closed,
    (closed) => closed,
  );
  expect(await monitor.backend()).not.toBe(first);
});

test("concurrent queries use separate connections, and one is kept", async () => {
  using monitor = setUp();
  await monitor.backend();
  const backends = await Promise.all([monitor.backend(), monitor.backend()]);
  expect(backends.map(({ closed }) => closed).sort()).toEqual([false, true]);
});
