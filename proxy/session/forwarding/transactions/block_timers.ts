/** Enforces the server's timeouts for a lazy block, which no server may have. */

import { PgpoolError } from "../../../../core/base/errors.ts";
import { clampDelay } from "../../../../core/base/timer.ts";
import type { BlockDefaults } from "../../handler/ports.ts";

class BlockTimeout extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity = "FATAL";

  constructor(cause: string, sqlstate: string) {
    super(`terminating connection due to ${cause}`);
    this.sqlstate = sqlstate;
  }
}

type Timer = ReturnType<typeof setTimeout>;

export class BlockTimers {
  readonly defaults: BlockDefaults;
  readonly #terminate: (error: PgpoolError) => void;
  readonly #total: Timer | undefined;
  #idle: Timer | undefined;

  /** The client is idle. */
  constructor(defaults: BlockDefaults, terminate: (error: PgpoolError) => void) {
    this.defaults = defaults;
    this.#terminate = terminate;
    this.#total = this.#start(defaults.totalTimeoutMs, "transaction timeout", "25P04");
    this.setIdle(true);
  }

  setIdle(isIdle: boolean): void {
    clearTimeout(this.#idle);
    this.#idle = isIdle
      ? this.#start(this.defaults.idleTimeoutMs, "idle-in-transaction timeout", "25P03")
      : undefined;
  }

  stop(): void {
    clearTimeout(this.#idle);
    clearTimeout(this.#total);
  }

  #start(ms: number, cause: string, sqlstate: string): Timer | undefined {
    if (ms === 0) return undefined;
    return setTimeout(() => this.#terminate(new BlockTimeout(cause, sqlstate)), clampDelay(ms));
  }
}
