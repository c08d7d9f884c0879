/** Reads the CPU time and memory of a process tree from Linux's /proc. */
import { readFileSync } from "node:fs";
import { processTree } from "../cluster/harness/machine.ts";

const TICKS_PER_SECOND = 100;

/** User and system time, including that of children that have exited. */
export const cpuSeconds = (pid: number): number =>
  sumOverTree(pid, "stat", (stat) => {
    // The command name may contain spaces. The slice is utime, stime, cutime and cstime.
    const fields = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
    return fields.slice(11, 15).reduce((sum, ticks) => sum + Number(ticks), 0) / TICKS_PER_SECOND;
  });

/** Proportional set size (PSS), which counts a shared page only once. */
export const memoryMb = (pid: number): number => smapsMb(pid, /^Pss:\s+(\d+)/m);

/** PSS without shared memory and file-backed pages, such as the executable. */
export const anonymousMemoryMb = (pid: number): number => smapsMb(pid, /^Pss_Anon:\s+(\d+)/m);

export const rssMb = (pid: number): number => statusMb(pid, /^VmRSS:\s+(\d+)/m);

/** The kernel's high-water mark, which misses no short peak. */
export const peakRssMb = (pid: number): number => statusMb(pid, /^VmHWM:\s+(\d+)/m);

/** Waits until memory stops shrinking. An idle pgpool collects garbage within twelve seconds. */
export async function settledMemoryMb(pid: number): Promise<number> {
  let lowest = anonymousMemoryMb(pid);
  for (let stableSeconds = 0; stableSeconds < 15; stableSeconds++) {
    await Bun.sleep(1000);
    const current = anonymousMemoryMb(pid);
    if (current < lowest - 1) stableSeconds = 0;
    lowest = Math.min(lowest, current);
  }
  return lowest;
}

const statusMb = (pid: number, field: RegExp): number =>
  sumOverTree(pid, "status", (text) => Number(field.exec(text)?.[1] ?? 0) / 1024);

const smapsMb = (pid: number, field: RegExp): number =>
  sumOverTree(pid, "smaps_rollup", (text) => Number(field.exec(text)?.[1] ?? 0) / 1024);

const sumOverTree = (root: number, file: string, parse: (text: string) => number): number =>
  processTree(root).reduce((sum, pid) => sum + parse(read(`/proc/${pid}/${file}`)), 0);

function read(path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch {
    return ""; // the process has exited
  }
}
