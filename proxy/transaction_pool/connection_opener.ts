/** Opens transaction pool connections for one user and database. */

import { isDeepStrictEqual } from "node:util";
import type { BackendSecret } from "../../core/auth/exchange.ts";
import { BackendUnavailable } from "../../core/base/errors.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { type ClusterState, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import { type PoolSettings, resolvePool } from "../../core/config/pools/resolve.ts";
import { configuredSecret, passwordValidator } from "../auth/forced_user.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { Backend, BackendLogin } from "../backend/backend.ts";
import { isDenied, noPassword } from "../backend/login_refused.ts";
import { withTimeout } from "../backend/server_probes.ts";
import type { AccessValidator } from "../pool/access_validator.ts";
import { type NodeOpener, openNode } from "../pool/open_node.ts";
import type { SlowStandbys } from "../pool/slow_standbys.ts";
import { RoleIdentity } from "./role_identity.ts";
import { ServerConnection } from "./server_connection.ts";
import { SettingsCache } from "./settings_cache.ts";

export interface OpeningEngine extends NodeOpener {
  readonly state: ClusterState;
  readonly accessValidator: AccessValidator;
  readonly login: Pick<LoginDeps, "credentialOf" | "serverPasswords">;
  readonly slowStandbys: SlowStandbys;
  /** Monotonic milliseconds. */
  readonly steadyClock: Clock;
}

type OpenerDeps = { readonly engine: OpeningEngine; readonly log: Log };

type PoolLogin = Omit<BackendLogin, "secretFor"> & { readonly pool: PoolSettings };

interface AccessChanges {
  /** The primary accepted only the configured password. */
  invalidateAccess(): void;
  roleReplaced(): void;
}

/**
 * A hung login would occupy pool capacity forever. Matches PostgreSQL's default
 * authentication_timeout.
 */
const LOGIN_TIMEOUT_MS = 60_000;
/** The connect timeout must fire first, since only it can trigger a failover. */
const TIMEOUT_MARGIN_MS = 100;

export class ConnectionOpener {
  readonly #deps: OpenerDeps;
  readonly #login: PoolLogin;
  readonly #changes: AccessChanges;
  readonly #role = new RoleIdentity();
  /** By node id. */
  readonly #cache: SettingsCache[] = [];

  constructor(deps: OpenerDeps, login: PoolLogin, changes: AccessChanges) {
    this.#deps = deps;
    this.#login = login;
    this.#changes = changes;
  }

  async open(
    node: NodeId,
    secretFor: BackendLogin["secretFor"],
    signal: AbortSignal,
  ): Promise<ServerConnection> {
    const { engine, log } = this.#deps;
    const since = engine.steadyClock();
    let secret: BackendSecret | undefined;
    const captureSecret: typeof secretFor = async (request) => {
      secret = await secretFor(request);
      return secret;
    };
    const backend = await openNode(
      engine,
      log,
      node,
      { ...this.#login, secretFor: captureSecret },
      signal,
    );
    const hasSamePassword = passwordValidator(engine.login, this.#login.pool, secret);
    const opened = { node, since, demand: backend.demand, hasSamePassword };
    const abort = () => backend.close();
    if (node !== primaryOrMain(engine.state)) signal.addEventListener("abort", abort);
    const loginInfo = await engine.accessValidator.capture(byNode(backend), opened);
    signal.removeEventListener("abort", abort);
    const isPrimary = node === primaryOrMain(engine.state);
    if (isPrimary && loginInfo && (await this.#role.isReplacedOn(backend, loginInfo)))
      this.#changes.roleReplaced();
    this.#cache[node] ??= new SettingsCache();
    if (!backend.closed)
      return new ServerConnection(backend, loginInfo, engine.steadyClock(), this.#cache[node]);
    backend.close();
    throw new BackendUnavailable("the server has closed the new connection");
  }

  /** Uses an earlier login's secret. If that is rejected, a reload may have set the new password. */
  async withSecret(node: NodeId, secret: BackendSecret | undefined): Promise<ServerConnection> {
    const { engine } = this.#deps;
    try {
      return await this.#openWithTimeout(node, secret);
    } catch (error) {
      const entry = isDenied(error) ? this.#configuredSecret() : undefined;
      if (entry === undefined || isDeepStrictEqual(entry, secret)) throw error;
      const server = await this.#openWithTimeout(node, entry);
      if (node === primaryOrMain(engine.state)) this.#changes.invalidateAccess();
      return server;
    }
  }

  #configuredSecret(): BackendSecret | undefined {
    const { config, login } = this.#deps.engine;
    const { name, clientUser, user } = this.#login.pool;
    const current = resolvePool(config, { database: name, user: clientUser });
    return current?.user === user ? configuredSecret(current, login) : undefined;
  }

  /** A standby that exceeds connect_timeout is skipped until it responds again. */
  async #openWithTimeout(
    node: NodeId,
    secret: BackendSecret | undefined,
  ): Promise<ServerConnection> {
    const { engine } = this.#deps;
    const isStandby = node !== primaryOrMain(engine.state);
    if (isStandby && engine.slowStandbys.isSlow(node))
      throw new BackendUnavailable(`DB node ${node} is slow to accept connections`);
    const timeoutMs = (isStandby && engine.addressOf(node).connectTimeoutMs) || LOGIN_TIMEOUT_MS;
    const secretFor = () => (secret ? Promise.resolve(secret) : Promise.reject(noPassword()));
    return await withTimeout(timeoutMs + TIMEOUT_MARGIN_MS, (signal) =>
      this.open(node, secretFor, signal).finally(() => {
        if (isStandby && signal.aborted) engine.slowStandbys.markSlow(node);
      }),
    );
  }
}

/** An array by node id, as in a `BackendSet`. */
export function byNode(backend: Backend): readonly (Backend | undefined)[] {
  const backends: (Backend | undefined)[] = [];
  backends[backend.node] = backend;
  return backends;
}
