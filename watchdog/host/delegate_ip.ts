/**
 * Manages the delegate (virtual) IP. Escalation brings it up on this host and de-escalation takes
 * it down. Commands run serially in the background, and the last request wins.
 */

import { type ChildProcess, spawn, spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { clampDelay, withTimeoutOr } from "../../core/base/timer.ts";
import type { Config } from "../../core/config/schema.ts";
import { STRICT_LEASE } from "../election/node.ts";
import { viewNetworkIfPossible } from "./interfaces.ts";
import { type Program, runProgram } from "./programs.ts";

export type EscalationSettings = Pick<
  Config,
  | "delegate_ip"
  | "if_cmd_path"
  | "if_up_cmd"
  | "if_down_cmd"
  | "arping_path"
  | "arping_cmd"
  | "ping_path"
  | "wd_escalation_command"
  | "wd_de_escalation_command"
> &
  Partial<Pick<Config, "wd_leader_lease" | "wd_store" | "wd_etcd_lease">>;

/** Pgpool-II 4.x's limit, including the program name. */
const ARGS_MAX = 23;
/** How long an escalation waits for the end of a de-escalation, and vice versa. */
const JOB_TIMEOUT_MS = 5000;
const PING_ROUNDS = 3;
/** Delay between gratuitous ARPs. Neighbors ignore them for a second after a change. */
const ANNOUNCEMENT_MS = 1000;

/** Splits a command on spaces. It runs without a shell. */
export function interfaceCommand(
  text: string,
  directory: string,
  address: string,
  exists: (path: string) => boolean = existsSync,
): Program {
  const [first = "", ...args] = text
    .replaceAll("$_IP_$", address)
    .split(" ")
    .filter((arg) => arg !== "")
    .slice(0, ARGS_MAX);
  const file = first.startsWith("/") ? first : `${directory}/${first}`;
  return {
    file: resolveSystemPath(file, exists),
    args: args.map((arg) => resolveSystemPath(arg, exists)),
  };
}

const SYSTEM_DIRECTORIES = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/**
 * System paths vary: `arping` is in /usr/bin on Debian and /usr/sbin on Red Hat. Applied to all
 * arguments, since the program may follow `sudo`.
 */
function resolveSystemPath(arg: string, exists: (path: string) => boolean): string {
  const name = /^(?:\/usr)?\/s?bin\/([^/]+)$/.exec(arg)?.[1];
  if (name === undefined || exists(arg)) return arg;
  const paths = SYSTEM_DIRECTORIES.map((directory) => `${directory}/${name}`);
  return paths.find(exists) ?? arg;
}

/** @throws ConfigError when delegate_ip is set and a program for it is missing */
export function checkInterfaceCommands(settings: EscalationSettings): void {
  const { delegate_ip: address, if_up_cmd, if_down_cmd, arping_cmd } = settings;
  if (address === "" || if_up_cmd.startsWith("/")) return;
  const commands = [
    ["if_up_cmd", if_up_cmd, settings.if_cmd_path],
    ["if_down_cmd", if_down_cmd, settings.if_cmd_path],
    ["arping_cmd", arping_cmd, settings.arping_path],
  ] as const;
  for (const [name, text, directory] of commands) {
    const { file } = interfaceCommand(text, directory, address);
    if (existsSync(file)) continue;
    throw new ConfigError(`invalid configuration for ${name} parameter`, {
      detail: `"${file}" does not exist`,
    });
  }
}

/** Whether a local interface has the address. Assumes so if file descriptors are exhausted. */
export function hasAddress(address: string): boolean {
  return viewNetworkIfPossible([])?.addresses.includes(address) ?? true;
}

/**
 * Half of the time after which the next leader may bring the address up, in milliseconds. Undefined without a lease, as
 * the next leader does not wait then.
 */
function graceMs({
  wd_store,
  wd_etcd_lease = 0,
  wd_leader_lease,
}: EscalationSettings): number | undefined {
  if (wd_store === "etcd") return (wd_etcd_lease * 1000) / 6;
  return wd_leader_lease ? (STRICT_LEASE.promiseMs - STRICT_LEASE.leaseMs) / 2 : undefined;
}

export class DelegateIp {
  readonly #settings: () => EscalationSettings;
  readonly #log: Log;
  readonly #jobTimeoutMs: number;
  #desired: "up" | "down" = "down";
  /** Aborted when the desired state becomes "down". */
  #escalationAbort = new AbortController();
  /** Whether the commands have brought the address up and not taken it down since. */
  #isUp = false;
  #job: Promise<void> = Promise.resolve();
  #activeJobs = 0;
  #guard: ChildProcess | undefined;

  constructor(settings: () => EscalationSettings, log: Log, jobTimeoutMs = JOB_TIMEOUT_MS) {
    this.#settings = settings;
    this.#log = log;
    this.#jobTimeoutMs = jobTimeoutMs;
  }

  /**
   * Whether the address should be up and no command is running. If it is missing then, something else has
   * removed it.
   */
  get isSettledUp(): boolean {
    return this.#desired === "up" && this.#activeJobs === 0;
  }

  /** Removes an address that an earlier process has left when it was killed. */
  async releaseStale(): Promise<void> {
    const { delegate_ip: address } = this.#settings();
    if (address === "" || !hasAddress(address)) return;
    const message = `the delegate IP "${address}" is left over from a previous run: releasing it`;
    this.#log.write("LOG", message);
    await this.#takeDown();
  }

  escalate(): void {
    this.#setDesired("up");
    this.#enqueue("de-escalation", "escalation", async () => {
      this.#log.write("LOG", "watchdog: escalation started");
      await this.#runShell("wd_escalation_command");
      await this.#bringUp();
    });
  }

  deEscalate(): void {
    this.#setDesired("down");
    let early: Promise<void> | undefined;
    const releaseEarly = () => {
      if (this.#desired === "up" || !this.#isUp) return;
      this.#log.write(
        "WARNING",
        "the delegate IP is released before the other commands have ended",
        {
          detail: "the next leader may take it soon",
        },
      );
      early = this.#takeDown();
    };
    const timeoutMs = graceMs(this.#settings());
    const timeout =
      timeoutMs === undefined ? undefined : setTimeout(releaseEarly, clampDelay(timeoutMs));
    this.#enqueue("escalation", "de-escalation", async () => {
      this.#log.write("LOG", "watchdog: de-escalation started");
      await this.#runShell("wd_de_escalation_command");
      clearTimeout(timeout);
      await (early ?? this.#takeDown());
    });
  }

  /**
   * Aborts an escalation's remaining arping and ping, so that de-escalation need not wait for them.
   */
  #setDesired(desired: "up" | "down"): void {
    this.#desired = desired;
    if (desired === "down") this.#escalationAbort.abort();
    else if (this.#escalationAbort.signal.aborted) this.#escalationAbort = new AbortController();
  }

  /** Whether no command is running. */
  get isSettled(): boolean {
    return this.#activeJobs === 0;
  }

  /** Takes the address over from another process of this host. */
  adopt(): void {
    if (this.#settings().delegate_ip === "") return;
    this.#setDesired("up");
    this.#isUp = true;
    this.#startGuard();
  }

  /** Hands the address over to another process on this host. */
  disown(): void {
    this.#setDesired("down");
    this.#isUp = false;
    this.#stopGuard();
  }

  /** Brings the address up again after something else has removed it. */
  restore(): void {
    this.#enqueue("escalation", "escalation", () => this.#bringUp());
  }

  /** Resolves when the last request is done. */
  async settled(): Promise<void> {
    await this.#job;
  }

  /** Synchronous, for process exit. */
  releaseNow(): void {
    if (!this.#isUp) return;
    this.#isUp = false;
    const { file, args } = this.#downCommand();
    const ended = spawnSync(file, args, { encoding: "utf8", timeout: JOB_TIMEOUT_MS });
    // If the spawn fails, for example with EMFILE, the guard runs the command after exit.
    if (!ended.pid && this.#guard !== undefined) return;
    if (ended.status !== 0 && hasAddress(this.#settings().delegate_ip)) {
      const why = ended.error?.message ?? `${ended.stdout}${ended.stderr}`.trim();
      this.#log.write(
        "WARNING",
        `failed to release the delegate IP:"${this.#settings().delegate_ip}"`,
        {
          detail: `'if_down_cmd' failed: ${why}`,
        },
      );
    }
    this.#stopGuard();
  }

  #enqueue(other: string, name: string, work: () => Promise<void>): void {
    const before = this.#job;
    const isFree = this.#activeJobs === 0;
    this.#activeJobs++;
    const job = async () => {
      if (!isFree) {
        const message = `waiting for ${other} process to exit before starting ${name}`;
        this.#log.write("LOG", message);
        if ((await withTimeoutOr<unknown>(before, this.#jobTimeoutMs, "late")) === "late") {
          this.#log.write("WARNING", `starting the ${name} anyway`, {
            detail: `${other} process does not exited in time`,
          });
        }
      }
      await work();
    };
    const done = job()
      .catch((error: unknown) => {
        const detail = error instanceof Error ? error.message : String(error);
        this.#log.write("WARNING", `the ${name} failed`, { detail });
      })
      .then(() => {
        this.#activeJobs--;
      });
    this.#job = Promise.all([before, done]).then(() => {});
  }

  async #runShell(name: "wd_escalation_command" | "wd_de_escalation_command"): Promise<void> {
    const text = this.#settings()[name];
    if (text === "") return;
    const { code, output, why } = await runProgram({ file: "/bin/sh", args: ["-c", text] });
    for (const line of output === "" ? [] : output.split("\n")) {
      this.#log.write("LOG", `command output: ${line}`);
    }
    if (code === 0) {
      this.#log.write("LOG", `watchdog: ${name} succeeded`);
      return;
    }
    this.#log.write("WARNING", `watchdog: ${name} failed with exit status: ${code}`, {
      detail: output === "" ? why : undefined,
    });
  }

  async #bringUp(): Promise<void> {
    const settings = this.#settings();
    const { delegate_ip: address } = settings;
    if (address === "" || this.#desired !== "up") return;
    this.#startGuard();
    const up = interfaceCommand(settings.if_up_cmd, settings.if_cmd_path, address);
    // This is set before the command runs, so that an exit in between takes the address down.
    this.#isUp = true;
    const upResult = await runProgram(up);
    // With a lease if_down_cmd may have run already, before the address was up.
    this.#isUp = true;
    if (this.#desired !== "up") return await this.#takeDown();
    if (upResult.code !== 0 && !hasAddress(address)) {
      this.#log.write("WARNING", "failed to acquire the delegate IP address", {
        detail: `'if_up_cmd' failed: ${upResult.why}`,
      });
      return;
    }
    const arping = interfaceCommand(settings.arping_cmd, settings.arping_path, address);
    const arpingResult = await runProgram(arping);
    const again = arpingResult.code === 0 ? this.#announceAgain(arping) : undefined;
    const pingError =
      arpingResult.code === 0 ? await this.#ping(address, settings.ping_path) : undefined;
    if (arpingResult.code !== 0) {
      this.#log.write("WARNING", "failed to acquire the delegate IP address", {
        detail: `'arping_cmd' failed: ${arpingResult.why}`,
      });
    } else if (pingError === undefined) {
      this.#log.write("LOG", `successfully acquired the delegate IP:"${address}"`, {
        detail: "'if_up_cmd' returned with success",
      });
    } else {
      this.#log.write("WARNING", "failed to acquire the delegate IP address", {
        detail: `the address does not respond: ${pingError}`,
      });
    }
    await again;
    // De-escalation was requested meanwhile.
    if (this.#desired !== "up") await this.#takeDown();
  }

  /**
   * A neighbor that just updated its ARP entry from the previous owner ignores the first
   * announcement (locktime in arp(7)), and would keep sending there for seconds.
   */
  async #announceAgain(arping: Program): Promise<void> {
    const { signal } = this.#escalationAbort;
    await delay(ANNOUNCEMENT_MS, undefined, { signal }).catch(() => {}); // aborted by de-escalation
    if (!signal.aborted) await runProgram(arping, signal);
  }

  /** Returns undefined on success, else ping's output. */
  async #ping(address: string, directory: string): Promise<string | undefined> {
    let why = "";
    for (let round = 0; round < PING_ROUNDS && this.#desired === "up"; round++) {
      const ping = { file: `${directory}/ping`, args: ["-q", "-c3", address] };
      const result = await runProgram(ping, this.#escalationAbort.signal);
      if (result.code === 0) return undefined;
      why = result.why;
    }
    return this.#desired === "up" ? why : "it is no longer needed";
  }

  async #takeDown(): Promise<void> {
    const { delegate_ip: address } = this.#settings();
    if (address === "" || !(this.#isUp || hasAddress(address))) return;
    const { code, why, wasStarted } = await runProgram(this.#downCommand());
    if (!wasStarted && this.#guard !== undefined) {
      // The guard runs the command when its pipe is closed, for which this process needs no file descriptor.
      this.#log.write(
        "WARNING",
        `the delegate IP:"${address}" will be released by the helper shell`,
        {
          detail: `'if_down_cmd' could not be started: ${why}`,
        },
      );
      const guard = this.#guard;
      this.#guard = undefined;
      const ended = new Promise<void>((resolve) => guard.once("exit", () => resolve()));
      guard.stdin?.end();
      await withTimeoutOr(ended, this.#jobTimeoutMs, undefined);
    } else if (code === 0 || !hasAddress(address)) {
      this.#log.write("LOG", `successfully released the delegate IP:"${address}"`, {
        detail: "'if_down_cmd' returned with success",
      });
    } else {
      this.#log.write("WARNING", `failed to release the delegate IP:"${address}"`, {
        detail: `'if_down_cmd' failed: ${why}`,
      });
    }
    this.#isUp = false;
    this.#stopGuard();
  }

  #downCommand(): Program {
    const { if_down_cmd, if_cmd_path, delegate_ip } = this.#settings();
    return interfaceCommand(if_down_cmd, if_cmd_path, delegate_ip);
  }

  /**
   * Starts a shell that reads a pipe from this process. EOF without input means this process was
   * killed, and the shell takes the address down.
   */
  #startGuard(): void {
    if (this.#guard !== undefined) return;
    const { file, args } = this.#downCommand();
    const script = 'read word || exec "$@"';
    const guard = spawn("/bin/sh", ["-c", script, "sh", file, ...args], {
      stdio: ["pipe", "ignore", "inherit"], // the output of the command then goes to the log
      detached: true, // signals to this process group must not reach it
    });
    guard.on("error", () => {}); // without this guard pgpool works as Pgpool-II does
    if (guard.pid === undefined) return;
    guard.stdin.on("error", () => {}); // it may have been killed
    guard.once("exit", () => {
      if (this.#guard === guard) this.#guard = undefined;
    });
    guard.unref();
    this.#guard = guard;
  }

  #stopGuard(): void {
    this.#guard?.stdin?.end("released\n");
    this.#guard = undefined;
  }
}
