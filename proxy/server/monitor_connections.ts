/** Keeps one connection per server for the monitors, which would otherwise log in several times a second. */

import { BackendRefused } from "../../core/auth/client.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "./backend.ts";
import { classifyFailure, type InternalLogin, type ProbeDeps, withBackend } from "./connection.ts";

/** A session blocks copying, dropping, renaming and moving its database, so no other has a kept one. */
const MAINTENANCE_DATABASE = "postgres";
/**
 * Those commands wait 5 s for sessions to end, so they also work on the maintenance database.
 * This also bounds how long a connection can hide a moved DNS name or delay a smart shutdown.
 */
const LIFETIME_MS = 4000;
const TOO_MANY_CONNECTIONS = "53300";
const INSUFFICIENT_PRIVILEGE = "42501";

type Limit = { readonly timeoutMs: number; readonly signal: AbortSignal };
type Run<T> = (backend: Backend) => Promise<T>;

type IdleConnection = {
  readonly backend: Backend;
  /** A reload or a membership change replaces the configuration, which has the address and the login. */
  readonly config: Config;
  readonly timer: ReturnType<typeof setTimeout>;
};

export class MonitorConnections {
  readonly #deps: ProbeDeps;
  readonly #loginOf: (config: Config) => InternalLogin;
  readonly #signal: AbortSignal;
  readonly #lifetimeMs: number;
  readonly #idle = new Map<NodeId, IdleConnection>();
  /** The configuration with which only the login's own database was usable on a node. */
  readonly #fallbacks = new Map<NodeId, Config>();

  /** Once `signal` is aborted, no connection is kept. */
  constructor(
    deps: ProbeDeps,
    loginOf: (config: Config) => InternalLogin,
    signal = new AbortController().signal,
    lifetimeMs = LIFETIME_MS,
  ) {
    this.#deps = deps;
    this.#loginOf = loginOf;
    this.#signal = signal;
    this.#lifetimeMs = lifetimeMs;
    signal.addEventListener("abort", () => {
      for (const node of [...this.#idle.keys()]) this.#close(node);
    });
  }

  /**
   * Like `withBackend`, but `run` must leave no session state. An error or a timeout closes the
   * connection. A concurrent call opens its own, so that it never waits for another.
   */
  async query<T>(node: NodeId, limit: Limit, run: Run<T>): Promise<T> {
    const config = this.#deps.config();
    const login = this.#loginOf(config);
    const runOnce = () => withBackend(this.#deps, node, login, limit, run);
    if (this.#fallbacks.get(node) === config) return await runOnce();

    const reuse = {
      backend: this.#acquire(node, config),
      release: (backend: Backend) => this.#release(backend, config),
    };
    const preferred = { ...login, database: MAINTENANCE_DATABASE };
    let isLoggedIn = false;
    try {
      return await withBackend(this.#deps, node, preferred, { ...limit, reuse }, (backend) => {
        isLoggedIn = true;
        return run(backend);
      });
    } catch (error) {
      if (login.database === preferred.database || !mayDependOnDatabase(error, isLoggedIn))
        throw error;
      const result = await runOnce();
      this.#fallbacks.set(node, config);
      return result;
    }
  }

  #acquire(node: NodeId, config: Config): Backend | undefined {
    if (this.#idle.get(node)?.config !== config) this.#close(node);
    return this.#take(node);
  }

  #release(backend: Backend, config: Config): void {
    const { node, openedAt, closed } = backend;
    const remainingMs = openedAt + this.#lifetimeMs - performance.now();
    const isReusable = !closed && remainingMs > 0;
    if (!isReusable || this.#idle.has(node) || this.#signal.aborted) {
      backend.close();
      return;
    }
    const close = () => this.#close(node);
    this.#idle.set(node, { backend, config, timer: setTimeout(close, remainingMs) });
    backend.watchIdle(close);
  }

  #take(node: NodeId): Backend | undefined {
    const idle = this.#idle.get(node);
    if (idle === undefined) return undefined;
    this.#idle.delete(node);
    clearTimeout(idle.timer);
    idle.backend.onIdleLost = undefined;
    return idle.backend;
  }

  #close(node: NodeId): void {
    this.#take(node)?.close();
  }
}

/** The database may be missing, and pg_hba.conf rules and function privileges are per database. */
function mayDependOnDatabase(error: unknown, isLoggedIn: boolean): boolean {
  const code = error instanceof BackendRefused ? error.code : undefined;
  if (isLoggedIn) return code === INSUFFICIENT_PRIVILEGE;
  return classifyFailure(error) === "alive" && code !== TOO_MANY_CONNECTIONS;
}
