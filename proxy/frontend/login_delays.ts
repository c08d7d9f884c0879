/**
 * Throttles logins after failures of the same user and address. A delayed client holds no slot or
 * server connection, so it does not block others.
 */
import type { LoginDelaysView } from "../../core/admin/view.ts";
import {
  FailedLogins,
  type LoginAttempt,
  type LoginDelayLimits,
  type LoginFailures,
  type LoginOrigin,
  loginDelayMs,
} from "../../core/auth/failed_logins.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { Config } from "../../core/config/schema.ts";
import type { PeerAddress } from "../transport/conn.ts";
import type { OtherEngines } from "./other_engines.ts";

type LoginDelaysWorld = {
  readonly config: Pick<Config, "login_delay_after" | "login_delay_max">;
  /** Monotonic. */
  readonly steadyClock: Clock;
  /** Notified of login results. */
  readonly others?: Pick<OtherEngines, "loginEnded"> | undefined;
};

type LoginOutcome = {
  /** Whether the client responded to the authentication request. */
  readonly hasAnswered: boolean;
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
  readonly #world: LoginDelaysWorld;
  readonly #failed = new FailedLogins();
  /** The functions that wake the waiting clients, by user and address. */
  readonly #waiting = new Map<LoginFailures, Set<() => void>>();
  waitingCount = 0;
  /** Total delayed logins since startup. */
  delayedCount = 0;

  constructor(world: LoginDelaysWorld) {
    this.#world = world;
  }

  /** If false, a trust login may skip `begin` and `end`. */
  delays(origin: LoginOrigin): boolean {
    return this.#failed.delays(origin, this.#world.steadyClock(), this.#limits);
  }

  get #limits(): LoginDelayLimits {
    const { login_delay_after: after, login_delay_max: maxMs } = this.#world.config;
    return { after, maxMs };
  }

  /** Resolves when the client may log in. Rejects with the signal's reason. */
  async begin(origin: LoginOrigin, signal: AbortSignal): Promise<LoginAttempt> {
    for (;;) {
      const attempt = this.#failed.begin(origin, this.#world.steadyClock(), this.#limits);
      const { failures, waitMs, isOneTooMany } = attempt;
      if (failures === undefined || waitMs === 0) return attempt;
      const end = await this.#wait(failures, waitMs, signal);
      if (end === "let in" || (end === "over" && !isOneTooMany)) return attempt;
      this.#failed.leave(attempt);
      signal.throwIfAborted();
    }
  }

  async #wait(
    failures: LoginFailures,
    waitMs: number,
    signal: AbortSignal,
  ): Promise<"over" | "let in" | "aborted"> {
    const others = this.#waiting.get(failures) ?? new Set();
    this.#waiting.set(failures, others);
    const { promise, resolve } = Promise.withResolvers<"over" | "let in" | "aborted">();
    const goOn = () => resolve("let in");
    const giveUp = () => resolve("aborted");
    const timer = setTimeout(() => resolve("over"), clampDelay(waitMs));
    signal.addEventListener("abort", giveUp);
    if (signal.aborted) giveUp();
    others.add(goOn);
    this.waitingCount++;
    this.delayedCount++;
    const end = await promise;
    clearTimeout(timer);
    signal.removeEventListener("abort", giveUp);
    this.waitingCount--;
    others.delete(goOn);
    if (others.size === 0) this.#waiting.delete(failures);
    return end;
  }

  /** Must be called once for each `begin`. */
  end(attempt: LoginAttempt, { hasAnswered, sqlstate }: LoginOutcome, log: Log): void {
    // No password was tried: psql disconnects to prompt for one.
    if (!hasAnswered) this.#failed.leave(attempt);
    else if (sqlstate === undefined) this.#succeed(attempt, log);
    else if (sqlstate.startsWith(REFUSED)) this.#fail(attempt, log);
    else this.#failed.leave(attempt);
  }

  #fail(attempt: LoginAttempt, log: Log): void {
    const limits = this.#limits;
    if (limits.maxMs === 0) {
      this.#failed.leave(attempt);
      return;
    }
    const { user, address, count } = this.#failed.fail(attempt, this.#world.steadyClock());
    this.#world.others?.loginEnded(attempt.origin, false);
    if (count !== limits.after) return;
    log.write("WARNING", `log-ins of user "${user}" from ${address} are delayed from now on`, {
      detail: `${count} have failed in a row.`,
    });
  }

  /** Records a login result from another engine. */
  note(origin: LoginOrigin, isRight: boolean): void {
    const now = this.#world.steadyClock();
    const attempt = this.#failed.begin(origin, now, this.#limits);
    if (isRight) this.#letIn(attempt);
    else this.#failed.fail(attempt, now);
  }

  #letIn(attempt: LoginAttempt): LoginFailures | undefined {
    const failures = this.#failed.succeed(attempt, this.#world.steadyClock());
    for (const goOn of (failures && this.#waiting.get(failures)) ?? []) goOn();
    return failures;
  }

  #succeed(attempt: LoginAttempt, log: Log): void {
    const failures = this.#letIn(attempt);
    if (failures === undefined) return;
    this.#world.others?.loginEnded(attempt.origin, true);
    const { user, address, count } = failures;
    if (loginDelayMs(count, this.#limits) === 0) return;
    log.write("LOG", `user "${user}" from ${address} has logged in after ${count} failures`);
  }

  view(): LoginDelaysView {
    const now = this.#world.steadyClock();
    const limits = this.#limits;
    const origins = this.#failed.all.flatMap((failures) => {
      const { user, address, count, lastAt } = failures;
      const delayMs = loginDelayMs(count, limits);
      const waiting = this.#waiting.get(failures)?.size ?? 0;
      return delayMs === 0
        ? []
        : [{ user, address, count, sinceMs: now - lastAt, delayMs, waiting }];
    });
    return { delayedCount: this.delayedCount, waitingCount: this.waitingCount, origins };
  }
}
