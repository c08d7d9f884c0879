/** Connects a session to its servers, and follows lost connections and changes of the cluster. */
import { type BackendNode, isLive, type NodeId } from "../../../core/base/state.ts";
import { isHotStandby } from "../../../core/failover/servers/standby_target.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { asPromoted, type Backend, changedParameters } from "../../server/backend.ts";
import type { ServerEvents } from "../../session/handler/ports.ts";
import type { Meter } from "../../stats/meter.ts";
import type { EngineServices } from "../engine_services.ts";
import { standbyLost } from "../login/pool_target.ts";
import { type ClientSource, logInternalError } from "../tracking/client_log.ts";
import { type ConnectedClient, Reconnection } from "./reconnection.ts";
import { ServerHandler } from "./server_handler.ts";
import { nodeAttachedError } from "./session_start.ts";

interface ServersDeps extends ConnectedClient {
  readonly meter: Meter<NodeLink>;
  readonly source: Pick<ClientSource, "onParameterStatus">;
}

const lostByEof = "EOF encountered with backend";

export class ClientServers implements ServerEvents {
  readonly #deps: ServersDeps;
  readonly #engine: EngineServices;
  /** Created when a server is lost. */
  reconnection: Reconnection | undefined;

  constructor(deps: ServersDeps, engine: EngineServices) {
    this.#deps = deps;
    this.#engine = engine;
  }

  get #hasEnded(): boolean {
    return this.#deps.lifecycle.activeSession === undefined;
  }

  attachAll(): void {
    for (const backend of this.#deps.set.backends) if (backend !== undefined) this.#attach(backend);
  }

  /** The session uses this connection from now on. */
  joined(backend: Backend): void {
    const { set, session } = this.#deps;
    set.replace(backend);
    session.adopt(backend.node, backend.conn);
    this.#attach(backend);
  }

  #attach(backend: Backend): void {
    const { session, meter } = this.#deps;
    const link = session.currentLinks()[backend.node];
    if (link === undefined) return;
    backend.onIdleLost = undefined;
    backend.conn.handler = new ServerHandler({ session, meter, servers: this }, link, backend);
    if (backend.closed) session.nodeLost(link, lostByEof);
  }

  serverClosed(link: NodeLink, error: Error | undefined): void {
    const { log, session } = this.#deps;
    logInternalError(log, error);
    const message = error?.message ?? lostByEof;
    // Read this first: a lost link no longer has its shutdown error.
    const sign = link.fatal ? "shutdown" : error === undefined ? "eof" : "error";
    session.nodeLost(link, message);
    this.#engine.control.lost(link.id, sign, message);
  }

  /** The server connections that are running the client's statement. */
  runningBackends(): readonly Backend[] {
    const { leases, session, set } = this.#deps;
    return session.currentLinks().flatMap((link) => {
      if (link?.isCancellable !== true) return [];
      return (leases === undefined ? set.backends[link.id] : leases.activeBackend(link.id)) ?? [];
    });
  }

  // ---------------------------------------------------------------- session events

  dropped(link: NodeLink, why: string): void {
    const { log, set } = this.#deps;
    const text = `DB node id: ${link.id} is not used by this session any more`;
    log.write("LOG", text, { detail: why });
    const isDrained = this.#engine.state.nodes[link.id]?.isDraining === true;
    if (link.awaitsFunctionCheck && this.#reconnect().retainNextPrimary(link)) return;
    if (!isDrained || !this.#reconnect().retainOldPrimary(link)) set.backends[link.id]?.close();
  }

  parameterStatus(link: NodeLink, frame: Uint8Array): void {
    const { session, source, set } = this.#deps;
    if (link === session.primaryLink) source.onParameterStatus(frame);
    set.backends[link.id]?.recordParameter(frame);
  }

  primaryMoved({ id: from }: NodeLink, { id: to }: NodeLink): void {
    const { set, session } = this.#deps;
    this.reconnection?.closeUnused();
    const reported = set.backends[to]?.parameters;
    const now = reported && to === this.#engine.state.primary ? asPromoted(reported) : reported;
    for (const frame of changedParameters(set.backends[from]?.parameters, now))
      session.sendAsync(frame);
  }

  checkShutdown(link: NodeLink): void {
    this.#deps.session.guardAsync(this.#reconnect().checkServerAlive(link));
  }

  primaryNeeded(): void {
    const { request, session, lifecycle } = this.#deps;
    const { standby } = request;
    if (standby !== undefined) {
      session.ports.soon(() => lifecycle.terminate(standbyLost(standby)));
      return;
    }
    session.guardAsync(this.#reconnect().findPrimary());
  }

  // ---------------------------------------------------------------- cluster changes

  /**
   * `remove`: detached nodes or a deposed primary. `joined`: newly attached nodes in native
   * replication. A session without a connection to those must terminate, since its writes would
   * miss them.
   */
  clusterChanged(remove: readonly BackendNode[], joined: readonly BackendNode[]): void {
    const { session, request, leases, lifecycle } = this.#deps;
    if (this.#hasEnded) return;
    const { standby } = request;
    if (standby !== undefined && !isHotStandby(this.#engine.state, standby)) {
      lifecycle.terminate(standbyLost(standby));
      return;
    }
    session.router.onClusterChanged();
    if (joined.some(({ id }) => session.currentLinks()[id] === undefined)) {
      lifecycle.terminate(nodeAttachedError());
      return;
    }
    for (const node of remove) {
      const link = session.currentLinks()[node.id];
      if (link === undefined) continue;
      if (node.isRetired) session.retire(link, node.isDraining);
      else if (node.isUnhealthy) session.nodeLost(link, "the node failed its health check");
      else session.nodeLost(link, `the node was ${isLive(node) ? "deposed" : "detached"}`);
    }
    this.reconnection?.clusterChanged();
    if (this.awaitsPrimary || leases !== undefined) session.nodesChanged();
    leases?.inspectIfDue();
  }

  /** Closes connections to replaced servers. */
  closeRetired(): void {
    const { session, leases, set } = this.#deps;
    for (const link of session.currentLinks()) {
      if (this.#hasEnded || link === undefined || link.lost) continue;
      const backend = leases ? leases.serverOf(link.id)?.backend : set.backends[link.id];
      if (backend?.isRetired !== true) continue;
      // A commit on a replaced primary would be lost, whereas a read may finish.
      if (link === session.primaryLink) {
        session.nodeLost(link, "the server was replaced");
        // A statement may be waiting for an internal query on that connection.
        if (leases !== undefined && !this.#hasEnded) session.nodesChanged();
      } else if (leases === undefined) session.retire(link, true);
    }
  }

  /** Stops using a node as soon as possible. Returns false while it is still in use. */
  leave(node: NodeId): boolean {
    const { session } = this.#deps;
    const link = session.currentLinks()[node];
    if (link === undefined || link.lost || this.#hasEnded) return true;
    session.retire(link, true);
    return link.lost || session.currentLinks()[node] !== link;
  }

  // ---------------------------------------------------------------- reconnection

  #reconnect(): Reconnection {
    this.reconnection ??= new Reconnection(this.#deps, this, this.#engine);
    return this.reconnection;
  }

  get awaitsPrimary(): boolean {
    return this.reconnection?.isSearching === true;
  }

  /** Whether a request waits for a server connection or a primary. */
  get awaitsServer(): boolean {
    return this.#deps.leases?.isWaiting === true || this.awaitsPrimary;
  }
}
