/** Creates a client's session, with its router and caches. */

import { BackendUnavailable, NotAccepting } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, isLive, primaryOrMain, replicates } from "../../../core/base/state.ts";
import { withTimeout } from "../../../core/base/timer.ts";
import type { Config } from "../../../core/config/schema.ts";
import { standbyView } from "../../../core/failover/servers/standby_target.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import type { BackendSet } from "../../pool/backend_set.ts";
import { additionalLogin } from "../../pool/open_node.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { primaryOf } from "../../routing/balance.ts";
import type { Backend } from "../../server/backend.ts";
import { openBackend } from "../../server/backend_login.ts";
import { queryRows } from "../../server/backend_query.ts";
import { cancelOn } from "../../server/cancel_keys.ts";
import { resetQueriesOf } from "../../server/reset_queries.ts";
import type { FencedReadsDeps } from "../../session/forwarding/route/fenced_reads.ts";
import type { ReplicationPorts, SessionPorts } from "../../session/handler/ports.ts";
import type { CacheDeps } from "../../session/query_cache/session_cache.ts";
import { SessionRouter } from "../../session/router/router.ts";
import { encodingIn } from "../../session/router/sql_decoder.ts";
import { Session } from "../../session/session.ts";
import { asError } from "../../transport/delivery.ts";
import type { EngineServices } from "../engine_services.ts";
import { routingEngineFor, standbyLost } from "../login/pool_target.ts";

export interface SessionOwner {
  readonly request: StartupRequest;
  readonly set: BackendSet;
  readonly leases?: ClientLeases | undefined;
  readonly log: Log;
  readonly monitors: Pick<SessionPorts, "tracker">;
  /** Changes with PGPOOL SET and reloads. */
  readonly config: Config;
}

/** Throws if the cluster changed during login and a required connection is missing. */
export function newSession(
  owner: SessionOwner,
  ports: SessionPorts,
  engine: EngineServices,
): Session {
  const { request, set } = owner;
  const { config } = engine;
  const state = standbyView(engine.state, request.standby);
  const backends = inUse(set, state);
  const preferred = primaryOrMain(state);
  const main = backends.find(({ node }) => node === preferred) ?? backends[0];
  if (main === undefined)
    throw request.standby === undefined ? allNodesDown() : standbyLost(request.standby);
  const isReplicated = replicates(state);
  if (isReplicated && backends.length < state.nodes.filter(isLive).length)
    throw nodeAttachedError();
  const releasesConnections = owner.leases !== undefined && owner.leases.mode !== "session";
  const router = new SessionRouter({
    engine: routingEngineFor(request, engine),
    user: request.user,
    database: request.database,
    applicationName: request.applicationName,
    nodes: backends.map(({ node }) => node),
    reset: set.useCount === 1 || resetQueriesOf(config, false).dropsTempTables,
    startsSerializable:
      owner.leases?.login.isSerializable ?? backends.some(({ refusesReads }) => refusesReads),
    balanceSeed: owner.leases && engine.process.random(),
    releasesConnections,
    log: owner.log,
  });
  router.standardStrings = main.standardStrings;
  router.setReadOnlyDefault(main.parameters.get("default_transaction_read_only"));
  router.encoding = encodingIn(main.parameters.get("client_encoding"));
  const transparent = request.replication;
  const session: Session = new Session({
    ports,
    router,
    commonRequests: engine.routing.commonRequests,
    nodes: backends.map(({ node, conn }) => ({ id: node, sink: conn })),
    primary: main.node,
    transparent,
    messageBudget: owner.leases && engine.process.messageBudget,
    unnamedBudget: releasesConnections ? engine.process.unnamedBudget : undefined,
    cache: transparent || isReplicated ? undefined : cacheDepsOf(owner, engine),
    fence: transparent ? undefined : fenceDepsOf(owner, engine),
    replication:
      isReplicated && !transparent ? replicationPorts(owner, engine, () => session) : undefined,
    parameters: main.parameters,
  });
  return session;
}

/** Closes and omits connections to nodes detached during login. */
function inUse({ backends }: BackendSet, { nodes }: ClusterState): readonly Backend[] {
  const used: Backend[] = [];
  for (const backend of backends) {
    if (backend === undefined) continue;
    const node = nodes[backend.node];
    if (node !== undefined && isLive(node)) used.push(backend);
    else backend.close();
  }
  return used;
}

function cacheDepsOf(owner: SessionOwner, engine: EngineServices): CacheDeps | undefined {
  const { changes: cache } = engine;
  // Without a connection to the primary, a stale result cannot be detected.
  if (cache === undefined || owner.request.standby !== undefined) return undefined;
  const { backends } = owner.set;
  return {
    cache,
    database: owner.request.database,
    connectionOf: (link) => backends[link.id]?.newest ?? link,
    serverIdOf: ({ id }) => backends[id]?.serverId,
    pidOf: ({ id }) => backends[id]?.processId ?? 0,
    majorOf: ({ id }) => backends[id]?.major ?? 0,
    recordHit: (sql) => {
      owner.monitors.tracker?.onCacheHit();
      if (!owner.config.log_per_node_statement) return;
      const detail = `query result fetched from cache. statement: ${engine.process.redact(sql)}`;
      owner.log.write("LOG", "fetch from memory cache", { detail });
    },
  };
}

function fenceDepsOf(
  { request, set }: SessionOwner,
  engine: EngineServices,
): FencedReadsDeps | undefined {
  const { fence, readConsistency } = engine;
  if (readConsistency === "eventual" || request.standby !== undefined) return undefined;
  return {
    fence,
    scope: readConsistency,
    connectionTo: (node) => set.backends[node]?.next,
    recordWait: (node, ms, hasPassed) => {
      engine.counters.recordFenceWait(node, ms, hasPassed);
      if (hasPassed) engine.counters.waited(node, "load_balanced", ms);
      else engine.counters.waited(primaryOf(engine.state), "not_replayed", ms);
    },
  };
}

function replicationPorts(
  owner: SessionOwner,
  engine: EngineServices,
  session: () => Session,
): ReplicationPorts {
  const { log, set } = owner;
  return {
    settings: () => owner.config,
    majorOf: ({ id }) => set.backends[id]?.major ?? 0,
    warn: (message, detail) => log.write("WARNING", message, { detail }),
    cancel: async ({ id }) => {
      await cancelOn(set.backends[id], engine, engine.log);
    },
    lost: (link) => session().guardAsync(handleLostNode(link, owner.request, session(), engine)),
    queryOnNewConnection: (link, setUp, query) =>
      askApart(link, owner, engine, setUp, query).catch(asError),
    enter: (use) => engine.snapshots.enter(use),
    leave: (turn) => engine.snapshots.leave(turn),
    chunks: engine.replicaChunks,
  };
}

/** Timeout for each step on a session's additional connection. */
const SIDE_QUERY_TIMEOUT_MS = 5000;

async function askApart(
  { id }: NodeLink,
  owner: SessionOwner,
  engine: EngineServices,
  setUp: string,
  query: string,
): Promise<string> {
  const backend = await withTimeout(SIDE_QUERY_TIMEOUT_MS, (signal) =>
    openBackend(engine.backendDeps, engine.addressOf(id), additionalLogin(owner), signal),
  );
  try {
    // A server does not notice a closed connection while it waits for a lock.
    await queryRows(
      backend,
      `SET lock_timeout = ${SIDE_QUERY_TIMEOUT_MS}; ${setUp}`,
      SIDE_QUERY_TIMEOUT_MS,
    );
    const [row] = await queryRows(backend, query, SIDE_QUERY_TIMEOUT_MS);
    return row?.[0] ?? "";
  } finally {
    backend.close();
  }
}

/** How long a session waits for an unresponsive node to be detached. */
const DETACH_TIMEOUT_MS = 30_000;

/**
 * Handles a lost connection in native replication. When the node is detached, the session continues
 * without it. Otherwise the session ends.
 */
async function handleLostNode(
  link: NodeLink,
  { packet }: StartupRequest,
  session: Session,
  engine: EngineServices,
): Promise<void> {
  const deadline = engine.steadyClock() + DETACH_TIMEOUT_MS;
  const isMember = () => engine.state.nodes.some((node) => node.id === link.id && isLive(node));
  const isUndecided = () => isMember() && !session.ended && engine.steadyClock() < deadline;
  while (isUndecided() && !(await engine.servers.acceptsConnections(link.id, packet)))
    await engine.stateChanged(1000);
  if (isMember()) session.onShutdownChecked(link, true);
}

export const allNodesDown = () =>
  new NotAccepting("pgpool is not accepting any new connections", {
    detail: "all backend nodes are down, pgpool requires at least one valid node",
    hint: "repair the backend nodes and restart pgpool",
  });

export const nodeAttachedError = () =>
  new BackendUnavailable("terminating connection because a DB node was attached", {
    sqlstate: "57P01",
    detail:
      "The session has no connection to the node, so its writes would not be replicated there.",
    hint: "connect again",
  });
