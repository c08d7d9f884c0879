/**
 * Throttles logins after failures of the same user and address. A delayed client holds no slot or
 * server connection, so it does not block others.
 */

import {
  FailedLogins,
  type LoginAttempt,
  type LoginDelayLimits,
  type LoginFailures,
  type LoginOrigin,
  loginDelayMs,
} from "../../../core/auth/failed_logins.ts";
import type { Clock, Log } from "../../../core/base/ports.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { LoginDelaysView } from "../../../core/reports/view/view.ts";
import type { Meters } from "../../stats/meters.ts";
import type { PeerAddress } from "../../transport/conn.ts";
import type { OtherEngines } from "../signals/other_engines.ts";

type LoginDelaysDeps = {
  readonly config: Pick<Config, "login_delay_after" | "login_delay_max">;
  /** Monotonic. */
  readonly steadyClock: Clock;
  readonly meters: Pick<Meters, "process">;
  /** Notified of login results. */
  readonly others?: Pick<OtherEngines, "loginEnded"> | undefined;
};

type LoginOutcome = {
  /** Whether the client responded to the authentication request. */
  readonly hasResponded: boolean;
  /** Undefined on success. */
  readonly sqlstate: string | undefined;
};

export const originOf = (user: string, peer: PeerAddress): LoginOrigin => ({
  user,
  address: peer.kind === "unix" ? "[local]" : peer.host,
});

/** SQLSTATE class: invalid authorization specification. */
const REFUSED = "28";

export class LoginDelays {
  readonly #deps: LoginDelaysDeps;
  readonly #failed = new FailedLogins();
  /** The functions that wake the waiting clients, by user and address. */
  readonly #waiting = new Map<LoginFailures, Set<() => void>>();
  waitingCount = 0;

  constructor(deps: LoginDelaysDeps) {
    this.#deps = deps;
  }

  get #limits(): LoginDelayLimits {
    const { login_delay_after: after, login_delay_max: maxMs } = this.#deps.config;
    return { after, maxMs };
  }

  /** Resolves when the client may log in. Rejects with the signal's reason. */
  async begin(origin: LoginOrigin, signal: AbortSignal): Promise<LoginAttempt> {
    for (;;) {
      const attempt = this.#failed.begin(origin, this.#deps.steadyClock(), this.#limits);
      const { failures, waitMs, isOverLimit } = attempt;
      if (failures === undefined || waitMs === 0) return attempt;
      const end = await this.#wait(failures, waitMs, signal);
      if (end === "admitted" || (end === "elapsed" && !isOverLimit)) return attempt;
      this.#failed.abandon(attempt);
      signal.throwIfAborted();
    }
  }

  async #wait(
    failures: LoginFailures,
    waitMs: number,
    signal: AbortSignal,
  ): Promise<"elapsed" | "admitted" | "aborted"> {
    const others = this.#waiting.get(failures) ?? new Set();
    this.#waiting.set(failures, others);
    const { promise, resolve } = Promise.withResolvers<"elapsed" | "admitted" | "aborted">();
    const resume = () => resolve("admitted");
    const abort = () => resolve("aborted");
    const timer = setTimeout(() => resolve("elapsed"), clampDelay(waitMs));
    signal.addEventListener("abort", abort);
    if (signal.aborted) abort();
    others.add(resume);
    this.waitingCount++;
    this.#deps.meters.process.loginDelays++;
    const end = await promise;
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
    this.waitingCount--;
    others.delete(resume);
    if (others.size === 0) this.#waiting.delete(failures);
    return end;
  }

  /** Must be called once for each `begin`. */
  end(attempt: LoginAttempt, { hasResponded, sqlstate }: LoginOutcome, log: Log): void {
    // No password was tried: psql disconnects to prompt for one.
    if (!hasResponded) this.#failed.abandon(attempt);
    else if (sqlstate === undefined) this.#succeed(attempt, log);
    else if (sqlstate.startsWith(REFUSED)) this.#fail(attempt, log);
    else this.#failed.abandon(attempt);
  }

  #fail(attempt: LoginAttempt, log: Log): void {
    const limits = this.#limits;
    if (limits.maxMs === 0) {
      this.#failed.abandon(attempt);
      return;
    }
    const { user, address, count } = this.#failed.fail(attempt, this.#deps.steadyClock());
    this.#deps.others?.loginEnded(attempt.origin, false);
    if (count !== limits.after) return;
    log.write("WARNING", `logins of user "${user}" from ${address} are now delayed`, {
      detail: `${count} consecutive logins failed.`,
    });
  }

  /** Records a login result from another engine. */
  recordRemoteResult(origin: LoginOrigin, succeeded: boolean): void {
    const now = this.#deps.steadyClock();
    const attempt = this.#failed.begin(origin, now, this.#limits);
    if (succeeded) this.#admit(attempt);
    else this.#failed.fail(attempt, now);
  }

  #admit(attempt: LoginAttempt): LoginFailures | undefined {
    const failures = this.#failed.succeed(attempt, this.#deps.steadyClock());
    for (const resume of (failures && this.#waiting.get(failures)) ?? []) resume();
    return failures;
  }

  #succeed(attempt: LoginAttempt, log: Log): void {
    const failures = this.#admit(attempt);
    if (failures === undefined) return;
    this.#deps.others?.loginEnded(attempt.origin, true);
    const { user, address, count } = failures;
    if (loginDelayMs(count, this.#limits) === 0) return;
    log.write("LOG", `user "${user}" from ${address} has logged in after ${count} failures`);
  }

  view(): LoginDelaysView {
    const now = this.#deps.steadyClock();
    const limits = this.#limits;
    const origins = this.#failed.all.flatMap((failures) => {
      const { user, address, count, lastAt } = failures;
      const delayMs = loginDelayMs(count, limits);
      const waiting = this.#waiting.get(failures)?.size ?? 0;
      return delayMs === 0
        ? []
        : [{ user, address, count, sinceMs: now - lastAt, delayMs, waiting }];
    });
    return { waitingCount: this.waitingCount, origins };
  }
}
