import { expect, test } from "bun:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Log } from "../../../core/base/ports.ts";
import { nodeId } from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import { Controller } from "../../../proxy/failover/controller.ts";
import { StandbyVerifier } from "../../../proxy/failover/replication/standby_verifier.ts";

const log: Log = { enabled: () => false, write() {}, as: () => log };
const text = "backend_hostname0 = 'primary'\nbackend_hostname1 = 'standby'\nbackend_port1 = 5432";
const { backends } = loadConfig({
  file: "/pgpool.conf",
  readFile: (path) => (path === "/pgpool.conf" ? text : undefined),
  osHostname: "localhost",
}).config;

test("startup waits for a verification that a busy machine delays", async () => {
  const controller = new Controller({
    mode: "streaming_replication",
    backends,
    log,
    clock: () => 0,
    store: { path: "/pgpool_status", read: () => undefined, write() {}, remove() {} },
  });
  controller.setPrimary(nodeId(0));
  const replayed = { status: "replayed", serverId: "standby", peer: { kind: "unix" } };
  const verifier = new StandbyVerifier({
    controller,
    log,
    signal: new AbortController().signal,
    isEnabled: () => true,
    withNode: <T>(node: number) => sleep(700, (node === 0 ? [] : replayed) as T),
    mayWrite: async () => true,
    onVerified: async () => {},
    onDiverged() {},
  });
  verifier.require(nodeId(1));
  expect(controller.state.nodes[1]?.isUnverified).toBe(true);
  await verifier.start();
  expect(controller.state.nodes[1]?.isUnverified).toBeUndefined();
});
