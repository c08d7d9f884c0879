/** Controls the local PostgreSQL server, with the options that it was last started with. */
import { existsSync, readlinkSync, realpathSync, rmSync } from "node:fs";
import { dirname, join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { isAlive, parsePid } from "../cli/pid_file.ts";
import { entriesOf, isInside, readOptional, writeDurably } from "./files.ts";
import { errorOutput, type Programs } from "./programs.ts";

const DEBIAN_CONFIG_ROOT = "/etc/postgresql";
const RED_HAT_DATA_ROOT = "/var/lib/pgsql";
const LOG_LINES = 5;
/** On the command line, these would override postgresql.auto.conf. */
const STANDBY_OPTION =
  /^(?:--|-c)?(primary[_-]conninfo|primary[_-]slot[_-]name|recovery[_-]target[_-]timeline)=/;

/** Parses postmaster.opts. */
export function lastCommandLine(directory: string): {
  readonly bindir: string;
  readonly args: readonly string[];
} {
  const text = readOptional(join(directory, "postmaster.opts")).trimEnd();
  const [program = "", ...args] = text.replace(/"$/, "").split(/"? "/);
  return { bindir: program && dirname(program), args };
}

const isSamePath = (path: string | undefined, realPath: string): boolean =>
  !!path && existsSync(path) && realpathSync(path) === realPath;

export function isRunning(directory: string): boolean {
  const [first = "", path] = readOptional(join(directory, "postmaster.pid")).split("\n");
  const pid = parsePid(first);
  // A copied directory has the pid file of another server.
  if (pid === undefined || !isSamePath(path, directory)) return false;
  // A restarted container reuses the postmaster's pid for its entrypoint.
  if (pid === process.pid || pid === process.ppid) return false;
  return runsProgram(pid, /post(gres|master)/) && mayRunIn(pid, directory);
}

/** After a reboot, the pid may belong to another cluster's postmaster. */
function mayRunIn(pid: number, directory: string): boolean {
  try {
    return readlinkSync(`/proc/${pid}/cwd`) === directory;
  } catch {
    return true;
  }
}

export const hasStandbySignal = (directory: string): boolean =>
  existsSync(join(directory, "standby.signal"));

export function requireStopped(directory: string): void {
  if (!isRunning(directory)) return;
  throw new RejoinFailed("the server was restarted by another program", {
    hint: "Stop it through its service manager, then run the command again with --no-start.",
  });
}

/** After a reboot, a recorded pid may belong to another program. */
export const runsProgram = (pid: number, name: RegExp): boolean =>
  isAlive(pid) && (process.platform !== "linux" || name.test(readOptional(`/proc/${pid}/cmdline`)));

/** Removes the matching arguments, with the `-c` before each. */
function withoutOptions(args: readonly string[], matches: (at: number) => boolean): string[] {
  return args.filter((arg, at) => !matches(at) && !(arg === "-c" && matches(at + 1)));
}

function findConfigFile(directory: string, args: readonly string[]): string {
  const named = args
    .map((arg) => /^(?:--|-c)?config[_-]file=(\/.*)/.exec(arg)?.[1])
    .findLast(Boolean);
  if (named !== undefined) return named;
  const children = (path: string) => entriesOf(path).map((name) => join(path, name));
  const debian = children(DEBIAN_CONFIG_ROOT)
    .filter((path) => /\/\d+$/.test(path))
    .flatMap(children);
  const external = [...args.filter((_, at) => args[at - 1] === "-D"), ...debian]
    .map((path) => join(path, "postgresql.conf"))
    .find((file) =>
      isSamePath(/^\s*data_directory\s*=?\s*'(.*?)'/m.exec(readOptional(file))?.[1], directory),
    );
  return external ?? join(directory, "postgresql.conf");
}

export class Server {
  readonly #programs: Programs;
  readonly #directory: string;
  readonly #configFile: string;
  readonly #args: readonly string[];

  constructor(programs: Programs, directory: string, configFile: string | undefined) {
    const { args } = lastCommandLine(directory);
    this.#programs = programs;
    this.#directory = directory;
    this.#configFile = configFile ?? findConfigFile(directory, args);
    // The recorded paths may be relative, or those of the directory that this one was copied from.
    const isPath = (at: number) =>
      args[at - 1] === "-D" || /^(-D|(--|-c)?config[_-]file=)/.test(args[at] ?? "");
    const others = withoutOptions(args, isPath);
    const isExternal = this.#configFile !== join(directory, "postgresql.conf");
    this.#args = isExternal ? [...others, "-c", `config_file=${this.#configFile}`] : others;
  }

  /** The value on the command line or in the configuration files. Empty if there are none yet. */
  async setting(name: string): Promise<string> {
    if (!existsSync(this.#configFile)) return "";
    const args = ["-C", name, "-D", this.#directory, ...this.#args];
    return (await this.#programs.run("postgres", args))[0] ?? "";
  }

  /** The replication settings on the command line. `start` omits them, but a service manager would not. */
  get standbyOptions(): readonly string[] {
    return this.#args.flatMap((arg) => STANDBY_OPTION.exec(arg)?.[1] ?? []);
  }

  /** Whether the command line gives this setting a value. */
  hasOption(name: string): boolean {
    const option = new RegExp(`^(?:--|-c)?${name.replaceAll("_", "[_-]")}=.`, "i");
    return this.#args.some((arg) => option.test(arg));
  }

  get hasExternalConfig(): boolean {
    return !isInside(this.#configFile, this.#directory);
  }

  /** Whether systemd is running, and the server has the layout of a distribution's package. */
  get hasSystemdUnit(): boolean {
    const isPackaged = [DEBIAN_CONFIG_ROOT, RED_HAT_DATA_ROOT].some((root) =>
      isInside(this.#configFile, root),
    );
    return isPackaged && existsSync("/run/systemd/system");
  }

  /** Lets pg_rewind fetch WAL from the archive. It reads restore_command from the files only. */
  async rewindOptions(major: number): Promise<readonly string[]> {
    const isExternal = this.#configFile !== join(this.#directory, "postgresql.conf");
    if (major < (isExternal ? 15 : 13)) return [];
    const file = ["-D", this.#directory, "-c", `config_file=${this.#configFile}`];
    const [command] = await this.#programs.run("postgres", ["-C", "restore_command", ...file]);
    if (!command) return [];
    return ["--restore-target-wal", ...(isExternal ? [`--config-file=${this.#configFile}`] : [])];
  }

  /** Otherwise PostgreSQL would run on another server's data. */
  async requireOwnConfig(): Promise<void> {
    if (isSamePath(await this.setting("data_directory"), this.#directory)) return;
    const problem = existsSync(this.#configFile)
      ? "names another data_directory"
      : "does not exist";
    throw new RejoinFailed(`configuration file "${this.#configFile}" ${problem}`, {
      hint: "Check -D, or specify this server's postgresql.conf with --config-file.",
    });
  }

  async stop(mode: "fast" | "immediate"): Promise<void> {
    await this.#programs.run("pg_ctl", ["stop", "-D", this.#directory, "-m", mode]);
  }

  /** pg_rewind can do this itself, but its checkpoint would remove WAL that it then needs. */
  async finishCrashRecovery(major: number): Promise<void> {
    const signal = join(this.#directory, "standby.signal");
    const isStandby = existsSync(signal);
    const keepWal = major >= 13 ? "wal_keep_size=1000TB" : "wal_keep_segments=100000000";
    const args = ["--single", "-D", this.#directory, ...this.#args, "-c", keepWal, "template1"];
    // Single-user mode refuses to run as a standby.
    rmSync(signal, { force: true });
    try {
      await this.#programs.run("postgres", args);
    } finally {
      if (isStandby) writeDurably(signal, "");
    }
  }

  async start(logFile: string, timeoutSeconds: number, port: number | undefined): Promise<void> {
    await this.requireOwnConfig();
    const isOverridden = port !== undefined && (await this.setting("port")) !== String(port);
    const kept = withoutOptions(this.#args, (at) => STANDBY_OPTION.test(this.#args[at] ?? ""));
    // pg_ctl passes these to a shell.
    const options = [...kept, ...(isOverridden ? ["-p", String(port)] : [])].flatMap((arg) => [
      "-o",
      `'${arg.replaceAll("'", "'\\''")}'`,
    ]);
    const args = ["start", "-D", this.#directory, "-l", logFile, "-t", String(timeoutSeconds)];
    await this.#programs.run("pg_ctl", [...args, ...options]).catch((error: unknown) => {
      throw serverFailure("the server did not start", logFile, errorOutput(error));
    });
  }
}

export function serverFailure(message: string, logFile: string, fallback?: string): RejoinFailed {
  const tail = readOptional(logFile).trimEnd().split("\n").slice(-LOG_LINES).join(" ");
  return new RejoinFailed(message, {
    detail: tail || fallback,
    hint: `See "${logFile}", then run the command again.`,
  });
}
