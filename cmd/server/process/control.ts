/**
 * Shutdown, reload and log rotation, by signal or PCP. A shutdown can escalate from smart to fast
 * to immediate.
 */

import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log, ProcessControl, StopMode } from "../../../core/base/ports.ts";
import { ConfigFileError, contextOf } from "../../../core/config/conf_file.ts";
import { onInterrupt } from "./interrupt.ts";

type Server = {
  readonly log: Log;
  /** New clients are refused with an error. */
  readonly refuseClients: (mode: StopMode) => Promise<void>;
  /** Resolves when the last client has disconnected. */
  readonly untilEmpty: () => Promise<void>;
  /** Terminates all sessions with a shutdown error. */
  readonly terminateClients: () => void;
  /** Rejects if a file is invalid, leaving the old configuration in effect. */
  readonly reload: () => Promise<void>;
  readonly onReloadResult?: (error: Error | undefined) => void;
  /** False without log files (logging_collector). */
  readonly rotateLog: () => boolean;
};

const signalNumbers = { smart: 15, fast: 2, immediate: 3 } as const;

export class ServerControl implements ProcessControl {
  /** Resolves when the process may exit. */
  readonly stopped: Promise<void>;
  readonly #server: Server;
  #mode: StopMode | undefined;
  #lastReload: Promise<Error | undefined> = Promise.resolve(undefined);
  #end: () => void = () => undefined;
  #fail: (error: unknown) => void = () => undefined;

  constructor(server: Server) {
    this.#server = server;
    this.stopped = new Promise((resolve, reject) => {
      this.#end = resolve;
      this.#fail = reject;
    });
  }

  get stopMode(): StopMode | undefined {
    return this.#mode;
  }

  /** Whether shutdown was requested. */
  get stopping(): boolean {
    return this.#mode !== undefined;
  }

  /**
   * Smart waits for clients to disconnect. Fast terminates their sessions and waits until they are
   * notified. Immediate does not wait. A second fast request escalates to immediate.
   */
  stop(mode: StopMode): void {
    const before = this.#mode;
    const now = escalate(before, mode);
    if (now === before) return;
    this.#mode = now;
    const { log, refuseClients, untilEmpty, terminateClients } = this.#server;
    log.write("LOG", `exit handler called (signal: ${signalNumbers[now]})`);
    log.write("LOG", `shutting down by signal ${signalNumbers[now]}`);
    if (before === undefined) log.write("LOG", "terminating all child processes");
    const closed = before === undefined ? refuseClients(now) : Promise.resolve();
    closed
      .then(async () => {
        // If the shutdown has escalated meanwhile, that call finishes it.
        if (this.#mode !== now) return;
        if (now !== "smart") terminateClients();
        if (now !== "immediate") await untilEmpty();
        this.#end();
      })
      .catch(this.#fail);
  }

  /**
   * After `pgpool upgrade`: exits when the remaining clients disconnect, or on a faster shutdown.
   */
  retire(successor: number, socketsReleased: Promise<unknown>): void {
    if (this.#mode !== undefined) return;
    this.#mode = "smart";
    const { log, untilEmpty } = this.#server;
    log.write("LOG", `process ${successor} has taken over: draining the remaining clients`);
    socketsReleased
      .then(async () => {
        await untilEmpty();
        if (this.#mode === "smart") this.#end();
      })
      .catch(this.#fail);
  }

  /** Reloads run in order, since one may have to probe new servers. */
  reload(): Promise<Error | undefined> {
    this.#lastReload = this.#lastReload.then(() => this.#reload());
    return this.#lastReload;
  }

  async #reload(): Promise<Error | undefined> {
    try {
      await this.#server.reload();
      this.#server.onReloadResult?.(undefined);
      return undefined;
    } catch (thrown) {
      // A configuration error must not crash the server.
      const error = thrown instanceof Error ? thrown : new Error(String(thrown));
      this.#server.log.write("WARNING", "reload failed", errorDetails(error));
      this.#server.onReloadResult?.(error);
      return error;
    }
  }

  rotateLog(): boolean {
    return this.#server.rotateLog();
  }

  /** SIGUSR1 rotates the log, as in Pgpool-II's logger process. SIGUSR2 is for `pgpool upgrade`. */
  handleSignals(): void {
    process.on("SIGTERM", () => this.stop("smart"));
    onInterrupt(() => this.stop("fast"));
    process.on("SIGQUIT", () => this.stop("immediate"));
    process.on("SIGHUP", () => void this.reload());
    process.on("SIGUSR1", () => void this.rotateLog());
    process.on("SIGUSR2", () => undefined);
  }
}

/**
 * Prevents SIGHUP and SIGUSR1 from killing the server during startup. The returned function raises
 * the deferred signals again.
 */
export function deferSignals(): () => void {
  const received = new Set<NodeJS.Signals>();
  for (const signal of ["SIGHUP", "SIGUSR1"] as const)
    process.on(signal, () => received.add(signal));
  return () => {
    for (const signal of received) process.kill(process.pid, signal);
  };
}

/** The error as detail and hint of another message. */
export function errorDetails(error: Error): {
  readonly detail: string;
  readonly hint?: string | undefined;
} {
  const { detail, hint } = error instanceof PgpoolError ? error : {};
  const message =
    error instanceof ConfigFileError ? `${contextOf(error)}: ${error.message}` : error.message;
  return { detail: detail === undefined ? message : `${message}\n${detail}`, hint };
}

const urgency = { smart: 0, fast: 1, immediate: 2 } as const;

function escalate(before: StopMode | undefined, requested: StopMode): StopMode {
  if (before === undefined) return requested;
  if (before === "fast" && requested === "fast") return "immediate";
  return urgency[requested] > urgency[before] ? requested : before;
}
