/** Enforces the server's timeouts for a lazy block, which no server may have. */

import { PgpoolError } from "../../../../core/base/errors.ts";
import { clampDelay } from "../../../../core/base/timer.ts";
import type { BlockDefaults, PooledConnections } from "../../handler/ports.ts";

class BlockTimeout extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity = "FATAL";

  constructor(cause: string, sqlstate: string) {
    super(`terminating connection due to ${cause}`);
    this.sqlstate = sqlstate;
  }
}

type TimedClient = Pick<PooledConnections, "isClientWaiting" | "terminate">;
type Timer = ReturnType<typeof setTimeout>;

const startTimer = (ms: number, onTimeout: () => void): Timer | undefined =>
  ms === 0 ? undefined : setTimeout(onTimeout, clampDelay(ms));

export class BlockTimers {
  readonly defaults: BlockDefaults;
  readonly #client: TimedClient;
  readonly #total: Timer | undefined;
  #idle: Timer | undefined;

  /** The client is idle. */
  constructor(defaults: BlockDefaults, client: TimedClient) {
    this.defaults = defaults;
    this.#client = client;
    this.#total = startTimer(defaults.totalTimeoutMs, () =>
      client.terminate(new BlockTimeout("transaction timeout", "25P04")),
    );
    this.setIdle(true);
  }

  setIdle(isIdle: boolean): void {
    clearTimeout(this.#idle);
    this.#idle = isIdle ? startTimer(this.defaults.idleTimeoutMs, this.#onIdleTimeout) : undefined;
  }

  stop(): void {
    clearTimeout(this.#idle);
    clearTimeout(this.#total);
  }

  /** A message may wait without a call of `setIdle`, as during PAUSE. Its response restarts the timer. */
  readonly #onIdleTimeout = (): void => {
    if (this.#client.isClientWaiting === true) return;
    this.#client.terminate(new BlockTimeout("idle-in-transaction timeout", "25P03"));
  };
}
