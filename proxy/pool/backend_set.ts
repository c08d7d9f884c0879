/** A client's connections, one per usable node. */
import type { BackendSecret } from "../../core/auth/exchange.ts";
import { type ClusterState, isLive, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { PoolServer, PoolSettings } from "../../core/config/pools/resolve.ts";
import type { Backend, BackendAuthMethod } from "../server/backend.ts";
import type { LoginIdentity } from "../server/login_identity.ts";
import type { LoginInfo } from "./access_validator.ts";

type SetIdentity = {
  /** Identifies the pool and the startup packet. */
  readonly key: string;
  readonly user: string;
  readonly database: string;
  readonly pool: PoolSettings;
  readonly major: number;
  readonly minor: number;
};

export class BackendSet {
  readonly identity: SetIdentity;
  readonly #backends: (Backend | undefined)[];
  readonly authMethod: BackendAuthMethod;
  /** The password or key that opened the connections. The next client is checked against it. */
  readonly secret: BackendSecret | undefined;
  /** Undefined if the set is not reusable. */
  readonly loginInfo: LoginInfo | undefined;
  /** A session that reconnects must reach the same role and database. */
  readonly loginIdentity: LoginIdentity | undefined;
  #isOutdated = false;
  /** Milliseconds since the epoch. */
  readonly openedAt: number;
  /** How many sessions have used it, this one included. */
  useCount = 1;
  inUse = true;
  releasedAt = 0;
  /** It has been idle for server_check_delay. */
  needsCheck = false;
  acquiredAt: number;
  /** slot × max_pool + pool id. */
  position = -1;
  /** The cluster that released it. All clusters share the pool. */
  cluster: { readonly server: PoolServer | undefined } | undefined;

  constructor(options: {
    readonly identity: SetIdentity;
    readonly backends: readonly (Backend | undefined)[];
    readonly demand: BackendAuthMethod;
    readonly secret: BackendSecret | undefined;
    readonly loginInfo: LoginInfo | undefined;
    readonly loginIdentity?: LoginIdentity | undefined;
    readonly now: number;
  }) {
    this.identity = options.identity;
    this.#backends = [...options.backends];
    this.authMethod = options.demand;
    this.secret = options.secret;
    this.loginInfo = options.loginInfo;
    this.loginIdentity = options.loginIdentity;
    this.openedAt = options.now;
    this.acquiredAt = options.now;
  }

  get isOutdated(): boolean {
    return this.#isOutdated;
  }

  /** Prevents reuse when a new connection would differ, as after ALTER ROLE. Cannot be undone. */
  markOutdated(): void {
    this.#isOutdated = true;
  }

  /** By node id; undefined where the node was down when the set was opened. */
  get backends(): readonly (Backend | undefined)[] {
    return this.#backends;
  }

  get isRetired(): boolean {
    return this.#backends.some((backend) => backend?.isRetired);
  }

  get hasUserChanged(): boolean {
    return this.#backends.some((backend) => backend?.hasUserChanged);
  }

  /** Replaces a connection that was lost. */
  replace(backend: Backend): void {
    const before = this.#backends[backend.node];
    if (before !== backend) before?.close();
    this.#backends[backend.node] = backend;
  }

  /** Closes all connections with a Terminate message. */
  close(): void {
    for (const backend of this.backends) backend?.close();
  }
}

/**
 * Whether the set is connected to exactly the live nodes; a detached server may be about to stop.
 * Slow standbys, which logins skip, may be missing.
 */
export function isComplete(
  backends: readonly (Pick<Backend, "closed"> | undefined)[],
  state: ClusterState,
  isSlow: (node: NodeId) => boolean,
): boolean {
  const isRaw = state.mode === "raw";
  const primary = primaryOrMain(state);
  for (const node of state.nodes) {
    const { id } = node;
    const backend = backends[id];
    const isOpen = backend !== undefined && !backend.closed;
    if (isOpen === isLive(node)) continue;
    if (isOpen) return false;
    const mayBeMissing = isRaw ? id !== primary : backend === undefined && isSlow(id);
    if (!mayBeMissing) return false;
  }
  return true;
}
