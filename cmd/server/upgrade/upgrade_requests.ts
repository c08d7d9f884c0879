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
import { ConsoleError } from "../../../core/admin/console_command.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { SharedSocket } from "../../../proxy/transport/conn.ts";
import type { MovedPlace } from "../../../watchdog/host/host_side.ts";
import type { Self } from "../../cli/self.ts";
import { type Inheritance, inheritanceVariable, openChannel } from "./handover.ts";
import { knownOrders, type OrderedServer, SuccessorOrders } from "./successor_orders.ts";

const upgradeAnswer = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("starting") }),
  z.object({ kind: z.literal("failed"), why: z.string() }),
  z.object({ kind: z.literal("done"), pid: z.int(), clients: z.int() }),
]);
export type UpgradeAnswer = z.infer<typeof upgradeAnswer>;

/** The request file. `pgpool upgrade` creates it, and the server adds its response. */
export const upgradeRequest = z.object({
  program: z.object({ file: z.string(), args: z.array(z.string()).readonly() }),
  answer: upgradeAnswer.optional(),
});
export type UpgradeRequest = z.infer<typeof upgradeRequest>;

export const requestPath = (pidFile: string): string => `${pidFile}.upgrade`;

type OldServer = OrderedServer & {
  readonly log: Log;
  readonly pidFile: string;
  /** The listening sockets; undefined when they cannot be shared. */
  readonly sockets: () => readonly SharedSocket[] | undefined;
  readonly recovery: { readonly isRunning: boolean };
  /** Why the process or watchdog state prevents an upgrade, if it does. */
  readonly refusal: () => string | undefined;
  /**
   * Stops accepting clients, and exits after the last one disconnects. Resolves once all new
   * clients reach process `pid`.
   */
  readonly retire: (pid: number) => Promise<unknown>;
  readonly hasWatchdog: boolean;
  /** Leaves failover decisions to the new process. */
  readonly giveUpCharge: () => void;
  /** Hands over the watchdog membership, if any. */
  readonly handOverNode: () => MovedPlace | undefined;
  /** Reclaims failover control and the watchdog membership after the new process fails. */
  readonly takeBack: () => Promise<void>;
};

/** 0, 1 and 2 are the standard streams. */
const FIRST_DESCRIPTOR = 3;
/** Bounds the time without failover, while the new process has control but is not ready. */
const STARTS_WITHIN_MS = 60_000;

export class UpgradeRequests {
  readonly #server: OldServer;
  #isUnderWay = false;
  /** Node commands in progress. */
  #orders = 0;
  /** The new process until it serves clients, and whether this one has reloaded meanwhile. */
  #starting: { readonly child: ChildProcess; missedReload: boolean } | undefined;
  #takenBack: Promise<void> | undefined;

  constructor(server: OldServer) {
    this.#server = server;
    process.on("SIGUSR2", () => void this.#begin());
  }

  /** @throws ConsoleError if an admin command would not reach the new process's clients */
  requireNewest(): void {
    if (!this.#isUnderWay) return;
    throw new ConsoleError("this process is being replaced by pgpool upgrade", {
      hint: "Connect again when the new process has taken over.",
    });
  }

  /** @throws ConsoleError when a reload would not reach the new process, as that has taken over */
  requireReloadable(): void {
    if (this.#starting === undefined) this.requireNewest();
  }

  /**
   * Node commands and upgrades are mutually exclusive, since the new process would miss the
   * command.
   *
   * @throws ConsoleError during or after an upgrade
   */
  async order<T>(carryOut: () => Promise<T>): Promise<T> {
    this.requireNewest();
    this.#orders++;
    return await carryOut().finally(() => this.#orders--);
  }

  /** Kills a new process that has not taken over yet, since a shutdown would not reach it. */
  async abandon(): Promise<void> {
    const child = this.#starting?.child;
    if (child?.kill("SIGKILL") !== true) return;
    await once(child, "exit");
    await this.#takenBack;
  }

  /** A starting process may have read the old files, so it must reload too. */
  reloaded(): void {
    if (this.#starting !== undefined) this.#starting.missedReload = true;
  }

  get #refusal(): string | undefined {
    const { clients, cluster, recovery, refusal } = this.#server;
    if (cluster.isFailingOver) return "a failover is under way";
    if (recovery.isRunning) return "an online recovery is under way";
    if (this.#orders > 0) return "an order for a node is under way";
    return clients.own.gate.isShut ? "a database is paused: RESUME it first" : refusal();
  }

  async #begin(): Promise<void> {
    const { log, pidFile } = this.#server;
    const path = requestPath(pidFile);
    const request = readOwn(path);
    if (request === undefined || request.answer !== undefined) return;
    const answer = (given: UpgradeAnswer) => {
      if (given.kind === "failed") {
        log.write("WARNING", "the new process does not take over", { detail: given.why });
      }
      try {
        writeFileSync(path, JSON.stringify({ ...request, answer: given }), { flag: "r+" });
      } catch {
        // `pgpool upgrade` was interrupted and has removed the file.
      }
    };
    const sockets = this.#server.sockets();
    const refusal = this.#isUnderWay ? "another one is starting" : this.#refusal;
    if (refusal !== undefined) return answer({ kind: "failed", why: refusal });
    if (sockets === undefined) return answer({ kind: "failed", why: needsKernel });
    this.#isUnderWay = true;
    answer({ kind: "starting" });
    try {
      await this.#start(request.program, sockets, answer);
    } catch (error) {
      answer({ kind: "failed", why: error instanceof Error ? error.message : String(error) });
      this.#isUnderWay = false;
    }
  }

  async #start(
    { file, args }: Self,
    sockets: readonly SharedSocket[],
    answer: (given: UpgradeAnswer) => void,
  ): Promise<void> {
    const { log, clients, cluster, hasWatchdog, retire, giveUpCharge, handOverNode, takeBack } =
      this.#server;
    const { socketPair, closeDescriptor } = await import("../../../proxy/transport/kernel/pair.ts");
    const [own, theirs] = socketPair();
    const given = [theirs, ...sockets.map(({ descriptor }) => descriptor)];
    const inheritance: Inheritance = {
      channel: FIRST_DESCRIPTOR,
      sockets: sockets.map(({ name }, i) => ({ name, descriptor: FIRST_DESCRIPTOR + 1 + i })),
      disabled: clients.own.gate.named,
      orders: knownOrders,
      givesUpCharge: !hasWatchdog,
    };
    log.write("LOG", `starting ${file} to take over from this process`);
    const child = spawn(file, [...args, ...process.argv.slice(2)], {
      argv0: "pgpool",
      env: { ...process.env, [inheritanceVariable]: JSON.stringify(inheritance) },
      stdio: ["ignore", "inherit", "inherit", ...given],
    });
    closeDescriptor(theirs);
    this.#starting = { child, missedReload: false };
    const orders = new SuccessorOrders(this.#server);
    const endDoubt = clients.own.doubtWrites();
    let state: "starting" | "serving" | "failed" = "starting";
    const fail = (why: string) => {
      if (state !== "starting") return;
      state = "failed";
      this.#starting = undefined;
      this.#isUnderWay = false;
      endDoubt();
      this.#takenBack = takeBack();
      answer({ kind: "failed", why });
    };
    const endIfHanging = () => {
      if (state === "starting") child.kill("SIGKILL");
    };
    child.once("error", ({ message }) => fail(message));
    child.once("exit", (code, signal) => fail(`the new process ended with ${signal ?? code}`));
    const channel = await openChannel(own, {
      onNote: (note) => {
        switch (note.kind) {
          case "node_wanted": {
            const why = this.#refusal;
            if (why !== undefined) return channel.send({ kind: "node_stays", why });
            giveUpCharge();
            if (!hasWatchdog) setTimeout(endIfHanging, STARTS_WITHIN_MS).unref();
            const hasPrimary = cluster.state.primary !== undefined;
            return channel.send({ kind: "node", node: handOverNode(), hasPrimary });
          }
          case "started": {
            state = "serving";
            if (this.#starting?.missedReload) child.kill("SIGHUP");
            this.#starting = undefined;
            child.unref();
            orders.reportLosses();
            const { pid = 0 } = child;
            const report = () => answer({ kind: "done", pid, clients: clients.own.clientCount });
            return void retire(pid).then(report, report);
          }
          case "failed":
            return fail(note.why);
          default:
            return orders.hear(note);
        }
      },
      onClose() {
        if (state === "serving") orders.releaseAll();
      },
    });
    clients.successor = channel;
  }
}

const needsKernel =
  "its sockets cannot be handed on: that takes transport = kernel, which needs Linux";

/** Undefined when another user may have written the request, since it names a program to run. */
function readOwn(path: string): UpgradeRequest | undefined {
  try {
    const { uid, mode } = lstatSync(path);
    if (uid !== getuid?.() || (mode & 0o177) !== 0) return undefined;
    return upgradeRequest.parse(JSON.parse(readFileSync(path, "utf8")));
  } catch {
    return undefined;
  }
}
