/** Opens transaction pool connections for one user and database. */
import { isDeepStrictEqual } from "node:util";
import type { BackendSecret } from "../../core/auth/dialogue.ts";
import { BackendUnavailable } from "../../core/base/errors.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { type ClusterState, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { LoginWorld } from "../auth/startup.ts";
import type { Backend, BackendLogin } from "../backend/backend.ts";
import { within } from "../backend/server_questions.ts";
import type { KeptAccess } from "../pool/kept_access.ts";
import { type NodeOpener, openNode } from "../pool/open_node.ts";
import type { SlowStandbys } from "../pool/slow_standbys.ts";
import { KnownSettings } from "./known_settings.ts";
import { isDenied, noPassword } from "./login_refused.ts";
import { RoleIdentity } from "./role_identity.ts";
import { ServerConnection } from "./server_connection.ts";

export interface OpeningEngine extends NodeOpener {
  readonly state: ClusterState;
  readonly keptAccess: KeptAccess;
  readonly login: Pick<LoginWorld, "credentialOf" | "serverPasswords">;
  readonly slowStandbys: SlowStandbys;
  /** Monotonic milliseconds. */
  readonly steadyClock: Clock;
}

type OpenerWorld = { readonly engine: OpeningEngine; readonly log: Log };

type PoolLogin = Omit<BackendLogin, "secretFor"> & { readonly database: string };

interface AccessChanges {
  /** The primary accepted only the pool_passwd entry. */
  doubtAccess(): void;
  roleReplaced(): void;
}

/**
 * A hung login would occupy pool capacity forever. Matches PostgreSQL's default
 * authentication_timeout.
 */
const LOGIN_WITHIN_MS = 60_000;
/** The connect timeout must fire first, since only it can trigger a failover. */
const CONNECT_FIRST_MS = 100;

export class ConnectionOpener {
  readonly #world: OpenerWorld;
  readonly #login: PoolLogin;
  readonly #changes: AccessChanges;
  readonly #role = new RoleIdentity();
  /** By node id. */
  readonly #known: KnownSettings[] = [];

  constructor(world: OpenerWorld, login: PoolLogin, changes: AccessChanges) {
    this.#world = world;
    this.#login = login;
    this.#changes = changes;
  }

  async open(
    node: NodeId,
    secretFor: BackendLogin["secretFor"],
    signal: AbortSignal,
  ): Promise<ServerConnection> {
    const { engine, log } = this.#world;
    const since = engine.steadyClock();
    let secret: BackendSecret | undefined;
    const noting: typeof secretFor = async (asked) => {
      secret = await secretFor(asked);
      return secret;
    };
    const backend = await openNode(
      engine,
      log,
      node,
      { ...this.#login, secretFor: noting },
      signal,
    );
    const hasSamePassword = engine.login.serverPasswords?.checkOf(this.#login, secret);
    const opened = { node, since, demand: backend.demand, hasSamePassword };
    const giveUp = () => backend.close();
    if (node !== primaryOrMain(engine.state)) signal.addEventListener("abort", giveUp);
    const openedAs = await engine.keptAccess.note(byNode(backend), opened);
    signal.removeEventListener("abort", giveUp);
    const isPrimary = node === primaryOrMain(engine.state);
    if (isPrimary && openedAs && (await this.#role.isReplacedOn(backend, openedAs)))
      this.#changes.roleReplaced();
    this.#known[node] ??= new KnownSettings();
    if (!backend.closed)
      return new ServerConnection(backend, openedAs, engine.steadyClock(), this.#known[node]);
    backend.close();
    throw new BackendUnavailable("the server has closed the new connection");
  }

  /** Uses an earlier login's secret. If that is rejected, pool_passwd may have the new password. */
  async withSecret(node: NodeId, secret: BackendSecret | undefined): Promise<ServerConnection> {
    const { engine } = this.#world;
    try {
      return await this.#openInTime(node, secret);
    } catch (error) {
      const entry = isDenied(error) ? engine.login.credentialOf(this.#login.user) : undefined;
      const isUsable = entry?.kind === "clear" || entry?.kind === "md5";
      if (!isUsable || isDeepStrictEqual(entry, secret)) throw error;
      const server = await this.#openInTime(node, entry);
      if (node === primaryOrMain(engine.state)) this.#changes.doubtAccess();
      return server;
    }
  }

  /** A standby that exceeds connect_timeout is skipped until it responds again. */
  async #openInTime(node: NodeId, secret: BackendSecret | undefined): Promise<ServerConnection> {
    const { engine } = this.#world;
    const isStandby = node !== primaryOrMain(engine.state);
    if (isStandby && engine.slowStandbys.isDoubtful(node))
      throw new BackendUnavailable(`DB node ${node} keeps log-ins waiting`);
    const limitMs = (isStandby && engine.addressOf(node).connectTimeoutMs) || LOGIN_WITHIN_MS;
    const secretFor = () => (secret ? Promise.resolve(secret) : Promise.reject(noPassword()));
    return await within(limitMs + CONNECT_FIRST_MS, (signal) =>
      this.open(node, secretFor, signal).finally(() => {
        if (isStandby && signal.aborted) engine.slowStandbys.doubt(node);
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
