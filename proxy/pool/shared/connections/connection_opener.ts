/** Opens transaction pool connections for one user and database. */

import { isDeepStrictEqual } from "node:util";
import type { BackendSecret } from "../../../../core/auth/exchange.ts";
import { BackendUnavailable } from "../../../../core/base/errors.ts";
import type { Clock, Log } from "../../../../core/base/ports.ts";
import { type ClusterState, type NodeId, primaryOrMain } from "../../../../core/base/state.ts";
import { withTimeout } from "../../../../core/base/timer.ts";
import { type PoolSettings, resolvePool } from "../../../../core/config/pools/resolve.ts";
import {
  configuredSecret,
  passwordValidator,
  usesPasswordSource,
} from "../../../auth/forced_user.ts";
import type { LoginDeps } from "../../../auth/startup.ts";
import type { PoolState } from "../../../isolation/pool_state.ts";
import type { Backend, BackendLogin } from "../../../server/backend.ts";
import { runConnectQuery } from "../../../server/connect_query.ts";
import {
  identityConflict,
  queryLoginIdentity,
  type ReplacedObject,
  type Role,
} from "../../../server/login_identity.ts";
import { isDenied, noPassword } from "../../../server/login_refused.ts";
import type { AccessValidator } from "../../access_validator.ts";
import { type NodeOpener, openNode } from "../../open_node.ts";
import type { SlowStandbys } from "../../slow_standbys.ts";
import { PoolIdentity } from "../pool_identity.ts";
import { ServerConnection } from "./server_connection.ts";

export interface ConnectingEngine extends NodeOpener {
  readonly state: ClusterState;
  readonly accessValidator: AccessValidator;
  readonly auth: {
    readonly login: Pick<LoginDeps, "credentialOf" | "serverPasswords" | "hasPasswordSource">;
  };
  readonly slowStandbys: SlowStandbys;
  /** Monotonic milliseconds. */
  readonly steadyClock: Clock;
}

type OpenerDeps = { readonly engine: ConnectingEngine; readonly log: Log };

type PoolLogin = Omit<BackendLogin, "secretFor"> & { readonly pool: PoolSettings };

interface OwningPools {
  readonly state: PoolState;
  clearLoginCache(): void;
  /** The primary accepted only the configured password. */
  invalidateAccess(): void;
  identityReplaced(object: ReplacedObject): void;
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
  readonly #pools: OwningPools;
  readonly #identity = new PoolIdentity();

  constructor(deps: OpenerDeps, login: PoolLogin, pools: OwningPools) {
    this.#deps = deps;
    this.#login = login;
    this.#pools = pools;
  }

  /** The role of the logins on the server. */
  get role(): Role {
    return this.#identity.roleOid ?? this.#login.user;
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
    const hasSamePassword = passwordValidator(engine.auth.login, this.#login.pool, secret);
    const { dbname: database } = this.#login.pool;
    const opened = {
      node,
      since,
      database,
      demand: backend.demand,
      hasSamePassword,
      ignoresTokenAge: true,
    };
    const abort = () => backend.close();
    if (node !== primaryOrMain(engine.state)) signal.addEventListener("abort", abort);
    const loginInfo = await engine.accessValidator.capture(byNode(backend), opened);
    const identity = loginInfo && (await queryLoginIdentity(backend, engine.state));
    signal.removeEventListener("abort", abort);
    try {
      if (backend.closed) throw new BackendUnavailable("the server has closed the new connection");
      const isPrimary = this.#servesLogins(node);
      const verdict = identity && this.#identity.observe(identity, { since, isPrimary });
      if (verdict?.kind === "conflict") throw identityConflict(backend);
      if (verdict?.kind === "replaced") this.#pools.identityReplaced(verdict.object);
      const server = new ServerConnection(
        backend,
        loginInfo,
        engine.steadyClock(),
        this.#pools.state.createConnection(backend),
      );
      await this.#pools.state.onOpened(backend);
      if (this.#login.pool.connectQuery !== "") await this.#runConnectQuery(server);
      return server;
    } catch (error) {
      backend.close();
      throw error;
    }
  }

  /** Whether clients log in to this node and cannot continue without it. */
  #servesLogins(node: NodeId): boolean {
    return this.#login.pool.target === "standby" || node === primaryOrMain(this.#deps.engine.state);
  }

  async #runConnectQuery(server: ServerConnection): Promise<void> {
    const { pool } = this.#login;
    const hasSucceeded = await runConnectQuery(server.backend, pool, this.#deps.log);
    const appliesToClients = hasSucceeded && this.#servesLogins(server.backend.node);
    if (await this.#pools.state.onConnectQuery(server.state, pool.connectQuery, appliesToClients))
      this.#pools.clearLoginCache();
  }

  /** Uses an earlier login's secret. If that is rejected, a reload may have set the new password. */
  async withSecret(node: NodeId, secret: BackendSecret | undefined): Promise<ServerConnection> {
    try {
      return await this.#openWithTimeout(node, secret);
    } catch (error) {
      const entry = isDenied(error) ? this.#configuredSecret(secret) : undefined;
      if (entry === undefined || isDeepStrictEqual(entry, secret)) throw error;
      const server = await this.#openWithTimeout(node, entry);
      if (this.#servesLogins(node)) this.#pools.invalidateAccess();
      return server;
    }
  }

  #configuredSecret(rejected: BackendSecret | undefined): BackendSecret | undefined {
    const { config, server } = this.#deps.engine;
    const { login } = this.#deps.engine.auth;
    const { name, clientUser, user } = this.#login.pool;
    const current = resolvePool(config, { database: name, user: clientUser });
    const isSameLogin = current?.user === user && current.server?.key === server?.key;
    if (!isSameLogin) return undefined;
    const secret = configuredSecret(current, login);
    const isExternal = rejected?.kind === "external" && usesPasswordSource(current, login);
    return secret && isExternal ? { kind: "external", fallback: secret } : secret;
  }

  /** A standby that exceeds connect_timeout is skipped until it responds again. */
  async #openWithTimeout(
    node: NodeId,
    secret: BackendSecret | undefined,
  ): Promise<ServerConnection> {
    const { engine } = this.#deps;
    const isStandby = !this.#servesLogins(node);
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
