/** Keeps one connection per server for the monitors, which would otherwise log in several times a second. */

import type { NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "./backend.ts";
import { type InternalLogin, type ProbeDeps, withBackend } from "./connection.ts";

/** Bounds how long a connection can hide a moved DNS name or delay a smart shutdown. */
const LIFETIME_MS = 10_000;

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

  constructor(
    deps: ProbeDeps,
    loginOf: (config: Config) => InternalLogin,
    signal: AbortSignal,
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
  query<T>(node: NodeId, timeoutMs: number, run: (backend: Backend) => Promise<T>): Promise<T> {
    const config = this.#deps.config();
    const login = this.#loginOf(config);
    const reuse = {
      backend: this.#acquire(node, config),
      release: (backend: Backend) => this.#release(backend, config, login),
    };
    return withBackend(this.#deps, node, login, { timeoutMs, signal: this.#signal, reuse }, run);
  }

  #acquire(node: NodeId, config: Config): Backend | undefined {
    if (this.#idle.get(node)?.config !== config) this.#close(node);
    return this.#take(node);
  }

  #release(backend: Backend, config: Config, { database }: InternalLogin): void {
    const { node, openedAt, closed } = backend;
    const remainingMs = openedAt + this.#lifetimeMs - performance.now();
    // A session in template1 makes CREATE DATABASE fail.
    const isReusable = !closed && remainingMs > 0 && database !== "template1";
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
