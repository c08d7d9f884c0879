/** A connection in a shared pool. */

import type { Compatibility } from "../../../isolation/connection_setup.ts";
import { ConnectionState } from "../../../isolation/connection_state.ts";
import type { Backend } from "../../../server/backend.ts";
import type { LoginInfo } from "../../access_validator.ts";

/** Connections that were opened together expire within this last fraction of server_lifetime. */
const LIFETIME_JITTER = 0.1;

/** Which connections a client may get, and which one it prefers. */
export interface ClientAffinity {
  readonly clientId: number;
  /** When the client connected, by `performance.now()`. */
  readonly connectedAt: number;
  /** An idle connection with this `acquireId` is preferred to all others. */
  readonly preferredAcquireId: number | undefined;
  /** currval() needs that connection, so the client waits for it if an internal query has it. */
  readonly needsPreferred: boolean;
  compatibilityOf(server: ServerConnection): Compatibility;
}

export interface Requester {
  /** Undefined if it runs no client's statements. */
  readonly affinity?: ClientAffinity;
}

export class ServerConnection {
  readonly backend: Backend;
  /** What its last client has left on it. */
  readonly state: ConnectionState;
  /** Undefined if the connection is not reusable. */
  readonly loginInfo: LoginInfo | undefined;
  /** Monotonic milliseconds. */
  readonly openedAt: number;
  readonly #lifetimeFactor = 1 - LIFETIME_JITTER * Math.random();
  idleSince: number;
  /** It has been idle for server_check_delay. The tick sets this, so that acquiring it reads no clock. */
  needsCheck = false;
  /** Identifies the latest acquire; 0 before the first. */
  acquireId = 0;
  /** When a client last got it because a custom setting is undefined here. */
  neededAt = Number.NEGATIVE_INFINITY;
  #sampledAcquireId = -1;
  #sampledAt = 0;
  #isOutdated = false;
  /** Removes it from its pool. Cached, since the connection goes idle after nearly every query. */
  onIdleLost: (() => void) | undefined;

  constructor(
    backend: Backend,
    loginInfo: LoginInfo | undefined,
    now: number,
    state = new ConnectionState(backend),
  ) {
    this.backend = backend;
    this.state = state;
    this.loginInfo = loginInfo;
    this.openedAt = now;
    this.idleSince = now;
  }

  get isOutdated(): boolean {
    return this.#isOutdated || this.state.isUnknown;
  }

  /** Whether it is too old, or has state from before a migration and its turn to be replaced has come. */
  hasExpired(lifeMs: number, now: number): boolean {
    if (lifeMs > 0 && now - this.openedAt > lifeMs * this.#lifetimeFactor) return true;
    return this.loginInfo?.migrations?.mustClose(this.backend) === true;
  }

  /** False if it predates a migration, and the borrower's client does not. */
  mayServe({ affinity }: Requester): boolean {
    const migrations = this.loginInfo?.migrations;
    if (migrations === undefined || affinity === undefined) return true;
    return migrations.mayServe(this.backend, affinity.connectedAt);
  }

  compatibilityFor(borrower: Requester): Compatibility {
    return this.mayServe(borrower)
      ? (borrower.affinity?.compatibilityOf(this) ?? "compatible")
      : "incompatible";
  }

  /** Prevents reuse: the pool closes the connection on release. Cannot be undone. */
  markOutdated(): void {
    this.#isOutdated = true;
  }

  /** When the current `acquireId` was first seen. Sampled on each tick to keep the clock off the hot path. */
  acquiredAt(now: number): number {
    if (this.#sampledAcquireId !== this.acquireId) this.#sampledAt = now;
    this.#sampledAcquireId = this.acquireId;
    return this.#sampledAt;
  }
}
