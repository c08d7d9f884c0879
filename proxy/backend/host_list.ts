/** Chooses the host for each new connection when a pools_file entry lists several. */
import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable, type PgpoolError } from "../../core/base/errors.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { resourceErrorOf } from "../../core/cluster/resource_errors.ts";
import { BackendTlsFailed } from "./backend_tls.ts";

/** How long a failed host is tried last. The default of PgBouncer's server_login_retry. */
const RETRY_AFTER_MS = 15_000;
/** A caller may give up before connect_timeout. After this long, that counts as a host failure. */
const UNRESPONSIVE_MS = 1500;

/** Connects to one host. Calls `onAuthentication` when the server asks for a password. */
type Connect<T> = (host: string, signal: AbortSignal, onAuthentication: () => void) => Promise<T>;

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

  /** Gives each host `timeoutMs` to respond (0: no limit). Rejects with the last host's error. */
  async open<T>(connect: Connect<T>, timeoutMs: number, signal?: AbortSignal): Promise<T> {
    let failure: unknown;
    for (const host of this.candidates) {
      this.#select(host);
      const startedAt = this.#clock();
      const timeout = new AbortController();
      const onTimeout = () => timeout.abort(new Error(`no response within ${timeoutMs} ms`));
      const timer = timeoutMs > 0 ? setTimeout(onTimeout, clampDelay(timeoutMs)) : undefined;
      let isAuthenticating = false;
      try {
        const either = signal ? AbortSignal.any([signal, timeout.signal]) : timeout.signal;
        const connection = await connect(host, either, () => {
          isAuthenticating = true;
          clearTimeout(timer);
        });
        if (this.#retryAt.delete(host))
          this.#log.write("LOG", `host "${host}" accepts connections again`);
        return connection;
      } catch (error) {
        // A client's password exchange cannot be replayed on another host.
        if (isAuthenticating || !isHostFailure(error)) throw error;
        if (!signal?.aborted || this.#clock() - startedAt >= UNRESPONSIVE_MS)
          this.#markFailed(host, error.detail);
        if (signal?.aborted) throw error;
        failure = error;
      } finally {
        clearTimeout(timer);
      }
    }
    throw failure;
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

/** The host is unreachable, starting or shutting down, or fails the TLS requirements. */
function isHostFailure(error: unknown): error is PgpoolError {
  if (error instanceof BackendTlsFailed) return true;
  if (error instanceof BackendRefused) return error.code?.startsWith("57P") === true;
  return error instanceof BackendUnavailable && resourceErrorOf(error) === undefined;
}
