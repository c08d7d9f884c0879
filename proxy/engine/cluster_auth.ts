import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { primaryOrMain } from "../../core/base/state.ts";
import { authEntryOf } from "../../core/config/auth_query.ts";
import { type PoolServer, serverOf } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import { AuthQueryRouter } from "../auth/auth_query_router.ts";
import { ServerTrust } from "../auth/server_trust.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { BackendAddress } from "../server/backend.ts";

/** Creates the auth_query connections and caches of a standalone server. */
export type AuthQueryFactory = (server: {
  readonly addressOf: (node: NodeId) => BackendAddress;
  readonly primary: () => NodeId | undefined;
}) => LoginDeps["serverPasswords"];

interface AuthProcess {
  readonly config: Config;
  readonly login: LoginDeps;
  readonly createAuthQuery: AuthQueryFactory | undefined;
  clusterOf(server: PoolServer | undefined): {
    readonly server: PoolServer | undefined;
    readonly auth: ClusterAuth;
  };
}

interface AuthCluster {
  readonly server: PoolServer | undefined;
  readonly config: Config;
  readonly state: ClusterState;
  addressOf(node: NodeId): BackendAddress;
}

export class ClusterAuth {
  login: LoginDeps;
  readonly serverTrust = new ServerTrust(() => performance.now());
  readonly #process: AuthProcess;
  readonly #cluster: AuthCluster;
  /** Runs lookups on this cluster's primary, also for the clients of other clusters. */
  #authQuery: LoginDeps["serverPasswords"];
  readonly #lastVerifier = {};

  constructor(process: AuthProcess, cluster: AuthCluster) {
    this.#process = process;
    this.#cluster = cluster;
    this.login = this.#currentLogin();
  }

  reconfigure(): void {
    this.serverTrust.clear();
    this.login = this.#currentLogin();
  }

  #currentLogin(): LoginDeps {
    const login = this.#localLogin();
    this.#authQuery = login.serverPasswords;
    if (this.#authQuery === undefined || this.#cluster.config.auth_query_server === "database")
      return login;
    const serverPasswords = new AuthQueryRouter(this.#authQuery, (database) => {
      const { config } = this.#process;
      const entry = authEntryOf(config, database);
      const cluster = entry && this.#process.clusterOf(serverOf(config, entry));
      return cluster && { key: cluster.server?.key, passwords: cluster.auth.#authQuery };
    });
    return { ...login, serverPasswords };
  }

  #localLogin(): LoginDeps {
    const { login } = this.#process;
    if (this.#cluster.server === undefined) return login;
    const serverPasswords = this.#process.createAuthQuery?.({
      addressOf: (node) => this.#cluster.addressOf(node),
      primary: () => primaryOrMain(this.#cluster.state),
    });
    return { ...login, serverPasswords, lastVerifier: this.#lastVerifier };
  }
}
