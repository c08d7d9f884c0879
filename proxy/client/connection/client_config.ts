/** A client's configuration: that of its cluster, with PGPOOL SET overrides. */
import type { Config } from "../../../core/config/schema.ts";
import { rebase } from "../../../core/config/session.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { routingRules } from "../../routing/rules.ts";
import type { SessionRouter } from "../../session/router/router.ts";
import { rulesFor } from "../login/pool_target.ts";
import type { ClientSource } from "../tracking/client_log.ts";

type Cluster = { readonly config: Config };
type Router = Pick<SessionRouter, "useRules">;

export class ClientConfig {
  readonly #cluster: Cluster;
  readonly #request: StartupRequest;
  readonly #source: ClientSource;
  /** Undefined without overrides. */
  #overridden: Config | undefined;

  constructor(cluster: Cluster, request: StartupRequest, source: ClientSource) {
    this.#cluster = cluster;
    this.#request = request;
    this.#source = source;
  }

  get current(): Config {
    return this.#overridden ?? this.#cluster.config;
  }

  set(config: Config, router: Router): void {
    const overridden = config === this.#cluster.config ? undefined : config;
    this.#overridden = overridden;
    this.#source.sessionLogSettings = overridden;
    router.useRules(overridden && rulesFor(this.#request, routingRules(overridden)));
  }

  /** Preserves the overrides. `base` is the cluster's configuration before the reload. */
  reload(base: Config, router: Router): void {
    if (this.#overridden !== undefined)
      this.set(rebase(this.#overridden, base, this.#cluster.config), router);
  }

  /** Takes over the overrides of a client that has moved from another cluster. */
  inherit(previous: ClientConfig, router: Router): void {
    const { config } = this.#cluster;
    const overridden = previous.#overridden;
    this.set(overridden ? rebase(overridden, previous.#cluster.config, config) : config, router);
  }
}
