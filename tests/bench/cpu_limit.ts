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
  readonly #isV1 = existsSync(join(V1_ROOT, "cpu.cfs_quota_us"));
  readonly #periodUs: number;

  /** `share` is a fraction of one core. */
  constructor(share: number) {
    const name = `pgpool-bench-${process.pid}-${CpuLimit.#count++}`;
    this.#dir = join(this.#isV1 ? V1_ROOT : V2_ROOT, name);
    this.#periodUs = Math.round(QUOTA_US / share);
    try {
      if (!this.#isV1 && !hasCpuController()) throw new Error(`no cpu controller in ${V2_ROOT}`);
      mkdirSync(this.#dir);
      // Only an empty group can be removed. A scope's own exit handler stops its processes first.
      process.once("exit", () => this.#remove());
      this.setEnabled(true);
    } catch (error) {
      throw new CpuLimitUnavailable((error as Error).message);
    }
  }

  setEnabled(isEnabled: boolean): void {
    const files = this.#isV1
      ? { "cpu.cfs_period_us": this.#periodUs, "cpu.cfs_quota_us": isEnabled ? QUOTA_US : -1 }
      : { "cpu.max": `${isEnabled ? QUOTA_US : "max"} ${this.#periodUs}` };
    for (const [name, value] of Object.entries(files))
      writeFileSync(join(this.#dir, name), `${value}`);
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
