/** A pool's failed connection attempts since the last successful one. */
import { isDenied, isTooManyConnections } from "../../../server/login_refused.ts";

export class OpenFailures {
  hasFailed = false;
  /** The server's latest refusal, and the time of the first in this series. */
  refusal: { readonly error: Error; readonly since: number } | undefined;
  /** Suppresses retries after a refusal, until the next tick or until a connection is dropped. */
  isBackingOff = false;
  /** Whether a connection was closed to make room during the current `refusal`. */
  hasMadeRoom = false;

  /** Returns for how many milliseconds the server has been refusing connections. */
  record(error: Error, now: number): number {
    const since = this.refusal?.since ?? now;
    this.hasFailed = true;
    if (isDenied(error) || isTooManyConnections(error)) this.refusal = { error, since };
    return now - since;
  }

  clear(): void {
    this.refusal = undefined;
    this.hasFailed = this.isBackingOff = this.hasMadeRoom = false;
  }
}
