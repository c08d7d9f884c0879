/** Chooses the host for each new connection when a pools_file entry lists several. */
import { BackendRefused } from "../../core/auth/client.ts";
import type { BackendSecret } from "../../core/auth/exchange.ts";
import { VerifierMismatch } from "../../core/auth/scram.ts";
import { BackendUnavailable, type PgpoolError } from "../../core/base/errors.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { isDnsFailure, resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import { BackendTlsFailed } from "./backend_tls.ts";

/** How long a failed host is tried last. The default of PgBouncer's server_login_retry. */
const RETRY_AFTER_MS = 15_000;
/** A caller may give up before connect_timeout. After this long, that counts as a host failure. */
const UNRESPONSIVE_MS = 1500;

/** Wraps the request for a password, which may involve the client. */
type AwaitSecret = (request: () => Promise<BackendSecret>) => Promise<BackendSecret>;
type Connect<T> = (host: string, signal: AbortSignal, awaitSecret: AwaitSecret) => Promise<T>;

type Hosts = { readonly hosts: readonly string[]; readonly loadBalanceHosts: boolean };

export class HostList {
  readonly #hosts: readonly string[];
  readonly #isRoundRobin: boolean;
  readonly #clock: Clock;
  readonly #log: Pick<Log, "write">;
  readonly #retryAt = new Map<string, number>();
  #next = 0;

  /** `clock` must be monotonic. */
  constructor({ hosts, loadBalanceHosts }: Hosts, clock: Clock, log: Pick<Log, "write">) {
    this.#hosts = hosts;
    this.#isRoundRobin = loadBalanceHosts;
    this.#clock = clock;
    this.#log = log;
  }

  /** All hosts, in the order in which the next connection tries them. */
  get candidates(): readonly string[] {
    const now = this.#clock();
    const rank = (host: string) => Number(now < (this.#retryAt.get(host) ?? now));
    const rotated = [...this.#hosts.slice(this.#next), ...this.#hosts.slice(0, this.#next)];
    return rotated.sort((a, b) => rank(a) - rank(b));
  }

  /**
   * Gives each host `timeoutMs` to respond (0: no limit). If all fail, rejects with the first login
   * rejection, or else with the last host's error.
   */
  async open<T>(connect: Connect<T>, timeoutMs: number, signal?: AbortSignal): Promise<T> {
    let failure: unknown;
    let rejection: unknown;
    for (const host of this.candidates) {
      // One user's rejected login must not move the other users to another host.
      if (this.#isRoundRobin || rejection === undefined) this.#select(host);
      const attempt = new Attempt(timeoutMs, this.#clock);
      try {
        const connection = await attempt.run(connect, host, signal);
        if (this.#retryAt.delete(host))
          this.#log.write("LOG", `host "${host}" accepts connections again`);
        return connection;
      } catch (error) {
        if (!attempt.isRetryable) throw error;
        if (isHostFailure(error)) {
          if (!signal?.aborted || attempt.isUnresponsive) this.#markFailed(host, error.detail);
        } else if (isRejection(error)) rejection ??= error;
        else throw error;
        if (signal?.aborted) throw error;
        failure = error;
      }
    }
    throw rejection ?? failure;
  }

  /** A host may be listed more than once, which increases its share. */
  #select(host: string): void {
    const ahead = this.#hosts.indexOf(host, this.#next);
    const index = ahead < 0 ? this.#hosts.indexOf(host) : ahead;
    this.#next = this.#isRoundRobin ? index + 1 : index;
  }

  #markFailed(host: string, detail: string | undefined): void {
    if (!this.#retryAt.has(host))
      this.#log.write("WARNING", `skipping unavailable host "${host}"`, { detail });
    this.#retryAt.set(host, this.#clock() + RETRY_AFTER_MS);
  }
}

/** A login to one host. Time spent waiting for the client does not count toward its timeout. */
class Attempt {
  isRetryable = true;
  readonly #timeoutMs: number;
  readonly #clock: Clock;
  readonly #timeout = new AbortController();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #startedAt = 0;

  constructor(timeoutMs: number, clock: Clock) {
    this.#timeoutMs = timeoutMs;
    this.#clock = clock;
  }

  get isUnresponsive(): boolean {
    return this.#clock() - this.#startedAt >= UNRESPONSIVE_MS;
  }

  async run<T>(connect: Connect<T>, host: string, caller: AbortSignal | undefined): Promise<T> {
    const { signal } = this.#timeout;
    this.#startTimer();
    try {
      const either = caller ? AbortSignal.any([caller, signal]) : signal;
      return await connect(host, either, (request) => this.#awaitSecret(request));
    } finally {
      clearTimeout(this.#timer);
    }
  }

  async #awaitSecret(request: () => Promise<BackendSecret>): Promise<BackendSecret> {
    clearTimeout(this.#timer);
    this.isRetryable = false;
    const secret = await request();
    // Pass-through authentication cannot be replayed on another host.
    this.isRetryable = secret.kind !== "client";
    // backend_password_command has yet to run, and may be slow.
    if (this.isRetryable && secret.kind !== "external") this.#startTimer();
    return secret;
  }

  #startTimer(): void {
    this.#startedAt = this.#clock();
    if (this.#timeoutMs === 0) return;
    const abort = () => this.#timeout.abort(new Error(`no response within ${this.#timeoutMs} ms`));
    this.#timer = setTimeout(abort, clampDelay(this.#timeoutMs));
  }
}

/** The host may still accept other users and databases. */
const isRejection = (error: unknown): boolean =>
  error instanceof BackendRefused || error instanceof VerifierMismatch;

/** The host is unknown, unreachable, starting or shutting down, or fails the TLS requirements. */
function isHostFailure(error: unknown): error is PgpoolError {
  if (error instanceof BackendTlsFailed) return true;
  if (error instanceof BackendRefused) return error.code?.startsWith("57P") === true;
  if (!(error instanceof BackendUnavailable)) return false;
  return isDnsFailure(error) || resourceErrorOf(error) === undefined;
}
