/**
 * `pgpool upgrade` in the old process. SIGUSR2 signals a request file next to the pid file. This
 * process spawns the requested program and passes it the listening sockets. It stops accepting
 * clients once the new process is ready, and continues if that fails.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { lstatSync, readFileSync, writeFileSync } from "node:fs";
import { getuid } from "node:process";
import { z } from "zod";
import type { Log } from "../../../core/base/ports.ts";
import type { ServerAddresses } from "../../../core/config/server_move.ts";
import { ConsoleError } from "../../../core/reports/console/command.ts";
import type { SharedSocket } from "../../../proxy/transport/conn.ts";
import type { WatchdogHandover } from "../../../watchdog/host/host_side.ts";
import type { SelfCommand } from "../../cli/self.ts";
import { serverName } from "../../cli/self.ts";
import { type InheritedState, inheritanceVariable, openChannel } from "./handover.ts";
import { type CommandTarget, SuccessorCommands } from "./successor_commands.ts";

const upgradeResponse = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("starting") }),
  z.object({ kind: z.literal("failed"), why: z.string() }),
  z.object({ kind: z.literal("done"), pid: z.int(), clients: z.int() }),
]);
export type UpgradeResponse = z.infer<typeof upgradeResponse>;

/** The request file. `pgpool upgrade` creates it, and the server adds its response. */
export const upgradeRequest = z.object({
  program: z.object({ file: z.string(), args: z.array(z.string()).readonly() }),
  /** Of the program. A request without it comes from a release that cannot take over. */
  version: z.string(),
  answer: upgradeResponse.optional(),
});
export type UpgradeRequest = z.infer<typeof upgradeRequest>;

export const requestPath = (pidFile: string): string => `${pidFile}.upgrade`;

type UpgradeDeps = CommandTarget & {
  readonly log: Log;
  readonly pidFile: string;
  /** The listening sockets; undefined when they cannot be shared. */
  readonly sockets: () => readonly SharedSocket[] | undefined;
  readonly addresses: () => ServerAddresses;
  readonly recovery: { readonly isRunning: boolean };
  /** Why the process or watchdog state prevents an upgrade, if it does. */
  readonly blocker: () => string | undefined;
  /**
   * Stops accepting clients, and exits after the last one disconnects. Resolves once all new
   * clients reach process `pid`.
   */
  readonly retire: (pid: number) => Promise<unknown>;
  readonly hasWatchdog: boolean;
  /** Leaves failover decisions to the new process. */
  readonly releaseControl: () => void;
  /** Hands over the watchdog membership, if any. */
  readonly handOverNode: () => WatchdogHandover | undefined;
  /** Reclaims failover control and the watchdog membership after the new process fails. */
  readonly reclaimControl: () => Promise<void>;
};

/** 0, 1 and 2 are the standard streams. */
const FIRST_DESCRIPTOR = 3;
/** Bounds the time without failover, while the new process has control but is not ready. */
const STARTUP_TIMEOUT_MS = 60_000;

export class UpgradeRequests {
  readonly #server: UpgradeDeps;
  #inProgress = false;
  /** Node commands in progress. */
  #pendingCommands = 0;
  /** The new process until it serves clients, and whether this one has reloaded meanwhile. */
  #starting: { readonly child: ChildProcess; missedReload: boolean } | undefined;
  #reclaimed: Promise<void> | undefined;

  constructor(server: UpgradeDeps) {
    this.#server = server;
    process.on("SIGUSR2", () => void this.#begin());
  }

  /** Whether the new process has taken over. */
  get isReplaced(): boolean {
    return this.#inProgress && this.#starting === undefined;
  }

  /** @throws ConsoleError if an admin command would not reach the new process's clients */
  requireNewest(): void {
    if (!this.#inProgress) return;
    throw new ConsoleError("this process is being replaced by pgpool upgrade", {
      hint: "Connect again when the new process has taken over.",
    });
  }

  /** @throws ConsoleError when a reload would not reach the new process, as that has taken over */
  requireReloadable(): void {
    if (this.isReplaced) this.requireNewest();
  }

  /**
   * Node commands and upgrades are mutually exclusive, since the new process would miss the
   * command.
   *
   * @throws ConsoleError during or after an upgrade
   */
  async runNodeCommand<T>(execute: () => Promise<T>): Promise<T> {
    this.requireNewest();
    this.#pendingCommands++;
    return await execute().finally(() => this.#pendingCommands--);
  }

  /** Kills a new process that has not taken over yet, since a shutdown would not reach it. */
  async abort(): Promise<void> {
    const child = this.#starting?.child;
    if (child?.kill("SIGKILL") !== true) return;
    await once(child, "exit");
    await this.#reclaimed;
  }

  /** A starting process may have read the old files, so it must reload too. */
  onReload(): void {
    if (this.#starting !== undefined) this.#starting.missedReload = true;
  }

  get #blocker(): string | undefined {
    const { clients, cluster, recovery, blocker } = this.#server;
    if (cluster.isFailingOver) return "a failover is in progress";
    if (recovery.isRunning) return "an online recovery is in progress";
    if (this.#pendingCommands > 0) return "an admin command for a node is in progress";
    return clients.local.gate.isAnyPaused ? "a database is paused: RESUME it first" : blocker();
  }

  async #begin(): Promise<void> {
    const { log, pidFile } = this.#server;
    const path = requestPath(pidFile);
    const request = readTrustedRequest(path);
    if (request === undefined || request.answer !== undefined) return;
    const answer = (given: UpgradeResponse) => {
      if (given.kind === "failed") {
        log.write("WARNING", "the new process did not take over", { detail: given.why });
      }
      try {
        writeFileSync(path, JSON.stringify({ ...request, answer: given }), { flag: "r+" });
      } catch {
        // `pgpool upgrade` was interrupted and has removed the file.
      }
    };
    const sockets = this.#server.sockets();
    const blocker = this.#inProgress ? "another upgrade is in progress" : this.#blocker;
    if (blocker !== undefined) return answer({ kind: "failed", why: blocker });
    if (sockets === undefined) return answer({ kind: "failed", why: needsKernel });
    this.#inProgress = true;
    answer({ kind: "starting" });
    try {
      await this.#start(request.program, sockets, answer);
    } catch (error) {
      answer({ kind: "failed", why: error instanceof Error ? error.message : String(error) });
      this.#inProgress = false;
    }
  }

  async #start(
    { file, args }: SelfCommand,
    sockets: readonly SharedSocket[],
    answer: (given: UpgradeResponse) => void,
  ): Promise<void> {
    const {
      log,
      clients,
      cluster,
      hasWatchdog,
      retire,
      releaseControl,
      handOverNode,
      reclaimControl,
    } = this.#server;
    const { socketPair, closeDescriptor } = await import("../../../proxy/transport/kernel/pair.ts");
    const [parentFd, childFd] = socketPair();
    const given = [childFd, ...sockets.map(({ descriptor }) => descriptor)];
    const inheritance: InheritedState = {
      channel: FIRST_DESCRIPTOR,
      sockets: sockets.map(({ name }, i) => ({ name, descriptor: FIRST_DESCRIPTOR + 1 + i })),
      disabled: clients.local.gate.named,
      blocks: this.#server.blocks.all,
      addresses: this.#server.addresses(),
    };
    log.write("LOG", `starting ${file} to take over from this process`);
    const child = spawn(file, [...args, ...process.argv.slice(2)], {
      argv0: serverName,
      env: { ...process.env, [inheritanceVariable]: JSON.stringify(inheritance) },
      stdio: ["ignore", "inherit", "inherit", ...given],
    });
    closeDescriptor(childFd);
    this.#starting = { child, missedReload: false };
    const commands = new SuccessorCommands(this.#server);
    const endExternalWrites = clients.local.beginExternalWrites();
    let state: "starting" | "serving" | "failed" = "starting";
    const fail = (why: string) => {
      if (state !== "starting") return;
      state = "failed";
      this.#starting = undefined;
      this.#inProgress = false;
      endExternalWrites();
      this.#reclaimed = reclaimControl();
      answer({ kind: "failed", why });
    };
    const killIfHung = () => {
      if (state === "starting") child.kill("SIGKILL");
    };
    child.once("error", ({ message }) => fail(message));
    child.once("exit", (code, signal) => fail(`the new process exited with ${signal ?? code}`));
    const channel = await openChannel(parentFd, {
      onMessage: (message) => {
        switch (message.kind) {
          case "node_wanted": {
            const why = this.#blocker;
            if (why !== undefined) return channel.send({ kind: "node_stays", why });
            releaseControl();
            if (!hasWatchdog) setTimeout(killIfHung, STARTUP_TIMEOUT_MS).unref();
            const hasPrimary = cluster.state.primary !== undefined;
            return channel.send({ kind: "node", node: handOverNode(), hasPrimary });
          }
          case "started": {
            state = "serving";
            if (this.#starting?.missedReload) child.kill("SIGHUP");
            this.#starting = undefined;
            child.unref();
            commands.reportLosses();
            const { pid = 0 } = child;
            const report = () => answer({ kind: "done", pid, clients: clients.local.clientCount });
            return void retire(pid).then(report, report);
          }
          case "failed":
            return fail(message.why);
          default:
            return commands.onMessage(message);
        }
      },
      onInvalid({ why, id }) {
        log.write("WARNING", why);
        if (id !== undefined) channel.send({ kind: "done", id, isComplete: false });
      },
      onClose() {
        if (state === "serving") commands.releaseAll();
      },
    });
    clients.successor = channel;
  }
}

const needsKernel = "socket handover requires Linux and transport = kernel";

/** Undefined when another user may have written the request, since it names a program to run. */
function readTrustedRequest(path: string): UpgradeRequest | undefined {
  try {
    const { uid, mode } = lstatSync(path);
    if (uid !== getuid?.() || (mode & 0o177) !== 0) return undefined;
    return upgradeRequest.parse(JSON.parse(readFileSync(path, "utf8")));
  } catch {
    return undefined;
  }
}
