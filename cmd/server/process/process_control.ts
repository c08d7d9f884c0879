/**
 * Stop, reload and log rotation, by a signal or by PCP. After a stop in one mode a stop in a harder mode
 * (smart, fast, immediate) can follow.
 */

import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log, ProcessControl, StopMode } from "../../../core/base/ports.ts";
import { ConfigFileError, contextOf } from "../../../core/config/conf_file.ts";
import { onInterrupt } from "./interrupt.ts";

/** What is stopped, reloaded and rotated. */
type Server = {
  readonly log: Log;
  /** New clients are refused with an error. */
  readonly refuseClients: (mode: StopMode) => Promise<void>;
  /** Resolves when the last client has left. */
  readonly untilEmpty: () => Promise<void>;
  /** Ends all sessions with the error that the server stops. */
  readonly endClients: () => void;
  /** Throws for a mistake in the files, and the old configuration stays in force. */
  readonly reload: () => void;
  readonly onReloadResult?: (error: Error | undefined) => void;
  /** False without log files (logging_collector). */
  readonly rotateLog: () => boolean;
};

const signalNumbers = { smart: 15, fast: 2, immediate: 3 } as const;

export class ServerControl implements ProcessControl {
  /** Resolves when the server may end. */
  readonly stopped: Promise<void>;
  readonly #server: Server;
  #mode: StopMode | undefined;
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

  /** Whether a stop has been asked for. */
  get stopping(): boolean {
    return this.#mode !== undefined;
  }

  /**
   * Smart waits until all clients have left. Fast ends their sessions and waits until they know it.
   * Immediate does not wait. A second fast stop is an immediate one.
   */
  stop(mode: StopMode): void {
    const before = this.#mode;
    const now = harder(before, mode);
    if (now === before) return;
    this.#mode = now;
    const { log, refuseClients, untilEmpty, endClients } = this.#server;
    log.write("LOG", `exit handler called (signal: ${signalNumbers[now]})`);
    log.write("LOG", `shutting down by signal ${signalNumbers[now]}`);
    if (before === undefined) log.write("LOG", "terminating all child processes");
    const closed = before === undefined ? refuseClients(now) : Promise.resolve();
    closed
      .then(async () => {
        // Meanwhile a harder stop may have been asked for, which then does the rest.
        if (this.#mode !== now) return;
        if (now !== "smart") endClients();
        if (now !== "immediate") await untilEmpty();
        this.#end();
      })
      .catch(this.#fail);
  }

  /**
   * After `pgpool upgrade`: the new process accepts clients, and this one ends when its own clients have
   * left, or by a harder stop.
   */
  retire(successor: number, socketsLeft: Promise<unknown>): void {
    if (this.#mode !== undefined) return;
    this.#mode = "smart";
    const { log, untilEmpty } = this.#server;
    log.write(
      "LOG",
      `process ${successor} has taken over: this one serves its clients to their end`,
    );
    socketsLeft
      .then(async () => {
        await untilEmpty();
        if (this.#mode === "smart") this.#end();
      })
      .catch(this.#fail);
  }

  reload(): Error | undefined {
    try {
      this.#server.reload();
      this.#server.onReloadResult?.(undefined);
      return undefined;
    } catch (thrown) {
      // A mistake in a file must not end the server.
      const error = thrown instanceof Error ? thrown : new Error(String(thrown));
      this.#server.log.write("WARNING", "reload failed", whatIsWrong(error));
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
    process.on("SIGHUP", () => this.reload());
    process.on("SIGUSR1", () => void this.rotateLog());
    process.on("SIGUSR2", () => undefined);
  }
}

/**
 * Keeps the signals for a reload and a log rotation from ending a server that starts. The returned function
 * sends again those that came meanwhile.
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
export function whatIsWrong(error: Error): {
  readonly detail: string;
  readonly hint?: string | undefined;
} {
  const { detail, hint } = error instanceof PgpoolError ? error : {};
  const message =
    error instanceof ConfigFileError ? `${contextOf(error)}: ${error.message}` : error.message;
  return { detail: detail === undefined ? message : `${message}\n${detail}`, hint };
}

const hardness = { smart: 0, fast: 1, immediate: 2 } as const;

function harder(before: StopMode | undefined, asked: StopMode): StopMode {
  if (before === undefined) return asked;
  if (before === "fast" && asked === "fast") return "immediate";
  return hardness[asked] > hardness[before] ? asked : before;
}
