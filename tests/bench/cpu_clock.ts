/** Reads the CPU time of other processes, and of the whole machine. */
import { dlopen, FFIType, ptr } from "bun:ffi";
import { readFileSync } from "node:fs";
import { processTree } from "../cluster/harness/machine.ts";

export const ticksPerSecond = 100; // USER_HZ, which is 100 on every Linux

/** The seconds in which the cores have worked so far, in steps of 10 ms. */
export function machineSeconds(): number {
  const [line = ""] = readFileSync("/proc/stat", "latin1").split("\n", 1);
  const [, user = 0, nice = 0, system = 0, , , irq = 0, softirq = 0] = line.split(/ +/).map(Number);
  return (user + nice + system + irq + softirq) / ticksPerSecond;
}

const open = () =>
  dlopen("libc.so.6", {
    clock_getcpuclockid: { args: [FFIType.i32, FFIType.ptr], returns: FFIType.i32 },
    clock_gettime: { args: [FFIType.i32, FFIType.ptr], returns: FFIType.i32 },
  }).symbols;
let libc: ReturnType<typeof open> | undefined;

/**
 * Returns a function that tells the processor seconds so far of these processes and the children that they have now.
 * It is exact to the nanosecond, where /proc has steps of 10 ms.
 */
export function cpuClockOf(...pids: readonly number[]): () => number {
  const clocks = pids.flatMap(processTree).map(clockOf);
  return () => clocks.reduce((sum, clock) => sum + clock(), 0);
}

/** The clock stands still when the process has ended. */
function clockOf(pid: number): () => number {
  libc ??= open();
  const { clock_getcpuclockid, clock_gettime } = libc;
  const id = new Int32Array(1);
  if (clock_getcpuclockid(pid, ptr(id)) !== 0) return () => 0;
  const time = new BigInt64Array(2);
  return () => {
    clock_gettime(id[0] as number, ptr(time));
    return Number(time[0]) + Number(time[1]) / 1e9;
  };
}
