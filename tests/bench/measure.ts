/**
 * Measures CPU time and memory of a process tree by Linux's /proc, and reads the results of pgbench
 * and psql.
 */

import { spawn } from "node:child_process";
import {
  closeSync,
  mkdtempSync,
  openSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { mustRun, processTree } from "../cluster/harness/machine.ts";
import { cpuClockOf, ticksPerSecond } from "./cpu_clock.ts";
import { sampleOf, transactionsIn } from "./pgbench_log.ts";
import type { Sample } from "./table.ts";
import { type MeasuredSlice, TimeSlices } from "./time_slices.ts";

/**
 * The processor seconds of the tree below `pid` so far, with those of ended children as long as their
 * parent runs. The resolution is 10 ms.
 */
export function cpuSeconds(pid: number): number {
  return processTree(pid).reduce((sum, member) => sum + statSeconds(member, 14, 17), 0);
}

/** The processor seconds of the children of this process that have ended. */
export const endedChildrenSeconds = (): number => statSeconds(process.pid, 16, 17);

/** Returns a function that tells which share of their processor time since now these processes have spent outside of the kernel. */
function watchUserShare(roots: readonly number[]): () => number {
  const pids = roots.flatMap(processTree);
  const sum = (last: number) => pids.reduce((sum, pid) => sum + statSeconds(pid, 14, last), 0);
  const [userBefore, allBefore] = [sum(14), sum(15)];
  return () => (sum(14) - userBefore) / (sum(15) - allBefore);
}

/** The sum of these fields of proc(5)'s stat. Those from 14 to 17 are utime, stime, cutime and cstime. */
function statSeconds(pid: number, first: number, last: number): number {
  const stat = read(`/proc/${pid}/stat`);
  const fromThird = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
  const fields = fromThird.slice(first - 3, last - 2);
  return fields.reduce((sum, ticks) => sum + Number(ticks), 0) / ticksPerSecond;
}

/**
 * Megabytes that the tree holds: each page counted once however many processes share it (PSS),
 * which is what a machine has to provide.
 */
export const memoryMb = (pid: number): number => sumOfMb(pid, /^Pss:\s+(\d+)/m);

/** The same without pages of files, which are the executable's above all. */
export const ownMemoryMb = (pid: number): number => sumOfMb(pid, /^Pss_Anon:\s+(\d+)/m);

function sumOfMb(pid: number, line: RegExp): number {
  let kilobytes = 0;
  for (const member of processTree(pid)) {
    const rollup = read(`/proc/${member}/smaps_rollup`);
    kilobytes += Number(line.exec(rollup)?.[1] ?? 0);
  }
  return kilobytes / 1024;
}

/** Runs `work` and returns the most memory that the tree had meanwhile. */
export async function peakMemoryMb(
  pid: number | undefined,
  work: () => Promise<void>,
): Promise<number | undefined> {
  if (pid === undefined) return work().then(() => undefined);
  let peak = memoryMb(pid);
  const timer = setInterval(() => {
    peak = Math.max(peak, memoryMb(pid));
  }, 250);
  try {
    await work();
  } finally {
    clearInterval(timer);
  }
  return Math.max(peak, memoryMb(pid));
}

function read(path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch {
    return ""; // the process has ended meanwhile
  }
}

export type PgbenchOptions = {
  readonly env: Readonly<Record<string, string>>;
  readonly mode: "simple" | "extended" | "prepared";
  readonly clients: number;
  readonly seconds: number;
  /** A new connection for each transaction. */
  readonly reconnect?: boolean;
  /** The script; pgbench's own read by primary key is the default. */
  readonly script?: string;
  /** A directory for its log files, which are removed afterwards. */
  readonly dir: string;
  /** The processes whose time is measured with that of their children; undefined without a proxy. */
  readonly proxy: number | readonly number[] | undefined;
  /** The others that run in turns with it. */
  readonly turns?: TimeSlices | undefined;
};

/** It is ended by a signal before. */
const FOREVER = "100000";

/** Runs pgbench once. Throws when a client was aborted, as the rate would mean nothing. */
export async function pgbench(program: string, options: PgbenchOptions): Promise<Sample> {
  const { seconds, clients, turns = new TimeSlices(1) } = options;
  const threads = Math.min(2, clients);
  const dir = mkdtempSync(join(options.dir, "pgbench-"));
  const script = join(dir, "script.sql");
  if (options.script !== undefined) writeFileSync(script, options.script);
  const proxy = [options.proxy ?? []].flat();
  let ran: readonly MeasuredSlice[] = [];
  let userShare = Number.NaN;
  const output = await mustRun(
    [
      program,
      ...(options.script === undefined ? ["-S"] : ["-f", script]),
      ...["-n", "-M", options.mode, "-c", String(clients)],
      ...["-j", String(threads), "-T", FOREVER],
      ...["--log", `--log-prefix=${join(dir, "log")}`],
      ...(options.reconnect ? ["-C"] : []),
    ],
    {
      env: options.env,
      cwd: dir,
      deadlineMs: seconds * 10_000 + 60_000,
      onStart: async (child) => {
        if (child.pid === undefined) return;
        if (!options.reconnect) await untilItHasFiles(child.pid, clients + threads);
        const cpuClock = proxy.length === 0 ? undefined : cpuClockOf(...proxy);
        const userShareSince = watchUserShare(proxy);
        ran = await turns.take(child.pid, seconds * 1000, cpuClock);
        userShare = userShareSince();
        child.kill("SIGALRM"); // by which pgbench tells itself that its time is over
        child.kill("SIGCONT");
      },
    },
  );
  const transactions = transactionsIn(takeLog(dir));
  const sample = sampleOf(transactions, ran);
  // Only the transactions of a warm-up, which runs alone, may take longer than all turns.
  if (transactions.length === 0 || (options.turns !== undefined && sample.rate === 0))
    throw new Error(`pgbench did nothing:\n${output}`);
  return { ...sample, userUs: userShare * sample.cpuUs };
}

/** Waits until the process has opened so many files and sockets, or has ended, as it does at its deadline. */
async function untilItHasFiles(pid: number, count: number): Promise<void> {
  const standardFiles = 3;
  try {
    while (readdirSync(`/proc/${pid}/fd`).length < standardFiles + count) await Bun.sleep(5);
  } catch {}
}

/** Returns the logs of all of pgbench's threads, and removes their directory. */
function takeLog(dir: string): string {
  const logs = readdirSync(dir).filter((name) => name.startsWith("log"));
  const text = logs.map((name) => readFileSync(join(dir, name), "utf8")).join("");
  rmSync(dir, { recursive: true });
  return text;
}

/** Runs psql with files as input and output, so that no byte passes through this process. */
export function psqlSeconds(
  program: string,
  sql: string,
  options: {
    readonly env: Readonly<Record<string, string>>;
    readonly input?: string;
    readonly output?: string;
  },
): Promise<number> {
  const { PATH = "" } = process.env;
  const input = openSync(options.input ?? "/dev/null", "r");
  const output = openSync(options.output ?? "/dev/null", "w");
  const start = performance.now();
  return new Promise((resolve, reject) => {
    const child = spawn(program, ["-XqAt", "-v", "ON_ERROR_STOP=1", "-c", sql], {
      env: { PATH, LANG: "C", ...options.env },
      stdio: [input, output, "inherit"],
    });
    closeSync(input);
    closeSync(output);
    child.once("error", reject);
    child.once("exit", (code) => {
      if (code === 0) resolve((performance.now() - start) / 1000);
      else reject(new Error(`psql exited with ${code} for: ${sql}`));
    });
  });
}
