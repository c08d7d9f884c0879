/**
 * Notices when a node's address leads to another server. The evidence comes from the connections opened for
 * clients and for the streaming replication check. A full pool opens none, so host names are also resolved
 * periodically, and a change is verified with a probe connection if pgpool can log in.
 */

import { isIP } from "node:net";
import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable } from "../../core/base/errors.ts";
import type { ServerIdentity } from "../../core/base/state.ts";
import {
  type ClusterState,
  isLive,
  type NodeId,
  primaryOrMain,
  replicates,
} from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import { supersedes } from "../../core/failover/primary/primary.ts";
import { Endpoint, type EndpointServer } from "../../core/failover/servers/endpoint.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import { resolveHost } from "../transport/address.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import type { EngineControl } from "./engine_control.ts";
import { LoginBackoff } from "./login_backoff.ts";
import { isDenied } from "./login_refused.ts";
import { identifyServer, lineageOf, systemIdentifierOf } from "./server_identity.ts";

interface EndpointEngine {
  readonly config: Config;
  readonly state: ClusterState;
  readonly backendDeps: BackendDeps;
  readonly control: Pick<EngineControl, "checkPrimary" | "reached">;
  addressOf(node: NodeId): BackendAddress;
  readonly connections: {
    serverProcesses(): Iterable<{ readonly node: NodeId }>;
    closeRetired(): void;
  };
  serverReplaced(node: NodeId): void;
}

const RESOLVE_EVERY_TICKS = 5;
const PROBE_TIMEOUT_MS = 10_000;
/** A connection to a retired server may still belong to a login, and reach a pool or session this much later. */
const SWEEP_TICKS = 60;

export class Endpoints {
  readonly #engine: EndpointEngine;
  readonly #endpoints: (Endpoint | undefined)[] = [];
  /** For each node, stands for the servers at its current address that could not be identified. */
  readonly #unidentified: ({ retiredAt: number | undefined } | undefined)[] = [];
  /** The last successful login of each node, for probes: pgpool may have no role of its own. */
  readonly #logins = new Map<NodeId, BackendLogin>();
  readonly #probing = new Set<NodeId>();
  readonly #backoffs: (LoginBackoff | undefined)[] = [];
  /** Of the primary that connections have last reached. */
  #systemIdentifier: string | undefined;
  #ticks = 0;
  #sweepUntil = 0;

  constructor(engine: EndpointEngine) {
    this.#engine = engine;
  }

  /** Like `openBackend`, and refuses a foreign server, or a primary that the control plane does not accept. */
  async open(node: NodeId, login: BackendLogin, signal: AbortSignal): Promise<Backend> {
    const backend = await this.#openAndIdentify(node, login, signal);
    if (!mayLackCommits(this.#engine, node)) return backend;
    const refusal = await this.#engine.control.checkPrimary(node, backend.serverId);
    if (refusal === undefined && !signal.aborted) return backend;
    backend.close();
    if (signal.aborted) throw aborted(node, signal);
    throw notAccepted(`DB node ${node} has restarted and is not used as the primary: ${refusal}`);
  }

  /** Records which server the connection has reached. */
  async #openAndIdentify(node: NodeId, login: BackendLogin, signal: AbortSignal): Promise<Backend> {
    const engine = this.#engine;
    const startedAt = Date.now();
    const address = engine.addressOf(node);
    this.#unidentified[node] ??= { retiredAt: undefined };
    const unidentified = this.#unidentified[node];
    const backend = await this.#openWithBackoff(node, address, login, signal);
    backend.server = unidentified;
    // A WAL sender may not accept SQL. In native replication a replaced server needs online recovery.
    if (login.isReplication === true || replicates(engine.state)) return backend;
    // The hosts of a list do not replace each other.
    if (address.hostList !== undefined) return backend;
    const needsId = tracksReplay(engine, node) || mayLackCommits(engine, node);
    if (backend.conn.peer.kind !== "tcp" && !needsId) return backend;
    const close = () => backend.close();
    signal.addEventListener("abort", close);
    const identity = await this.#identify(node, backend, startedAt);
    signal.removeEventListener("abort", close);
    if (signal.aborted && backend.closed) throw aborted(node, signal);
    if (identity === undefined || backend.isRetired) return backend;
    if (this.#acceptsWrites(node) && this.#isFormerPrimary(node, identity)) {
      backend.close();
      throw notAccepted(
        `the address of DB node ${node} leads to a former primary on an older timeline`,
      );
    }
    if (this.#isForeign(node, identity)) {
      backend.close();
      throw notAccepted(`the address of DB node ${node} leads to a server of another cluster`);
    }
    if (this.#endpoints[node]?.lastIdentityOf(identity.id) === undefined)
      engine.control.reached(node, identity);
    backend.server = this.#observe(node, identity);
    if (backend.login !== undefined) this.#logins.set(node, backend.login);
    return backend;
  }

  #openWithBackoff(
    node: NodeId,
    address: BackendAddress,
    login: BackendLogin,
    signal: AbortSignal,
  ): Promise<Backend> {
    const { backendDeps, config } = this.#engine;
    this.#backoffs[node] ??= new LoginBackoff(() => performance.now());
    return this.#backoffs[node].run(config.server_login_retry * 1000, (onAccepted) => {
      const secretFor: BackendLogin["secretFor"] = (method) => {
        onAccepted();
        return login.secretFor(method);
      };
      return openBackend(backendDeps, address, { ...login, secretFor }, signal);
    });
  }

  #isFormerPrimary(node: NodeId, identity: ServerIdentity): boolean {
    const { primary, lineage } = this.#engine.state;
    // The main node may have started since the last search for the primary.
    if (primary === undefined && supersedes(lineage, identity.lineage)) return true;
    return this.#endpoints[node]?.isSuperseded(identity) === true;
  }

  #isForeign(node: NodeId, { systemIdentifier }: ServerIdentity): boolean {
    if (systemIdentifier === undefined || this.#acceptsWrites(node)) return false;
    return systemIdentifier !== (this.#systemIdentifier ?? systemIdentifier);
  }

  /** The primary's name may move to another cluster before the names of its standbys do. */
  #setSystemIdentifier(systemIdentifier: string | undefined): void {
    const { mode, nodes } = this.#engine.state;
    if (systemIdentifier === undefined || systemIdentifier === this.#systemIdentifier) return;
    if (mode !== "streaming_replication") return;
    this.#systemIdentifier = systemIdentifier;
    for (const { id } of nodes) {
      if (this.#acceptsWrites(id)) continue;
      if (this.#endpoints[id]?.retireForeign(systemIdentifier, Date.now())) this.#onRetired(id);
    }
  }

  /** A running server never changes its system identifier, nor a primary its timeline, so they are read once. */
  async #identify(
    node: NodeId,
    backend: Backend,
    startedAt: number,
  ): Promise<ServerIdentity | undefined> {
    const identity = await identifyServer(backend, startedAt);
    if (identity === undefined) return undefined;
    const known = this.#endpoints[node]?.lastIdentityOf(identity.id);
    if (known?.inRecovery === identity.inRecovery)
      return { ...identity, lineage: known.lineage, systemIdentifier: known.systemIdentifier };
    if (identity.inRecovery)
      return { ...identity, systemIdentifier: await systemIdentifierOf(backend) };
    const lineage = await lineageOf(backend).catch(() => undefined);
    return { ...identity, lineage, systemIdentifier: lineage?.systemIdentifier };
  }

  /** Takes the results of the streaming replication check, which reach every worker with the state. */
  clusterChanged(before: ClusterState): void {
    const { nodes, primary, lineage } = this.#engine.state;
    const isNew =
      primary !== before.primary || lineage?.systemIdentifier !== before.lineage?.systemIdentifier;
    if (primary !== undefined && isNew) this.#setSystemIdentifier(lineage?.systemIdentifier);
    for (const { id, identity, lastStatusChange } of nodes) {
      if (primary !== before.primary || lastStatusChange !== before.nodes[id]?.lastStatusChange)
        this.#backoffs[id] = undefined;
      if (identity === undefined || this.#isForeign(id, identity)) continue;
      if (identity.startedAt !== before.nodes[id]?.identity?.startedAt) this.#observe(id, identity);
    }
  }

  /** A reload has changed or removed a standby's address. Its running reads may finish. */
  addressChanged(node: NodeId): void {
    const unidentified = this.#unidentified[node];
    if (unidentified !== undefined) unidentified.retiredAt = Date.now();
    this.#endpoints[node]?.retireAll(Date.now());
    this.#endpoints[node] = this.#unidentified[node] = undefined;
    this.#logins.delete(node);
    this.#sweepUntil = this.#ticks + SWEEP_TICKS;
    this.#engine.connections.closeRetired();
  }

  /** Called once a second. */
  tick(): void {
    if (++this.#ticks <= this.#sweepUntil) this.#engine.connections.closeRetired();
    if (this.#ticks % RESOLVE_EVERY_TICKS !== 0) return;
    for (const { id } of this.#engine.state.nodes.filter(isLive)) void this.#checkAddress(id);
  }

  #observe(node: NodeId, identity: ServerIdentity): EndpointServer {
    this.#endpoints[node] ??= new Endpoint();
    const seen = this.#endpoints[node].observe(identity, this.#acceptsWrites(node), Date.now());
    if (seen.hasRetired) this.#onRetired(node);
    const isPrimary =
      this.#acceptsWrites(node) && !identity.inRecovery && seen.server.retiredAt === undefined;
    // With built-in promotion, only the control plane accepts another cluster's primary.
    if (isPrimary && !mayLackCommits(this.#engine, node))
      this.#setSystemIdentifier(identity.systemIdentifier);
    return seen.server;
  }

  #onRetired(node: NodeId): void {
    this.#sweepUntil = this.#ticks + SWEEP_TICKS;
    this.#engine.serverReplaced(node);
  }

  async #checkAddress(node: NodeId): Promise<void> {
    const endpoint = this.#endpoints[node];
    if (endpoint === undefined || this.#probing.has(node) || !this.#hasConnections(node)) return;
    const { hostname } = this.#engine.addressOf(node);
    this.#probing.add(node);
    try {
      const addresses = await resolveHost(hostname).catch(() => []);
      if (addresses.length === 0) return;
      if (endpoint.mayHaveMoved(addresses, this.#acceptsWrites(node))) await this.#probe(node);
      // Without a valid login DNS alone decides, since writes on the old server would be lost.
      const trustsDns = !this.#logins.has(node) && this.#acceptsWrites(node) && !isIP(hostname);
      if (trustsDns && endpoint.retireUnlisted(addresses, Date.now())) this.#onRetired(node);
    } finally {
      this.#probing.delete(node);
    }
  }

  async #probe(node: NodeId): Promise<void> {
    const login = this.#logins.get(node);
    if (login === undefined) return;
    try {
      (await this.open(node, login, AbortSignal.timeout(PROBE_TIMEOUT_MS))).close();
    } catch (error) {
      // Repeating a rejected password could lock the account. Other failures are left to health checks.
      if (isDenied(error) && this.#logins.get(node) === login) this.#logins.delete(node);
    }
  }

  #acceptsWrites(node: NodeId): boolean {
    return node === primaryOrMain(this.#engine.state);
  }

  #hasConnections(node: NodeId): boolean {
    for (const process of this.#engine.connections.serverProcesses())
      if (process.node === node) return true;
    return false;
  }
}

/** Connections to the same standby share its replay position, so they need its id on a Unix socket too. */
const tracksReplay = ({ config, state }: EndpointEngine, node: NodeId): boolean =>
  (config.read_consistency !== "eventual" || config.memory_cache_enabled) &&
  state.mode === "streaming_replication" &&
  node !== primaryOrMain(state);

/** A restart closes all connections, so checking new ones covers every statement. */
const mayLackCommits = ({ config, state }: EndpointEngine, node: NodeId): boolean =>
  config.failover_method === "promote" &&
  state.mode === "streaming_replication" &&
  node === primaryOrMain(state);

const aborted = (node: NodeId, { reason }: AbortSignal): BackendUnavailable =>
  new BackendUnavailable(`failed to create a backend ${node} connection`, { cause: reason });

/** Reported as cannot_connect_now, which is temporary and does not trigger a failover. */
function notAccepted(message: string): BackendRefused {
  return new BackendRefused(
    message,
    message,
    errorResponse({ severity: "FATAL", code: "57P03", message }),
  );
}
