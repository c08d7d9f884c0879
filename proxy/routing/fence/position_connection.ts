/** A dedicated connection that repeats one position query. It opens on demand and closes when idle. */

import { setTimeout as sleep } from "node:timers/promises";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Backend } from "../../server/backend.ts";
import { prepareQuery, queryRows } from "../../server/backend_query.ts";
import { classifyFailure, reasonOf } from "../../server/connection.ts";
import { isDenied } from "../../server/login_refused.ts";
import { identifyServer } from "../../server/server_identity.ts";
import type { PositionSource, Sample } from "./wal_fence.ts";

const TIMEOUT_MS = 5000;
const IDLE_TIMEOUT_MS = 60_000;
const RETRY_MS = 500;
const DOWN_RETRY_MS = 100;
const CANNOT_CONNECT_NOW = "57P03";
/** Repeating a rejected login or query would fill the server's log. */
export const DENIED_RETRY_MS = 10_000;

type Options = {
  readonly node: NodeId;
  readonly sql: string;
  readonly open: (signal: AbortSignal) => Promise<Backend>;
  readonly log: Log;
};

type Connection = {
  readonly backend: Backend;
  readonly run: Awaited<ReturnType<typeof prepareQuery>>;
};

export class PositionConnection implements PositionSource {
  readonly #options: Options;
  #connection: Connection | undefined;
  #usedAt = 0;
  /** Set from a failure until the next success. */
  #retryAt: number | undefined;
  #wasDenied = false;
  /** Aborted by `close`. */
  #lifetime = new AbortController();
  roundTripMs: number | undefined;
  isDown = false;

  constructor(options: Options) {
    this.#options = options;
  }

  get serverId(): string | undefined {
    return this.#current?.backend.serverId;
  }

  get isDenied(): boolean {
    return this.#wasDenied && performance.now() < (this.#retryAt ?? 0);
  }

  get #current(): Connection | undefined {
    const backend = this.#connection?.backend;
    return backend?.closed || backend?.isRetired ? undefined : this.#connection;
  }

  async query(): Promise<Sample | undefined> {
    const { signal } = this.#lifetime;
    const delayMs = (this.#retryAt ?? 0) - performance.now();
    if (delayMs > 0 && !this.isDown) return undefined;
    // Reads rely on `isDown`, so it must come from an attempt after their arrival.
    if (delayMs > 0) await sleep(delayMs);
    const current = this.#current;
    try {
      const { backend, run } = current ?? (await this.#connect(signal));
      const sentAt = performance.now();
      this.#usedAt = sentAt;
      const [row] = await run();
      const elapsed = performance.now() - sentAt;
      this.roundTripMs = Math.min(this.roundTripMs ?? elapsed, elapsed);
      this.#retryAt = undefined;
      this.#wasDenied = this.isDown = false;
      return backend.isRetired ? undefined : { row, sentAt, serverId: backend.serverId };
    } catch (error) {
      if (signal.aborted) return undefined;
      // Only a new connection shows whether the server is down.
      if (current?.backend.closed === true) return await this.query();
      this.#onFailure(error);
      return undefined;
    }
  }

  async #connect(lifetime: AbortSignal): Promise<Connection> {
    this.#disconnect();
    const { open, sql } = this.#options;
    const backend = await open(AbortSignal.any([lifetime, AbortSignal.timeout(TIMEOUT_MS)]));
    try {
      if (backend.refusesReads) {
        await queryRows(
          backend,
          "SET default_transaction_isolation = 'read committed'",
          TIMEOUT_MS,
        );
        await identifyServer(backend, Date.now());
      }
      const run = await prepareQuery(backend, "pgpool_fence", sql, TIMEOUT_MS);
      await run(); // the first execution loads catalog caches, so it must not be timed
      lifetime.throwIfAborted();
      this.#connection = { backend, run };
      return this.#connection;
    } catch (error) {
      backend.close();
      throw error;
    }
  }

  #onFailure(error: unknown): void {
    const { log, node } = this.#options;
    const isRejected = isDenied(error);
    if (this.#retryAt === undefined) {
      log.write(
        isRejected ? "WARNING" : "LOG",
        `could not query the WAL position of DB node ${node}`,
        {
          detail: reasonOf(error),
          hint: isRejected
            ? "Check sr_check_user. Meanwhile each session queries WAL positions on its own connections, which is slower."
            : "Reads use the primary until this query of sr_check_user succeeds.",
        },
      );
    }
    this.#wasDenied = isRejected;
    this.isDown =
      error instanceof BackendRefused
        ? error.code === CANNOT_CONNECT_NOW
        : classifyFailure(error) === "refused";
    const delayMs = isRejected ? DENIED_RETRY_MS : this.isDown ? DOWN_RETRY_MS : RETRY_MS;
    this.#retryAt = performance.now() + delayMs;
    this.#disconnect();
  }

  tick(): void {
    if (this.#current === undefined || performance.now() - this.#usedAt > IDLE_TIMEOUT_MS)
      this.#disconnect();
  }

  close(): void {
    this.#lifetime.abort();
    this.#lifetime = new AbortController();
    this.#disconnect();
  }

  #disconnect(): void {
    this.#connection?.backend.close();
    this.#connection = this.roundTripMs = undefined;
  }
}
