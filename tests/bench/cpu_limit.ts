/** Limits the CPU time of a running process tree with a control group (v1 or v2). */
import { existsSync, mkdirSync, readFileSync, rmdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { processTree } from "../cluster/harness/machine.ts";

/** The kernel's minimum. A short period keeps throttling from dominating the latency. */
const QUOTA_US = 1000;
const EXIT_TIMEOUT_MS = 10_000;
const V1_ROOT = "/sys/fs/cgroup/cpu";
const V2_ROOT = "/sys/fs/cgroup";

export class CpuLimitUnavailable extends Error {}

export class CpuLimit {
  static #count = 0;
  readonly #dir: string;

  /** `share` is a fraction of one core. */
  constructor(share: number) {
    const isV1 = existsSync(join(V1_ROOT, "cpu.cfs_quota_us"));
    const dir = join(isV1 ? V1_ROOT : V2_ROOT, `pgpool-bench-${process.pid}-${CpuLimit.#count++}`);
    const periodUs = Math.round(QUOTA_US / share);
    const files = isV1
      ? { "cpu.cfs_period_us": periodUs, "cpu.cfs_quota_us": QUOTA_US }
      : { "cpu.max": `${QUOTA_US} ${periodUs}` };
    this.#dir = dir;
    try {
      if (!isV1 && !hasCpuController()) throw new Error(`no cpu controller in ${V2_ROOT}`);
      mkdirSync(dir);
      // Only an empty group can be removed. A scope's own exit handler stops its processes first.
      process.once("exit", () => this.#remove());
      for (const [name, value] of Object.entries(files)) writeFileSync(join(dir, name), `${value}`);
    } catch (error) {
      throw new CpuLimitUnavailable((error as Error).message);
    }
  }

  /** Later children inherit the group. */
  add(root: number): void {
    const enter = (pid: number) => writeFileSync(join(this.#dir, "cgroup.procs"), `${pid}`);
    enter(root);
    for (const pid of processTree(root)) {
      try {
        enter(pid);
      } catch (error) {
        if ((error as NodeJS.ErrnoException).code !== "ESRCH") throw error;
      }
    }
  }

  #remove(): void {
    // Killed processes may still be exiting.
    const deadline = performance.now() + EXIT_TIMEOUT_MS;
    const members = join(this.#dir, "cgroup.procs");
    while (readFileSync(members, "utf8") !== "" && performance.now() < deadline) Bun.sleepSync(20);
    rmdirSync(this.#dir);
  }
}

function hasCpuController(): boolean {
  const path = join(V2_ROOT, "cgroup.subtree_control");
  return existsSync(path) && readFileSync(path, "utf8").split(/\s/).includes("cpu");
}
