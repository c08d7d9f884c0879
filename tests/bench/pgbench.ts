/** Runs pgbench and reads its transaction log. */
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { mustRun, pause, Scope } from "../cluster/harness/machine.ts";
import { CLIENTS, type DeployedWorkload, type Workload } from "./workloads.ts";

/** Writes the scripts to `dir` and returns the arguments that run them. */
export function scriptArguments(dir: string, { protocol, scripts }: Workload): string[] {
  const files = scripts.flatMap((script, n) => {
    const path = join(dir, `${n}.sql`);
    writeFileSync(path, script);
    return ["-f", path];
  });
  return ["-n", "-M", protocol, ...files];
}

type Command<W extends Workload> = {
  readonly program: string;
  readonly url: string;
  readonly workload: W;
  readonly seconds: number;
};

/**
 * Calls `sample` once all clients have logged in, and again `seconds` later. TLS handshakes and
 * SCRAM would otherwise dominate the CPU time of a short run.
 */
export async function sampleSteadyState<T>(
  { program, url, workload, seconds }: Command<DeployedWorkload>,
  sample: () => T,
): Promise<{ before: T; after: T; transactions: LoggedTransaction[] }> {
  await using scope = new Scope();
  const logDir = scope.makeDir("transactions");
  const args = [
    ...[`-c${workload.clients}`, `-T${seconds + 120}`, "--progress=1", "--log"],
    // A login blocks its pgbench thread.
    ...(workload.reconnects ? ["--connect", `-j${workload.clients}`] : ["-j2"]),
    ...(workload.rate === undefined ? [] : [`--rate=${workload.rate}`]),
    ...scriptArguments(scope.dir, workload),
  ];
  const logPath = join(scope.dir, "pgbench.log");
  const pgbench = scope.start({
    name: "pgbench",
    argv: [program, ...args, url],
    cwd: logDir,
    logPath,
  });
  await pgbench.untilReady(async () => /progress: \S+ s, [1-9]/.test(pgbench.log()));
  const before = sample();
  await pause(seconds * 1000);
  const after = sample();
  // pgbench implements -T with SIGALRM, so this ends the run normally.
  if ((await pgbench.stop("SIGALRM")) !== "exit 0") throw new Error(pgbench.log());
  return { before, after, transactions: readTransactionLogs(logDir) };
}

/** Measures a whole run, including each client's first executions. */
export async function runLogged({
  program,
  url,
  workload,
  seconds,
}: Command<Workload>): Promise<{ rate: number; transactions: LoggedTransaction[] }> {
  await using scope = new Scope();
  const logDir = scope.makeDir("transactions");
  // A thread per client, because preparing a statement blocks it until the pool has a connection.
  const args = [
    `-c${CLIENTS}`,
    `-j${CLIENTS}`,
    `-T${seconds}`,
    ...scriptArguments(scope.dir, workload),
  ];
  const logging = ["--log", `--log-prefix=${join(logDir, "log")}`];
  const output = await mustRun([program, ...args, ...logging, url], {
    deadlineMs: (seconds + 60) * 1000,
  });
  const rate = Number(/^tps = ([\d.]+)/m.exec(output)?.[1]);
  return { rate, transactions: readTransactionLogs(logDir) };
}

const readTransactionLogs = (dir: string): LoggedTransaction[] =>
  readdirSync(dir).flatMap((file) => parseTransactionLog(readFileSync(join(dir, file), "utf8")));

export type LoggedTransaction = {
  readonly script: number;
  /** Milliseconds since the Unix epoch. */
  readonly endedAt: number;
  /** Excludes the schedule lag of `--rate`. */
  readonly latencyMs: number;
};

export function parseTransactionLog(text: string): LoggedTransaction[] {
  const lines = text.split("\n").filter(Boolean);
  return lines.map((line) => {
    const fields = line.split(" ").map(Number);
    const [, , elapsedUs = 0, script = 0, epoch = 0, epochUs = 0, lagUs = 0] = fields;
    const endedAt = epoch * 1000 + epochUs / 1000;
    return { script, endedAt, latencyMs: (elapsedUs - lagUs) / 1000 };
  });
}
