/**
 * `pgpool upgrade` replaces the running server with this binary, on the same sockets. The old
 * process serves its clients until they disconnect. See requests.ts (old process) and
 * predecessor.ts (new process) in cmd/server/upgrade.
 */
import { chownSync, lstatSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { productVersion } from "../../core/base/version.ts";
import { CommandFailure } from "../cli/failure.ts";
import { runningPidFile, setFlag } from "../cli/load_config.ts";
import { type Command, defineCommand, usageError } from "../cli/options.ts";
import { isAlive, readPidFile } from "../cli/pid_file.ts";
import { selfCommand } from "../cli/self.ts";
import {
  requestPath,
  type UpgradeRequest,
  type UpgradeResponse,
  upgradeRequest,
} from "../server/upgrade/requests.ts";
import { withInitConfig } from "./implied_server.ts";
import { serverFlags, validateFiles } from "./pgpool.ts";

const flags = {
  "config-file": serverFlags["config-file"],
  set: { ...setFlag, brief: "set pid_file_name, if the server was started with it" },
  help: { short: "h", brief: "print this help", group: "Common" },
} as const;

export const upgradeCommand: Command<typeof flags> = defineCommand({
  name: "upgrade",
  brief: "restart without dropping clients",
  usage: ["[-f FILE]"],
  flags,
  notes: `A new process loads the configuration and takes over the listening sockets and the pid file. The old
process exits when its last client disconnects. If the new one fails to start, the old one continues.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(given, operands, call) {
    const [extra] = operands;
    if (extra !== undefined)
      return usageError(upgradeCommand, call, `unexpected argument "${extra}"`);
    const values = await withInitConfig(given);
    const pidFile = runningPidFile(values);
    const found = readPidFile(pidFile);
    if (found.kind !== "running") {
      const detail = `no running process found in ${pidFile}`;
      throw new CommandFailure("pgpool is not running", { detail, exitCode: 1 });
    }
    const { pid } = found;
    if (!(await validateFiles(values, pid, call))) {
      call.err("Upgrade canceled; the running pgpool is unchanged.\n");
      return 1;
    }
    const response = await requestUpgrade(pidFile, pid);
    if (response.kind === "failed") {
      throw new CommandFailure("the new process did not start; the old one is still running", {
        detail: response.why,
        hint: "See the pgpool log for details.",
        exitCode: 1,
      });
    }
    const { clients } = response;
    const rest = clients === 1 ? "its client" : `its ${clients} clients`;
    const end = clients === 0 ? "is exiting" : `is draining ${rest}`;
    call.out(`process ${response.pid} has taken over from ${pid}, which ${end}\n`);
    return 0;
  },
});

const FIRST_RESPONSE_TIMEOUT_MS = 10_000;
const POLL_MS = 50;

async function requestUpgrade(
  pidFile: string,
  pid: number,
): Promise<Exclude<UpgradeResponse, { readonly kind: "starting" }>> {
  const path = requestPath(pidFile);
  const request: UpgradeRequest = { program: selfCommand(), version: productVersion };
  rmSync(path, { force: true });
  try {
    writeFileSync(path, JSON.stringify(request), { flag: "wx", mode: 0o600 });
    const { uid, gid } = lstatSync(pidFile);
    chownSync(path, uid, gid);
    process.kill(pid, "SIGUSR2");
    const deadline = performance.now() + FIRST_RESPONSE_TIMEOUT_MS;
    for (;;) {
      await delay(POLL_MS);
      // Check before reading the file: a process without clients exits right after responding.
      const hasExited = !isAlive(pid);
      const response = readResponse(path);
      if (response !== undefined && response.kind !== "starting") return response;
      if (hasExited) return { kind: "failed", why: `process ${pid} has exited` };
      if (response === undefined && performance.now() > deadline) {
        return {
          kind: "failed",
          why: `process ${pid} did not respond to the upgrade request: restart it`,
        };
      }
    }
  } finally {
    rmSync(path, { force: true });
  }
}

/** Undefined until the response is completely written. */
function readResponse(path: string): UpgradeResponse | undefined {
  try {
    return upgradeRequest.parse(JSON.parse(readFileSync(path, "utf8"))).answer;
  } catch {
    return undefined;
  }
}
