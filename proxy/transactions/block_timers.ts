/** The timers of a block that is not fixed to a server. */
import { PgpoolError } from "../../core/base/errors.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { BlockDefaults } from "./block_defaults.ts";

/** A client that sends its next statement at once keeps the connection, and needs no replay. */
const RELEASE_DELAY_MS = 5;

class BlockTimeout extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity = "FATAL";

  constructor(cause: string, sqlstate: string) {
    super(`terminating connection due to ${cause}`);
    this.sqlstate = sqlstate;
  }
}

export class BlockTimers {
  readonly #terminate: (error: PgpoolError) => void;
  #idleTimeoutMs = 0;
  #idle: ReturnType<typeof setTimeout> | undefined;
  #total: ReturnType<typeof setTimeout> | undefined;

  constructor(terminate: (error: PgpoolError) => void) {
    this.#terminate = terminate;
  }

  start({ idleTimeoutMs, totalTimeoutMs }: BlockDefaults): void {
    this.#idleTimeoutMs = idleTimeoutMs;
    if (totalTimeoutMs > 0)
      this.#total = this.#timeout(totalTimeoutMs, "transaction timeout", "25P04");
  }

  /** The client is idle, and no server has the block. */
  onIdle(): void {
    this.onBusy();
    if (this.#idleTimeoutMs > 0)
      this.#idle = this.#timeout(this.#idleTimeoutMs, "idle-in-transaction timeout", "25P03");
  }

  /** The client is idle, and a server has the block. */
  releaseLater(release: () => void): void {
    this.onBusy();
    this.#idle = setTimeout(release, RELEASE_DELAY_MS);
  }

  onBusy(): void {
    clearTimeout(this.#idle);
    this.#idle = undefined;
  }

  stop(): void {
    this.onBusy();
    clearTimeout(this.#total);
    this.#total = undefined;
    this.#idleTimeoutMs = 0;
  }

  #timeout(ms: number, cause: string, sqlstate: string): ReturnType<typeof setTimeout> {
    return setTimeout(() => this.#terminate(new BlockTimeout(cause, sqlstate)), clampDelay(ms));
  }
}
