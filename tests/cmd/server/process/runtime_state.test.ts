import { afterAll, expect, test } from "bun:test";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { writePidFile } from "../../../../cmd/cli/pid_file.ts";
import {
  RuntimeStateFile,
  readRuntimeState,
} from "../../../../cmd/server/process/runtime_state.ts";
import { statusStore } from "../../../../cmd/server/process/status_store.ts";
import type { Log } from "../../../../core/base/ports.ts";
import { type NodeStatus, nodeId } from "../../../../core/base/state.ts";
import { Controller } from "../../../../proxy/failover/controller.ts";
import { configOf } from "../../../proxy/routing/rules.ts";

const dir = mkdtempSync(join(tmpdir(), "runtime-state-"));
afterAll(() => rmSync(dir, { recursive: true }));
const log: Log = { enabled: () => false, write() {}, as: () => log };

function restart() {
  const { config } = configOf({});
  const pidFile = join(mkdtempSync(join(dir, "run-")), "pid");
  const files = { hbaFile: "", pcpFile: "" };
  const file = new RuntimeStateFile(pidFile, files, config, statusStore(join(dir, "detached")));
  writePidFile(pidFile);
  const controller = new Controller({
    mode: "streaming_replication",
    backends: config.backends,
    store: statusStore(join(dir, "status")),
    log,
    clock: Date.now,
  });
  controller.loadStatus(false);
  file.recordCluster(controller.state);
  return {
    byOperator: readRuntimeState(pidFile, process.pid)?.detached.map((node) => node.byOperator),
    setStatus(id: number, status: NodeStatus, byOperator: boolean) {
      controller.change({ statuses: new Map([[nodeId(id), status]]), byOperator });
      controller.saveStatus();
      file.recordCluster(controller.state);
    },
  };
}

test("a detach by an operator survives restarts until the node is attached", () => {
  const first = restart();
  first.setStatus(1, "down", true);
  first.setStatus(2, "down", false);
  expect(restart().byOperator).toEqual([true, false]);

  const third = restart();
  expect(third.byOperator).toEqual([true, false]);
  third.setStatus(1, "up", false);
  third.setStatus(1, "down", false);
  expect(restart().byOperator).toEqual([false, false]);
});
