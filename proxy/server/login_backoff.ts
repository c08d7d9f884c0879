/**
 * Applies server_login_retry to one server that is starting, stopping or recovering. Other
 * rejections depend on the user or the password, so they must not delay other logins.
 */

import { setTimeout as delay } from "node:timers/promises";
import { BackendRefused } from "../../core/auth/client.ts";
import type { Clock } from "../../core/base/ports.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";

const CANNOT_CONNECT_NOW = "57P03";
/** A login waits for a retry that is due this soon, instead of failing with a stale error. */
const RETRY_WAIT_MAX_MS = 250;
/** A retry that hangs must not block the other logins. */
const RETRY_TIMEOUT_MS = 1000;

/** Calls `onAccepted` when the server requests a password, which a client may be slow to send. */
type Login<T> = (onAccepted: () => void) => Promise<T>;

export class LoginBackoff {
  readonly #clock: Clock;
  #refusal: { readonly error: BackendRefused; readonly at: number } | undefined;
  /** The one login that follows a pause. Resolves to its error if it is refused too. */
  #retry: Promise<BackendRefused | undefined> | undefined;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  async run<T>(pauseMs: number, login: Login<T>): Promise<T> {
    if (this.#refusal === undefined || pauseMs === 0) return await this.#attempt(login);
    if (this.#retry !== undefined) {
      const error = await withTimeoutOr(this.#retry, RETRY_TIMEOUT_MS, undefined);
      if (error !== undefined) throw error;
      return await this.#attempt(login);
    }
    const remainingMs = this.#refusal.at + pauseMs - this.#clock();
    if (remainingMs > RETRY_WAIT_MAX_MS) throw this.#refusal.error;
    const { promise, resolve } = Promise.withResolvers<BackendRefused | undefined>();
    this.#retry = promise;
    if (remainingMs > 0) await delay(remainingMs);
    return await this.#attempt(login, (error) => {
      if (this.#retry === promise) this.#retry = undefined;
      resolve(error);
    });
  }

  async #attempt<T>(login: Login<T>, onResult?: (error?: BackendRefused) => void): Promise<T> {
    const record = (error?: BackendRefused) => {
      this.#refusal = error && { error, at: this.#clock() };
      onResult?.(error);
    };
    try {
      const connection = await login(record);
      record();
      return connection;
    } catch (error) {
      const isRefused = error instanceof BackendRefused && error.code === CANNOT_CONNECT_NOW;
      record(isRefused ? error : undefined);
      throw error;
    }
  }
}
