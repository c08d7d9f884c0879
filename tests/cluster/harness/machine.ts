/**
 * Manages what a test uses of the machine: directories, ports, processes and an unprivileged user. A
 * `Scope` releases all of it at its end. When a signal ends the test process, the open scopes are released
 * first.
 */
import { type ChildProcess, spawn } from "node:child_process";
import {
  accessSync,
  chmodSync,
  chownSync,
  closeSync,
  constants,
  existsSync,
  fstatSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { createServer } from "node:net";
import { tmpdir, userInfo } from "node:os";
import { delimiter, dirname, join } from "node:path";
import { inspect } from "node:util";

const { PATH: searchPath = "", PGPOOL_TEST_SCRATCH } = process.env;
/** Programs get a bare environment, and the options that the gate gives to Bun's compiler. */
const bareEnv = {
  ...Object.fromEntries(
    Object.entries(process.env).filter(([name]) => name.startsWith("BUN_JSC_")),
  ),
  PATH: searchPath,
  LANG: "C",
};

/** Where the directories of tests are made. The gate names a file system in memory if there is one. */
export const scratchDir = PGPOOL_TEST_SCRATCH ?? tmpdir();

/** The root of the repository. */
export const repositoryRoot = join(import.meta.dirname, "../../..");

/** The user who runs the servers. */
export type Owner = { readonly name: string; readonly uid: number; readonly gid: number };

/** The current user. For root, which PostgreSQL refuses, it is `postgres` if that exists, else `nobody`. */
export function serverOwner(): Owner {
  const me = userInfo();
  if (me.uid !== 0) return { name: me.username, uid: me.uid, gid: me.gid };
  const entries = readFileSync("/etc/passwd", "utf8")
    .split("\n")
    .map((line) => line.split(":"));
  const entry =
    entries.find(([name]) => name === "postgres") ?? entries.find(([name]) => name === "nobody");
  if (entry === undefined)
    throw new Error("running as root, and no user postgres or nobody exists");
  return { name: entry[0] ?? "", uid: Number(entry[2]), gid: Number(entry[3]) };
}

/** Whether the servers run as another user, which only root can and must do. */
export function runsAs(owner: Owner): { uid: number; gid: number } | Record<string, never> {
  return owner.uid === userInfo().uid ? {} : { uid: owner.uid, gid: owner.gid };
}

/** The path of a program on PATH or in the system directories, undefined where it is missing. */
export function findProgram(name: string): string | undefined {
  const folders = [...searchPath.split(delimiter), "/usr/sbin", "/usr/local/sbin"];
  return folders.map((folder) => join(folder, name)).find(isExecutable);
}

export function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false; // the file is missing, or this user may not run it
  }
}

/**
 * Time limits only end what hangs, and do not measure speed. Each one fits an idle machine, and is three
 * times as long on a busy one.
 */
export const scaledTimeout = (ms: number): number => 3 * ms;

/**
 * Waits a short time between the steps of clients that run all the time. To wait for an event use
 * `eventually`.
 */
export const pause = (ms: number) => new Promise<void>((resolve) => setTimeout(resolve, ms));

export type EventuallyOptions = {
  /** The default is 10 000, adapted by `scaledTimeout`. */
  readonly deadlineMs?: number;
  /** The awaited event for the error message, such as "the standby to stream". */
  readonly what?: string;
  /** The longest time between attempts; the default is 200. */
  readonly maxIntervalMs?: number;
};

/**
 * Repeats `probe` until its result is as wanted, and returns it. An exception counts as another result.
 * Fails at the time limit with the last result or exception.
 */
export async function eventually<T>(
  probe: () => T | Promise<T>,
  holds: (value: T) => boolean = (value) => Boolean(value),
  options: EventuallyOptions = {},
): Promise<T> {
  const deadlineMs = scaledTimeout(options.deadlineMs ?? 10_000);
  const end = performance.now() + deadlineMs;
  for (let pauseMs = 5; ; pauseMs = Math.min(pauseMs * 2, options.maxIntervalMs ?? 200)) {
    let last: string;
    try {
      const value = await probe();
      if (holds(value)) return value;
      last = `last value: ${inspect(value, { depth: 6 })}`;
    } catch (error) {
      last = `last error: ${error instanceof Error ? error.message : String(error)}`;
    }
    if (performance.now() >= end) {
      const what = options.what ?? "the condition";
      throw new Error(`waited ${deadlineMs} ms in vain for ${what}; ${last}`);
    }
    await pause(pauseMs);
  }
}

const portsGiven = new Set<number>();

/**
 * Finds a free TCP port of 127.0.0.1 below the kernel's range for outgoing connections. A file reserves it
 * while this process runs, as other test files run at the same time and the server may start later or
 * restart.
 */
export async function freePort(): Promise<number> {
  for (let tries = 0; tries < 200; tries++) {
    const port = 20_000 + Math.floor(Math.random() * 12_000);
    if (claim(port) && (await canListen(port))) return port;
  }
  throw new Error("no free port found between 20000 and 32000");
}

/** One file for each port, with the id of the process that has reserved it. */
const claimsDir = join(tmpdir(), `pgpool-test-ports-${userInfo().uid}`);

function claim(port: number): boolean {
  if (portsGiven.has(port)) return false;
  mkdirSync(claimsDir, { recursive: true });
  const path = join(claimsDir, String(port));
  for (let tries = 0; tries < 2; tries++) {
    try {
      writeFileSync(path, String(process.pid), { flag: "wx" });
      if (portsGiven.size === 0) process.once("exit", unclaim);
      portsGiven.add(port);
      return true;
    } catch {
      if (isAlive(Number(readText(path)))) return false;
      rmSync(path, { force: true });
    }
  }
  return false;
}

function unclaim(): void {
  for (const port of portsGiven) rmSync(join(claimsDir, String(port)), { force: true });
}

function readText(path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch {
    return ""; // the process has just ended
  }
}

function canListen(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

/** The first of `count` free ports in a row. */
export async function freePorts(count: number): Promise<number> {
  for (let tries = 0; tries < 50; tries++) {
    const first = await freePort();
    const rest = Array.from({ length: count - 1 }, (_, i) => first + 1 + i);
    if (!rest.every(claim)) continue;
    const taken = Array.from({ length: count }, (_, i) => occupy(first + i));
    const servers = await Promise.all(taken);
    for (const server of servers) server?.close();
    if (servers.every((server) => server !== undefined)) return first;
  }
  throw new Error(`no ${count} free ports in a row`);
}

/** Listens on a port, on all addresses; undefined when it is in use. */
export function occupy(port: number): Promise<ReturnType<typeof createServer> | undefined> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(undefined));
    server.listen(port, () => resolve(server));
  });
}

export type ProcessOptions = {
  readonly name: string;
  readonly argv: readonly [string, ...string[]];
  readonly cwd: string;
  readonly env?: Readonly<Record<string, string | undefined>> | undefined;
  readonly owner?: Owner | undefined;
  /** The file to which stdout and stderr are appended. */
  readonly logPath: string;
};

/** A server of a test: a process of this machine or a container. */
export interface Running {
  readonly name: string;
  readonly pid: number;
  /** The way in which it has ended, such as "exit 0"; undefined while it runs. */
  readonly end: string | undefined;
  /** Resolves with `end`. */
  readonly ended: Promise<string>;
  readonly running: boolean;
  log(): string;
  /** Does nothing when it has ended. */
  signal(signal: NodeJS.Signals): void;
  /** Sends the signal and waits for the end. At the time limit the server is killed, and this rejects. */
  stop(signal: NodeJS.Signals, deadlineMs?: number): Promise<string>;
  /**
   * Repeats `probe` until the server answers. When the server ends first, this rejects with the end of its
   * log.
   */
  untilReady(probe: () => Promise<boolean>, deadlineMs?: number): Promise<void>;
}

/** Implements `untilReady` for all kinds of servers. */
export async function untilResponding(
  server: Running,
  probe: () => Promise<boolean>,
  deadlineMs: number,
): Promise<void> {
  const response = async () => (server.running ? await probe() : true);
  try {
    await eventually(response, Boolean, { deadlineMs, what: `${server.name} to answer` });
  } catch (error) {
    throw new Error(`${String(error)}\n${tail(server.log())}`);
  }
  if (!server.running) {
    throw new Error(`${server.name} ended (${server.end}):\n${tail(server.log())}`);
  }
}

/**
 * Waits for the end after `stop` has sent the signal. A server that does not end is killed, which is an
 * error.
 */
export async function untilEnded(
  server: Running,
  signal: NodeJS.Signals,
  deadlineMs: number,
  kill: () => unknown,
): Promise<string> {
  try {
    await eventually(
      () => server.end,
      (end) => end !== undefined,
      { deadlineMs, what: `${server.name} to end after ${signal}` },
    );
  } catch (error) {
    await kill();
    throw new Error(`${String(error)}\n${tail(server.log())}`);
  }
  return server.ended;
}

/** A process of this machine. Its output goes to a file, so that it never blocks. */
export class ServerProcess implements Running {
  readonly name: string;
  readonly logPath: string;
  /** Resolves with "exit N" or "signal NAME" when the process has ended. */
  readonly ended: Promise<string>;
  readonly #child: ChildProcess;
  readonly #logStart: number;
  #end: string | undefined;

  private constructor(options: ProcessOptions, child: ChildProcess, logStart: number) {
    this.name = options.name;
    this.logPath = options.logPath;
    this.#child = child;
    this.#logStart = logStart;
    this.ended = new Promise((resolve) => {
      const finish = (end: string) => {
        this.#end = end;
        resolve(end);
      };
      child.once("error", (error) => finish(`could not start: ${error.message}`));
      child.once("exit", (code, signal) => finish(signal ? `signal ${signal}` : `exit ${code}`));
    });
  }

  static start(options: ProcessOptions): ServerProcess {
    const log = openSync(options.logPath, "a");
    const logStart = fstatSync(log).size;
    const [program, ...args] = options.argv;
    // pgpool falls back to the real home directory if it cannot use HOME.
    const XDG_STATE_HOME = join(dirname(options.logPath), "state");
    const child = spawn(program, args, {
      cwd: options.cwd,
      env: { ...bareEnv, HOME: options.cwd, XDG_STATE_HOME, ...options.env },
      stdio: ["ignore", log, log],
      // The server has its own process group. So Ctrl-C reaches only the test, which then stops it.
      detached: true,
      ...(options.owner === undefined ? {} : runsAs(options.owner)),
    });
    closeSync(log);
    return new ServerProcess(options, child, logStart);
  }

  get pid(): number {
    const pid = this.#child.pid;
    if (pid === undefined) throw new Error(`${this.name} could not be started`);
    return pid;
  }

  get end(): string | undefined {
    return this.#end;
  }

  get running(): boolean {
    return this.#end === undefined;
  }

  log(): string {
    return existsSync(this.logPath) ? readFileSync(this.logPath, "utf8") : "";
  }

  /** The output without that of an earlier process in the same file. */
  ownLog(): string {
    if (!existsSync(this.logPath)) return "";
    return readFileSync(this.logPath).toString("utf8", this.#logStart);
  }

  signal(signal: NodeJS.Signals): void {
    if (this.running) this.#child.kill(signal);
  }

  async stop(signal: NodeJS.Signals, deadlineMs = 20_000): Promise<string> {
    this.signal(signal);
    return await untilEnded(this, signal, deadlineMs, () => this.signal("SIGKILL"));
  }

  untilReady(probe: () => Promise<boolean>, deadlineMs = 30_000): Promise<void> {
    return untilResponding(this, probe, deadlineMs);
  }
}

/** The process and all its descendants by Linux's /proc; elsewhere only the process. */
export function processTree(pid: number): number[] {
  const parents = new Map<number, number>();
  for (const name of existsSync("/proc") ? readdirSync("/proc") : []) {
    const parent = /^\d+$/.test(name) ? parentOf(Number(name)) : undefined;
    if (parent !== undefined) parents.set(Number(name), parent);
  }
  const tree = [pid];
  for (const member of tree) {
    for (const [child, parent] of parents) if (parent === member) tree.push(child);
  }
  return tree;
}

/** The fields of proc(5)'s stat from the third one on: state, parent, … */
function statOf(pid: number): string[] | undefined {
  try {
    const stat = readFileSync(`/proc/${pid}/stat`, "utf8");
    // The name in parentheses can have any characters, so the fields are counted from its end.
    return stat.slice(stat.lastIndexOf(")") + 2).split(" ");
  } catch {
    return undefined; // it has ended meanwhile
  }
}

function parentOf(pid: number): number | undefined {
  const stat = statOf(pid);
  return stat === undefined ? undefined : Number(stat[1]);
}

/** Whether the process runs, and is not a zombie. */
export const isRunning = (pid: number): boolean => isAlive(pid) && statOf(pid)?.[0] !== "Z";

export function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}

export const tail = (text: string, lines = 40): string => text.split("\n").slice(-lines).join("\n");

export type CommandResult = {
  readonly code: number | null;
  readonly signal: NodeJS.Signals | null;
  readonly stdout: string;
  readonly stderr: string;
};

export type CommandOptions = {
  readonly cwd?: string;
  readonly env?: Readonly<Record<string, string | undefined>>;
  readonly stdin?: string;
  readonly owner?: Owner;
  /** The default is 60 000, adapted by `scaledTimeout`. The command is then killed, and `signal` is set. */
  readonly deadlineMs?: number;
  /** Is called once with the running command, for example to send it a signal later. */
  readonly onStart?: (child: ChildProcess) => void;
};

/** Runs a command to its end. A failed command is a result, and not an exception. */
export function runCommand(
  argv: readonly [string, ...string[]],
  options: CommandOptions = {},
): Promise<CommandResult> {
  const [program, ...args] = argv;
  return new Promise((resolve, reject) => {
    const child = spawn(program, args, {
      cwd: options.cwd ?? tmpdir(),
      env: { ...bareEnv, HOME: tmpdir(), ...options.env },
      stdio: ["pipe", "pipe", "pipe"],
      ...(options.owner === undefined ? {} : runsAs(options.owner)),
    });
    const killer = setTimeout(
      () => child.kill("SIGKILL"),
      scaledTimeout(options.deadlineMs ?? 60_000),
    );
    const stdout: Buffer[] = [];
    const stderr: Buffer[] = [];
    child.stdout.on("data", (chunk: Buffer) => stdout.push(chunk));
    child.stderr.on("data", (chunk: Buffer) => stderr.push(chunk));
    child.once("error", (error) => {
      clearTimeout(killer);
      reject(error);
    });
    child.once("close", (code, signal) => {
      clearTimeout(killer);
      const text = (chunks: Buffer[]) => Buffer.concat(chunks).toString("utf8");
      resolve({ code, signal, stdout: text(stdout), stderr: text(stderr) });
    });
    child.stdin.on("error", () => undefined); // the command may end without reading its input
    child.stdin.end(options.stdin ?? "");
    options.onStart?.(child);
  });
}

/** Runs a command that must succeed, and returns what it printed. */
export async function mustRun(
  argv: readonly [string, ...string[]],
  options: CommandOptions = {},
): Promise<string> {
  const result = await runCommand(argv, options);
  if (result.code === 0) return result.stdout;
  const how = result.signal ? `was killed by ${result.signal}` : `exited with ${result.code}`;
  throw new Error(`${argv.join(" ")} ${how}:\n${result.stdout}${result.stderr}`);
}

const openScopes = new Set<Scope>();
let watchesExit = false;

/** Owns a temporary directory, and the servers that were started in it. */
export class Scope {
  /** All users can read it, as the servers may run as another user. Its files can be private. */
  readonly dir: string;
  readonly owner: Owner;
  readonly #processes: Running[] = [];
  readonly #undo: (() => Promise<void> | void)[] = [];

  constructor() {
    this.owner = serverOwner();
    this.dir = mkdtempSync(join(scratchDir, "pgpool-test-"));
    chmodSync(this.dir, 0o755);
    openScopes.add(this);
    watchExit();
  }

  /** Makes a directory inside `dir` that belongs to the user of the servers. */
  makeDir(name: string, mode = 0o755): string {
    const path = join(this.dir, name);
    mkdirSync(path, { recursive: true, mode });
    chmodSync(path, mode);
    this.chownToOwner(path);
    return path;
  }

  chownToOwner(path: string): void {
    if (userInfo().uid === 0) chownSync(path, this.owner.uid, this.owner.gid);
  }

  start(options: Omit<ProcessOptions, "cwd"> & { readonly cwd?: string }): ServerProcess {
    return this.own(ServerProcess.start({ cwd: this.dir, ...options }));
  }

  /** Stops the server at the end, in reverse order with those of `start`. */
  own<R extends Running>(server: R): R {
    this.#processes.push(server);
    return server;
  }

  /** Runs `task` at the end. The last task runs first. */
  defer(undo: () => Promise<void> | void): void {
    this.#undo.push(undo);
  }

  async close(): Promise<void> {
    if (!openScopes.delete(this)) return;
    const failures: unknown[] = [];
    for (const undo of this.#undo.reverse()) {
      try {
        await undo();
      } catch (error) {
        failures.push(error);
      }
    }
    // Stops the last one first: a proxy stops before its servers, and does not log their loss.
    for (const started of this.#processes.reverse()) {
      if (!started.running) continue;
      started.signal("SIGCONT");
      await started.stop("SIGQUIT").catch((error: unknown) => failures.push(error));
    }
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 20 });
    if (failures.length > 0) throw new AggregateError(failures, "the test did not end cleanly");
  }

  /** Releases everything without waiting, at the end of the process. */
  abandon(): void {
    openScopes.delete(this);
    const pids = this.#processes.filter(({ running }) => running).map(({ pid }) => pid);
    const trees = pids.flatMap(processTree);
    for (const started of this.#processes.reverse()) {
      started.signal("SIGCONT");
      started.signal("SIGQUIT");
    }
    // A running process could write its files again after they were removed.
    const end = performance.now() + 5_000;
    while (trees.some(isRunning) && performance.now() < end) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
    }
    for (const pid of trees.filter(isRunning)) process.kill(pid, "SIGKILL");
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 20 });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }
}

function watchExit(): void {
  if (watchesExit) return;
  watchesExit = true;
  const abandonAll = () => {
    for (const scope of openScopes) scope.abandon();
  };
  process.once("exit", abandonAll);
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"] as const) {
    process.once(signal, () => {
      abandonAll();
      process.exit(1);
    });
  }
}
