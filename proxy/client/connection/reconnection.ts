/**
 * Recovers a session from a lost connection: checks whether the server is down or only terminated
 * this session, and connects to the next primary.
 */

import { BackendUnavailable, type PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { type NodeId, replicates } from "../../../core/base/state.ts";
import { withTimeout } from "../../../core/base/timer.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import type { BackendSet } from "../../pool/backend_set.ts";
import { additionalLogin, openNode } from "../../pool/open_node.ts";
import { findPrimary } from "../../pool/primary_search.ts";
import { replaySettings } from "../../pool/replay_settings.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { type Backend, changedParameters } from "../../server/backend.ts";
import { openBackend } from "../../server/backend_login.ts";
import { queryRows } from "../../server/backend_query.ts";
import { isDraining } from "../../server/draining.ts";
import {
  IdentityReplaced,
  queryLoginIdentity,
  replacedObject,
} from "../../server/login_identity.ts";
import { acceptsWrites } from "../../server/server_probes.ts";
import type { Session } from "../../session/session.ts";
import type { EngineServices } from "../engine_services.ts";

export interface ConnectedClient {
  readonly request: StartupRequest;
  readonly log: Log;
  readonly set: BackendSet;
  readonly leases: ClientLeases | undefined;
  readonly session: Session;
  readonly lifecycle: {
    /** Undefined when the session is over. */
    readonly activeSession: Session | undefined;
    terminate(error: PgpoolError): void;
  };
}

interface Servers {
  /** The session uses this connection from now on. */
  joined(backend: Backend): void;
}

const DEALLOCATE_TIMEOUT_MS = 5000;

export class Reconnection {
  readonly #client: ConnectedClient;
  readonly #servers: Servers;
  readonly #engine: EngineServices;
  /** Set while a statement waits for a primary. */
  #search: AbortController | undefined;
  #isCancelled = false;
  /** When the last search began. */
  searchingSince = 0;
  /** The idle connection to a primary that is being drained. It has the session's settings, in case the drain is refused. */
  #oldPrimary: Backend | undefined;
  /**
   * The idle connection to the next primary, retained until the session's functions are inspected
   * there. A new login might fail.
   */
  #nextPrimary: Backend | undefined;

  constructor(client: ConnectedClient, servers: Servers, engine: EngineServices) {
    this.#servers = servers;
    this.#client = client;
    this.#engine = engine;
  }

  /** Reports to the session whether the server that closed its connection is still running. */
  async checkServerAlive(link: NodeLink): Promise<void> {
    const { request, set, session } = this.#client;
    const { servers } = this.#engine;
    const { openedAt = Number.POSITIVE_INFINITY } = set.backends[link.id] ?? {};
    const isAlive =
      (await servers.acceptsConnections(link.id, request.packet)) &&
      !(await servers.isStartedSince(openedAt, link.id, (signal, query) =>
        this.#query(link.id, signal, query),
      ));
    session.onShutdownChecked(link, isAlive);
  }

  /** Runs a query on a temporary connection. */
  async #query<T>(
    node: NodeId,
    signal: AbortSignal,
    query: (backend: Backend) => Promise<T>,
  ): Promise<T> {
    const { leases } = this.#client;
    if (leases !== undefined) return await leases.pools.runQuery(node, signal, query);
    const address = this.#engine.addressOf(node);
    const login = additionalLogin(this.#client);
    const backend = await openBackend(this.#engine.backendDeps, address, login, signal);
    return await query(backend).finally(() => backend.close());
  }

  /** Called when the session drops the link. Returns whether the connection must stay open. */
  retainOldPrimary(link: NodeLink): boolean {
    const { session, leases, set } = this.#client;
    const backend = set.backends[link.id];
    if (leases !== undefined || replicates(this.#engine.state) || backend?.closed !== false)
      return false;
    const isIdle = link.isQuiescent && !link.fatal;
    const isStateless = session.hasNoState && session.router.session.executedFunctions.size === 0;
    if (!isIdle || link !== session.primaryLink || isStateless) return false;
    this.#oldPrimary = backend;
    backend.watchIdle(() => this.#close(backend));
    return true;
  }

  /**
   * The session may reuse the connection once its functions are inspected. Returns whether it must
   * stay open.
   */
  retainNextPrimary(link: NodeLink): boolean {
    const backend = this.#client.set.backends[link.id];
    if (backend?.closed !== false || !link.isQuiescent || link.fatal) return false;
    this.#close(this.#nextPrimary);
    this.#nextPrimary = backend;
    backend.watchIdle(() => this.#close(backend));
    return true;
  }

  /** Closes the unused connections to servers that were detached. */
  clusterChanged(): void {
    for (const backend of [this.#oldPrimary, this.#nextPrimary])
      if (backend && !this.#engine.draining.isStillLive(backend.node)) this.#close(backend);
  }

  closeUnused(): void {
    this.#close(this.#oldPrimary);
    this.#close(this.#nextPrimary);
  }

  #close(backend: Backend | undefined): void {
    backend?.close();
    this.#untrack(backend);
  }

  #untrack(backend: Backend | undefined): void {
    if (this.#oldPrimary === backend) this.#oldPrimary = undefined;
    if (this.#nextPrimary === backend) this.#nextPrimary = undefined;
  }

  /** The retained connection to this node, if it has or can get the session's settings. */
  #unused(node: NodeId): Backend | undefined {
    if (this.#oldPrimary?.node === node) return this.#oldPrimary;
    const { requests } = this.#client.session;
    return this.#nextPrimary?.node === node && !requests.lacksSettings(node)
      ? this.#nextPrimary
      : undefined;
  }

  get isSearching(): boolean {
    return this.#search !== undefined;
  }

  /** Connects the session to the next primary, or terminates it on timeout. */
  async findPrimary(): Promise<void> {
    this.#isCancelled = false;
    if (this.#search !== undefined) return;
    const search = new AbortController();
    this.#search = search;
    this.searchingSince = this.#engine.clock();
    const { session } = this.#client;
    const failure = await findPrimary(
      {
        isOver: () =>
          this.#client.lifecycle.activeSession === undefined ||
          this.#isCancelled ||
          !session.primaryLink.lost,
        mayAdopt: (node) =>
          session.hasNoState ||
          this.#unused(node) !== undefined ||
          session.settingStatements !== undefined,
        mayFollowLater: (node) => !session.lacks(node) || isDraining(this.#engine.state),
        hasReturned: async (node, timeoutMs) => {
          const probe = (signal: AbortSignal) =>
            this.#query(node, signal, (backend) => acceptsWrites(backend, timeoutMs));
          if (node !== session.primaryLink.id) return false;
          return await withTimeout(timeoutMs, probe, search.signal).catch(() => false);
        },
        follow: () => session.nodesChanged(),
        acceptAnyNode: (timeoutMs) =>
          withTimeout(timeoutMs, (signal) => this.#acceptAnyNode(signal), search.signal),
        open: (node, timeoutMs) =>
          withTimeout(timeoutMs, (signal) => this.#open(node, signal), search.signal),
        adopt: (backend) => this.#adopt(backend),
      },
      this.#engine,
    );
    this.#search = undefined;
    if (failure !== undefined) this.#client.lifecycle.terminate(failure);
  }

  async #acceptAnyNode(signal: AbortSignal): Promise<void> {
    const { session } = this.#client;
    session.router.acceptAnyNode();
    session.nodesChanged();
    const node = session.router.primary;
    if (node === undefined || this.#unused(node) === undefined) return;
    const backend = await this.#open(node, signal);
    if (this.#client.lifecycle.activeSession === undefined || session.router.primary !== node)
      return backend.close();
    this.#adopt(backend);
    session.nodesChanged();
  }

  async #open(node: NodeId, signal: AbortSignal): Promise<Backend> {
    const { leases, log, session } = this.#client;
    if (leases !== undefined) return await leases.openVerified(node, signal);
    const unused = this.#unused(node);
    if (unused !== undefined) return await this.#reuse(unused, signal);
    const { settingStatements = [], router } = session;
    const backend = await openNode(this.#engine, log, node, additionalLogin(this.#client), signal);
    await this.#verifyIdentity(backend);
    await replaySettings(
      backend,
      settingStatements,
      router.session,
      router.catalog.database,
      signal,
    );
    return backend;
  }

  async #verifyIdentity(backend: Backend): Promise<void> {
    const { set, request } = this.#client;
    if (set.loginIdentity === undefined) return;
    const identity = await queryLoginIdentity(backend, this.#engine.state);
    if (backend.closed) throw new BackendUnavailable("the server has closed the new connection");
    const object = replacedObject(set.loginIdentity, identity);
    if (object === undefined) return;
    backend.close();
    throw new IdentityReplaced(object, request);
  }

  /** The session prepares its statements again, as on a new connection. */
  async #reuse(backend: Backend, signal: AbortSignal): Promise<Backend> {
    const isNextPrimary = backend === this.#nextPrimary;
    await queryRows(backend, "DEALLOCATE ALL", DEALLOCATE_TIMEOUT_MS).catch((error: unknown) => {
      this.#close(backend);
      throw error;
    });
    this.#untrack(backend);
    const { router, settingStatements = [] } = this.#client.session;
    // A standby has the settings as of its last read.
    const statements = [
      "SET SESSION AUTHORIZATION DEFAULT",
      "RESET ROLE",
      "RESET ALL",
      ...settingStatements,
    ];
    if (isNextPrimary)
      await replaySettings(backend, statements, router.session, router.catalog.database, signal);
    return backend;
  }

  #adopt(backend: Backend): void {
    const { set, session } = this.#client;
    const before = set.backends[backend.node]?.parameters;
    this.#servers.joined(backend);
    for (const frame of changedParameters(before, backend.parameters)) session.sendAsync(frame);
  }

  /** The client cancelled the waiting statement. */
  cancel(): void {
    this.#isCancelled = true;
  }

  /** Aborts pending connection attempts. */
  end(reason: Error): void {
    this.#search?.abort(reason);
    this.closeUnused();
  }
}
