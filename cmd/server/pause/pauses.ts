/** Tracks each PAUSE from its start to its end: a RESUME, a cancellation or its deadline. */

import type { Log } from "../../../core/base/ports.ts";
import { formatTimeWithZone } from "../../../core/base/time.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import {
  ConsoleError,
  type DatabaseAction,
  describeDatabase,
} from "../../../core/reports/console/command.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";

export interface PausedClients {
  readonly local: Pick<ClientService, "gate" | "pauseBlockers">;
  /** Changes the gate before it returns. */
  act(action: DatabaseAction, database: string | undefined, signal?: AbortSignal): Promise<void>;
  undoPause(database: string | undefined): void;
}

export class Pause {
  readonly database: string | undefined;
  /** Resolves when no client can write. Rejects if the pause ends before that. */
  readonly completion = Promise.withResolvers<void>();
  isComplete = false;
  timer: ReturnType<typeof setTimeout> | undefined;
  /** Why it ended; undefined while it is in effect. */
  end: Promise<unknown> | undefined;

  constructor(database: string | undefined) {
    this.database = database;
    this.completion.promise.catch(() => {}); // a peer may never ask for the result
  }
}

const BLOCKERS_SHOWN = 10;

export class Pauses {
  readonly #clients: PausedClients;
  readonly #log: Log;
  readonly #active = new Set<Pause>();
  /** Completed pauses that reached their deadline, and when. The next RESUME reports them. */
  readonly #expired = new Map<Pause, number>();

  constructor(clients: PausedClients, log: Log) {
    this.#clients = clients;
    this.#log = log;
  }

  /** Like `ClientService.act`. Aborting a pending PAUSE ends it. */
  async act(
    action: DatabaseAction,
    database: string | undefined,
    signal?: AbortSignal,
    durationMs?: number,
  ): Promise<void> {
    if (action === "pause") return await this.#pause(database, durationMs, signal);
    const expiry = action === "resume" ? this.#takeExpiry(database) : undefined;
    const done = this.#clients.act(action, database, signal);
    const { gate } = this.#clients.local;
    for (const pause of this.#active) {
      const { database: name } = pause;
      if (name === undefined ? !gate.isPaused(name) : !gate.pausedByName.includes(name))
        this.#end(pause, new ConsoleError("PAUSE was canceled by RESUME"));
      // The shutdown relies on the global pause.
      else if (action === "release_servers" && name === undefined) clearTimeout(pause.timer);
    }
    if (expiry === undefined) return await done;
    await done.catch(() => {}); // usually nothing is paused
    throw expiry;
  }

  async #pause(database?: string, durationMs?: number, signal?: AbortSignal): Promise<void> {
    signal?.throwIfAborted();
    const pause = this.begin(database, durationMs);
    const cancel = () => this.withdraw(pause, signal?.reason);
    signal?.addEventListener("abort", cancel);
    await pause.completion.promise.finally(() => signal?.removeEventListener("abort", cancel));
  }

  /** @throws ConsoleError if the database is paused already */
  begin(database: string | undefined, durationMs: number | undefined): Pause {
    if (this.#clients.local.gate.isPaused(database))
      throw new ConsoleError("already suspended/paused");
    this.#takeExpiry(database);
    const pause = new Pause(database);
    this.#active.add(pause);
    if (durationMs !== undefined)
      pause.timer = setTimeout(() => this.#expire(pause), clampDelay(durationMs)).unref();
    this.#clients.act("pause", database).then(
      () => {
        if (pause.end !== undefined) return;
        pause.isComplete = true;
        pause.completion.resolve();
      },
      (error: unknown) => this.withdraw(pause, error),
    );
    return pause;
  }

  /** Ends a pause whose command has failed. Other pauses stay. */
  withdraw(pause: Pause, reason: unknown = new ConsoleError("PAUSE was canceled")): void {
    this.#expired.delete(pause);
    if (pause.end !== undefined) return;
    this.#log.write("LOG", `PAUSE of ${describeDatabase(pause.database)} was canceled, resuming`);
    this.#undo(pause, reason);
  }

  /** Whether a PAUSE of all databases is complete and in effect. */
  get isComplete(): boolean {
    return [...this.#active].some(
      ({ database, isComplete }) => database === undefined && isComplete,
    );
  }

  /** Whether completed pauses hold the clients of all these databases. False without any pause. */
  covers(databases: readonly string[]): boolean {
    const paused = [...this.#active].flatMap(({ database, isComplete }) =>
      isComplete ? [database] : [],
    );
    return (
      this.isComplete || (paused.length > 0 && databases.every((name) => paused.includes(name)))
    );
  }

  /** The error for the operator, if a pause has reached its deadline and no RESUME has reported it. */
  expiryOf(database: string | undefined): ConsoleError | undefined {
    const found = [...this.#expired].find(([pause]) => overlaps(pause, database));
    return found && expiryError(...found);
  }

  #takeExpiry(database: string | undefined): ConsoleError | undefined {
    const error = this.expiryOf(database);
    for (const pause of this.#expired.keys())
      if (overlaps(pause, database)) this.#expired.delete(pause);
    return error;
  }

  #expire(pause: Pause): void {
    const now = Date.now();
    if (pause.isComplete) this.#expired.set(pause, now);
    // The blockers are requested first, since the resumed clients would be listed too.
    const error = pause.isComplete
      ? Promise.resolve(expiryError(pause, now))
      : this.#clients.local.pauseBlockers(pause.database).then(timeoutError);
    this.#undo(pause, error);
    const message = `PAUSE of ${describeDatabase(pause.database)} reached its deadline, resuming`;
    void error.then(({ detail }) =>
      this.#log.write("WARNING", message, { detail: pause.isComplete ? undefined : detail }),
    );
  }

  #undo(pause: Pause, reason: unknown): void {
    this.#clients.undoPause(pause.database);
    this.#end(pause, reason);
  }

  /** `reason` may be a promise. */
  #end(pause: Pause, reason: unknown): void {
    this.#active.delete(pause);
    clearTimeout(pause.timer);
    pause.end = Promise.resolve(reason);
    void pause.end.then(pause.completion.reject);
  }
}

const overlaps = (pause: Pause, database: string | undefined): boolean =>
  database === undefined || pause.database === undefined || pause.database === database;

const expiryError = ({ database }: Pause, at: number) =>
  new ConsoleError(
    `the pause of ${describeDatabase(database)} expired at ${formatTimeWithZone(at)}`,
    { detail: "Clients resumed at that time, and may have written since." },
  );

function timeoutError(blockers: readonly string[]): ConsoleError {
  const lines = blockers.slice(0, BLOCKERS_SHOWN).map((blocker) => `Waited for ${blocker}.`);
  if (blockers.length > lines.length)
    lines.push(`Waited for ${blockers.length - lines.length} more.`);
  const detail = lines.join("\n") || undefined;
  return new ConsoleError("PAUSE did not complete before its deadline", { detail });
}
