/**
 * The steps of `pgpool setup`: writing files, and creating, copying and starting clusters. All
 * program output goes to pgpool_setup.log.
 */
import {
  appendFileSync,
  chmodSync,
  chownSync,
  copyFileSync,
  existsSync,
  linkSync,
  mkdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { replicates } from "../../core/base/state.ts";
import { recoveryFunctionsSql } from "../../core/failover/recovery/recovery_functions.ts";
import { classicNames } from "../cli/classic_names.ts";
import { CommandFailure } from "../cli/failure.ts";
import { SqlClient } from "../cli/sql_client.ts";
import {
  baseBackupScript,
  dataDir,
  firstStageName,
  postgresSettings,
  postgresSettingsName,
  remoteStartScript,
  type SetupPlan,
  scriptSettings,
  secondStageName,
  standbySettings,
  standbySettingsName,
} from "./files.ts";
import { type Owner, runAs } from "./owner.ts";
import { findPostgres, type PostgresInstall } from "./postgres_finder.ts";
import { sampleScripts } from "./sample_scripts.ts";

/** The installation directory, the user who runs the servers, and the abort signal. */
export type SetupContext = {
  readonly dir: string;
  readonly owner: Owner;
  readonly signal: AbortSignal;
};

export const logPath = (context: SetupContext): string => join(context.dir, "pgpool_setup.log");

/** Writes a file owned by the server user. */
export function writeFile(context: SetupContext, path: string, text: string, mode = 0o644): void {
  writeFileSync(path, text, { mode });
  chmodSync(path, mode);
  chownToOwner(context, path);
}

export function makeDir(context: SetupContext, path: string): void {
  mkdirSync(path, { recursive: true });
  chownToOwner(context, path);
}

export function chownToOwner({ owner }: SetupContext, path: string): void {
  if (owner.switchesUser) chownSync(path, owner.uid, owner.gid);
}

/** Runs a program as the owner, with its output in the log. Rejects when it fails. */
export async function runOrThrow(
  context: SetupContext,
  argv: readonly [string, ...string[]],
): Promise<string> {
  const { exitCode, output } = await tryRun(context, argv);
  if (exitCode === 0) return output;
  throw new CommandFailure(`${argv.slice(0, 4).join(" ")} … failed with exit code ${exitCode}`, {
    detail: output.trim().split("\n").slice(-5).join(" "),
    exitCode: 1,
  });
}

export async function tryRun(context: SetupContext, argv: readonly [string, ...string[]]) {
  context.signal.throwIfAborted();
  const result = await runAs(context.owner, argv, { cwd: context.dir, signal: context.signal });
  appendFileSync(logPath(context), `$ ${argv.join(" ")}\n${result.output}\n`);
  return result;
}

/** Polls until `condition` returns true. Rejects on timeout, with its last error. */
export async function waitFor(
  what: string,
  condition: () => Promise<boolean>,
  options: { readonly timeoutMs: number; readonly signal?: AbortSignal },
): Promise<void> {
  const deadline = performance.now() + options.timeoutMs;
  for (;;) {
    let last = "";
    try {
      if (await condition()) return;
    } catch (error) {
      if (error instanceof CommandFailure) throw error;
      last = error instanceof Error ? error.message : String(error);
    }
    if (performance.now() >= deadline) {
      const detail = last === "" ? {} : { detail: last };
      throw new CommandFailure(
        `timed out after ${options.timeoutMs / 1000} s waiting for ${what}`,
        {
          ...detail,
          exitCode: 1,
        },
      );
    }
    await delay(100, undefined, options.signal === undefined ? {} : { signal: options.signal });
  }
}

/**
 * Finds a PostgreSQL that the owner can run. `print` announces an installation if one is needed.
 */
export async function choosePostgres(
  context: SetupContext,
  print: (line: string) => void,
): Promise<PostgresInstall> {
  const found = await findPostgres({ print, signal: context.signal });
  const runs = await tryRun(context, ["test", "-x", join(found.bin, "initdb")]);
  if (runs.exitCode === 0) return found;
  throw new CommandFailure(`user "${context.owner.name}" cannot run ${found.bin}/initdb`, {
    hint: "Set PGBIN to a directory that this user can access.",
    exitCode: 1,
  });
}

/**
 * Returns a directory with a `pgpool` that the owner can run, and its symlinks: that of `binary`,
 * or else a new one. Scripts rely on the name `pgpool`. Compiles one if `binary` is undefined.
 */
export async function choosePgpool(
  context: SetupContext,
  binary: string | undefined,
): Promise<string> {
  if (binary?.endsWith("/pgpool") && existsSync(join(dirname(binary), "pcp_node_info"))) {
    if ((await tryRun(context, ["test", "-x", binary])).exitCode === 0) return dirname(binary);
  }
  const bin = join(context.dir, "bin");
  makeDir(context, bin);
  if (binary === undefined) await compile(context, join(bin, "pgpool"));
  else linkOrCopy(binary, join(bin, "pgpool"));
  for (const name of classicNames) symlinkSync("pgpool", join(bin, name));
  return bin;
}

/** Runs as the invoking user, since the owner may be unable to read the sources. */
async function compile(context: SetupContext, outfile: string): Promise<void> {
  const script = join(dirname(process.argv[1] ?? "."), "../build.ts");
  const owner = { ...context.owner, switchesUser: false };
  await runOrThrow({ ...context, owner }, [process.execPath, script, `--outfile=${outfile}`]);
}

function linkOrCopy(from: string, to: string): void {
  try {
    linkSync(from, to); // quicker than a copy of a hundred megabytes
  } catch {
    copyFileSync(from, to); // another file system
  }
}

/** Runs initdb. Settings go in a file that postgresql.conf includes. */
export async function createCluster(
  context: SetupContext,
  plan: SetupPlan,
  node: number,
): Promise<void> {
  const data = dataDir(plan, node);
  await runOrThrow(context, [
    join(plan.postgresBin, "initdb"),
    ...["-D", data, "-U", plan.user, "-A", "trust"],
    ...["--no-locale", "-E", "UTF_8", "--data-checksums", "--no-sync"],
  ]);
  const includes = [postgresSettingsName, standbySettingsName];
  const text = includes.map((name) => `include_if_exists = '${name}'\n`).join("");
  appendFileSync(join(data, "postgresql.conf"), `\n# This test installation.\n${text}`);
  writeClusterFiles(context, plan, node);
  for (const [name, text] of recoveryScripts(plan))
    writeFile(context, join(data, name), text, 0o755);
  writeFile(context, join(data, "scripts.conf"), scriptSettings(plan));
}

/** The scripts of online recovery, by name. The second stage is always that of samples/. */
function recoveryScripts(plan: SetupPlan): readonly (readonly [string, string])[] {
  const { useSamples } = plan;
  const first = replicates(plan) ? "replication_mode_recovery_1st_stage" : "recovery_1st_stage";
  const second = sampleScripts.replication_mode_recovery_2nd_stage;
  return [
    [firstStageName(plan), useSamples ? sampleScripts[first] : baseBackupScript(plan)],
    ...(replicates(plan) ? [[secondStageName(plan), second] as const] : []),
    [
      "pgpool_remote_start",
      useSamples ? sampleScripts.pgpool_remote_start : remoteStartScript(plan),
    ],
  ];
}

function writeClusterFiles(context: SetupContext, plan: SetupPlan, node: number): void {
  const path = join(dataDir(plan, node), postgresSettingsName);
  writeFile(context, path, postgresSettings(plan, node), 0o600);
}

/** Starts a cluster and waits until it accepts connections. */
export async function startCluster(
  context: SetupContext,
  plan: SetupPlan,
  node: number,
): Promise<void> {
  const log = join(plan.dir, "log", `data${node}.log`);
  const data = dataDir(plan, node);
  const start = ["-D", data, "-w", "-l", log, "start"] as const;
  const { exitCode } = await tryRun(context, [join(plan.postgresBin, "pg_ctl"), ...start]);
  if (exitCode === 0) return;
  throw new CommandFailure(`data${node} did not start`, {
    detail: lastLines(log, /WARNING|ERROR|FATAL|could not/),
    exitCode: 1,
  });
}

/** The last three matching log lines, joined. Undefined if none match. */
export function lastLines(path: string, pattern: RegExp): string | undefined {
  const text = existsSync(path) ? readFileSync(path, "utf8") : "";
  const found = text.split("\n").filter((line) => pattern.test(line));
  return found.length === 0 ? undefined : found.slice(-3).join(" ");
}

/** Stops a cluster at once (mode immediate), if it runs. */
export async function stopCluster(
  context: SetupContext,
  plan: SetupPlan,
  node: number,
): Promise<void> {
  const data = dataDir(plan, node);
  if (!existsSync(join(data, "postmaster.pid"))) return;
  await tryRun(context, [join(plan.postgresBin, "pg_ctl"), "-D", data, "-m", "immediate", "stop"]);
}

function connectTo(plan: SetupPlan, port: number, database = "postgres") {
  return SqlClient.connect(
    { host: "127.0.0.1", port },
    { user: plan.user, database, applicationName: "pgpool_setup" },
  );
}

/**
 * Creates the `test` database, the user's password and the online recovery functions, using the
 * extension if available.
 */
export async function populateCluster(plan: SetupPlan, node: number): Promise<void> {
  const sql = await connectTo(plan, plan.postgresPorts[node] ?? 0);
  try {
    await sql.query("CREATE DATABASE test");
    await sql.query(`ALTER ROLE "${plan.user}" PASSWORD '${plan.user}'`);
  } finally {
    sql.close();
  }
  const template = await connectTo(plan, plan.postgresPorts[node] ?? 0, "template1");
  try {
    const wanted = "name IN ('pgpool_recovery', 'pgpool_regclass')";
    const { rows } = await template.query(
      `SELECT name FROM pg_available_extensions WHERE ${wanted}`,
    );
    for (const [name] of rows) await template.query(`CREATE EXTENSION IF NOT EXISTS ${name}`);
    const extension = rows.some(([name]) => name === "pgpool_recovery");
    if (!extension) await template.query(recoveryFunctionsSql);
  } finally {
    template.close();
  }
}

/** Replicates all tables of the database `test`. Each table must be created on every server. */
export async function subscribe(plan: SetupPlan): Promise<void> {
  const [publisher = 0, ...subscribers] = plan.postgresPorts;
  const on = async (port: number, text: string) => {
    const sql = await connectTo(plan, port, "test");
    await sql.query(text).finally(() => sql.close());
  };
  await on(publisher, "CREATE PUBLICATION pgpool_test FOR ALL TABLES");
  const source = `host=localhost port=${publisher} dbname=test user=${plan.user}`;
  for (const [at, port] of subscribers.entries()) {
    await on(
      port,
      `CREATE SUBSCRIPTION pgpool_test_${at + 1} CONNECTION '${source}' PUBLICATION pgpool_test`,
    );
  }
}

/**
 * Checks the output, because pcp_recovery_node exits with 0 even if the server reports an error.
 */
export async function recoverNode(
  context: SetupContext,
  plan: SetupPlan,
  node: number,
): Promise<void> {
  const call = `${plan.pgpoolBin}/pcp_recovery_node -w -h localhost -p ${plan.pcpPort} -U ${plan.user}`;
  const output = await runOrThrow(context, [
    "sh",
    "-c",
    `PCPPASSFILE=${plan.dir}/pcppass ${call} -n ${node}`,
  ]);
  if (output.includes("Command Successful")) return;
  const log = join(plan.dir, "log", `data${node}.log`);
  throw new CommandFailure(`data${node} could not be recovered`, {
    detail:
      `${output.trim().replaceAll("\n", " ")} ${lastLines(log, /FATAL|could not/) ?? ""}`.trim(),
    exitCode: 1,
  });
}

/** Copies the running primary (node 0) into a standby, which is not started yet. */
export async function createStandby(
  context: SetupContext,
  plan: SetupPlan,
  node: number,
): Promise<void> {
  const baseBackup = join(plan.postgresBin, "pg_basebackup");
  if (plan.useSlots) {
    const sql = await connectTo(plan, plan.postgresPorts[0] ?? 0);
    await sql
      .query(`SELECT pg_create_physical_replication_slot('server${node}')`)
      .finally(() => sql.close());
  }
  if (existsSync(baseBackup)) {
    await runOrThrow(context, [
      baseBackup,
      ...["-h", "localhost", "-p", String(plan.postgresPorts[0]), "-U", plan.user],
      ...["-D", dataDir(plan, node), "-X", "stream", "-c", "fast", "--no-sync"],
    ]);
  } else {
    await copyPrimary(context, plan, node);
  }
  const data = dataDir(plan, node);
  writeClusterFiles(context, plan, node);
  writeFile(context, join(data, standbySettingsName), standbySettings(plan, node), 0o600);
  writeFile(context, join(data, "standby.signal"), "", 0o600);
}

/** Copies the files between pg_backup_start and pg_backup_stop, for installations without pg_basebackup. */
async function copyPrimary(context: SetupContext, plan: SetupPlan, node: number): Promise<void> {
  const data = dataDir(plan, node);
  const sql = await connectTo(plan, plan.postgresPorts[0] ?? 0);
  try {
    await sql.query(`SELECT pg_backup_start('pgpool_setup', true)`);
    await copyLiveFiles(context, dataDir(plan, 0), data);
    const label = await sql.value("SELECT labelfile FROM pg_backup_stop(false)");
    writeFile(context, join(data, "backup_label"), label ?? "", 0o600);
  } finally {
    sql.close();
  }
  for (const name of ["postmaster.pid", "postmaster.opts"])
    rmSync(join(data, name), { force: true });
}

/** Files may be removed while they are copied, which PostgreSQL's recovery allows for. */
async function copyLiveFiles(context: SetupContext, from: string, to: string): Promise<void> {
  const { exitCode, output } = await tryRun(context, ["cp", "-a", from, to]);
  const problems = output.split("\n").filter((line) => line !== "");
  if (exitCode === 0 || problems.every((line) => line.includes("No such file"))) return;
  throw new CommandFailure(`copying ${from} failed`, { detail: problems[0], exitCode: 1 });
}

/** Resolves when every standby streams from the primary and has replayed all WAL. */
export async function waitForStreaming(context: SetupContext, plan: SetupPlan): Promise<void> {
  const standbys = plan.postgresPorts.length - 1;
  const sql = await connectTo(plan, plan.postgresPorts[0] ?? 0);
  const caughtUp =
    "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn >= sent_lsn";
  try {
    await waitFor(
      "the standbys to stream",
      async () => Number(await sql.value(caughtUp)) >= standbys,
      { timeoutMs: 60_000, signal: context.signal },
    );
  } finally {
    sql.close();
  }
}
