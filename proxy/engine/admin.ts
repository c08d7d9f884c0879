/**
 * Supplies core/reports with the engine's slots, connections and counters, for SHOW pool_* and PGPOOL
 * SHOW, SET and RESET.
 */

import type { NodeId } from "../../core/base/state.ts";
import { compatibleVersion } from "../../core/base/version.ts";
import {
  type AdminCommand,
  type AdminResponse,
  executeAdmin,
  isPoolShowName,
} from "../../core/reports/show/response.ts";
import { inClientEncoding } from "../../core/reports/show/table.ts";
import {
  redactClient,
  redactHolders,
  redactIsolation,
  redactLocks,
  redactLoginDelays,
  redactProcess,
  type Viewer,
  visibleStatements,
} from "../../core/reports/view/privacy.ts";
import type {
  AdminView,
  ConsoleClientView,
  NodeView,
  PooledClientView,
  PoolView,
  ProcessView,
} from "../../core/reports/view/view.ts";
import { totalCalls } from "../../core/reports/view/workload.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { Client } from "../client/connection/client.ts";
import type { ClientLogin } from "../client/login/client_login.ts";
import type { BackendSet } from "../pool/backend_set.ts";
import type { ClientLeases } from "../pool/shared/lease/client_leases.ts";
import type { Slot } from "../pool/slots/slots.ts";
import { backendViewOf, processViewOf } from "../server/process_view.ts";
import type { Engine } from "./engine.ts";
import { hostOf, loginViewOf, portOf, replicationOf } from "./login_view.ts";
import { waitingClients } from "./waiting_clients.ts";

/** Executes an admin command. PGPOOL SET changes are stored in the client. */
export function adminResponse(
  view: AdminView,
  client: Client,
  analysis: StatementAnalysis,
  readsAllStats: (user: string) => boolean,
): AdminResponse {
  const { user } = client.request.client;
  const server = client.cluster.server?.key;
  const viewerOf = (): Viewer => ({
    user,
    server,
    readsAll: isSuperuser(client) || (server === undefined && readsAllStats(client.request.user)),
  });
  const processes = () => {
    const viewer = viewerOf();
    return view.processes().map((process) => redactProcess(viewer, process));
  };
  const sharingClients = () => {
    const viewer = viewerOf();
    return view.pooledClients().map((each) => redactClient(viewer, each));
  };
  const loginDelays = () => redactLoginDelays(viewerOf(), view.loginDelays());
  const statements = () => visibleStatements(view.statements(), client.request.pool, view.base);
  const hiddenCalls = () => totalCalls(view.statements()) - totalCalls(statements());
  const isolation = () =>
    view.isolation().map((pool) => redactIsolation(pool, client.request.pool, view.base));
  const node = (id: NodeId): NodeView => {
    const found = view.node(id);
    if (found.locks === undefined) return found;
    const viewer = { ...viewerOf(), pool: client.request.pool, database: client.request.database };
    return { ...found, locks: redactLocks(found.locks, viewer, view.base) };
  };
  const filtered = {
    ...view,
    node,
    processes,
    pooledClients: sharingClients,
    loginDelays,
    statements,
    hiddenCalls,
    isolation,
    holders: () => redactHolders(view.holders(), client.request.pool, view.base),
  };
  const response = executeAdmin(commandOf(analysis), filtered, isSuperuser(client));
  if (response.kind === "done") client.configure(response.config);
  if (response.kind === "error") {
    const { message, detail, hint } = response.error;
    client.log.write("FRONTEND_ERROR", message, { detail, hint });
  }
  if (response.kind !== "table") return response;
  return { kind: "table", table: inClientEncoding(response.table, client.session.router.encoding) };
}

/** Uses the reported `is_superuser`, which follows SET ROLE. */
function isSuperuser({ set }: Client): boolean {
  const backends = set.backends.filter((backend) => backend !== undefined);
  const frames = backends.map(({ parameters }) => parameters.get("is_superuser") ?? "");
  return frames.length > 0 && frames.every((frame) => Buffer.from(frame).includes("\0on\0"));
}

function commandOf({ statement }: StatementAnalysis): AdminCommand {
  if (statement.kind === "pgpool" && statement.command.kind !== "explain_route") {
    return statement.command;
  }
  if (statement.kind === "show" && isPoolShowName(statement.name)) {
    return { kind: "pool_show", name: statement.name };
  }
  throw new Error(`routing left a ${statement.kind} statement to pgpool`);
}

/** The state for SHOW, with the settings of one session or without any. */
export function adminView(engine: Engine, client?: Client): AdminView {
  const isStandalone = client?.cluster.server !== undefined;
  return {
    config: client?.config ?? engine.config,
    base: (client?.cluster ?? engine).config,
    cluster: engine.cluster.draining.reported,
    loadBalanceNode: isStandalone ? undefined : client?.session.router.loadBalanceNode,
    version: compatibleVersion,
    startedAt: wallTime(engine, engine.startedAt),
    now: () => wallTime(engine, engine.clock()),
    node: (id) => nodeViewOf(engine, id),
    processes: () => engine.slots.all.map((slot) => processOf(engine, slot)),
    pooledClients: () => {
      const found: PooledClientView[] = [];
      for (const each of engine.clients.inSession) {
        if (each.leases !== undefined) found.push(sharingClientOf(engine, each, each.leases));
      }
      return found;
    },
    consoleClients: () =>
      [...engine.clients.loggingIn].flatMap((login) => consoleClientOf(engine, login) ?? []),
    serverPools: () => [...engine.clusters].flatMap(({ sharedPools }) => sharedPools.view()),
    cache: () => engine.cluster.queryCache?.view(),
    waiting: () =>
      waitingClients(engine.clients).map(({ login, ...each }) => ({
        ...each,
        since: wallTime(engine, each.since),
        login: login && { ...login, connectedAt: wallTime(engine, login.connectedAt) },
      })),
    totals: () => engine.meters.totals(),
    isolation: () => engine.meters.isolation,
    holders: () => engine.meters.holders.view(),
    statements: () => engine.meters.statements.view(),
    gate: engine.gate,
    loginDelays: () => engine.loginDelays.view(),
    deleteCached: (query) => {
      const database = isStandalone ? undefined : client?.request.database;
      return (
        database !== undefined && engine.cluster.queryCache?.deleteQuery(database, query) === true
      );
    },
  };
}

function nodeViewOf(engine: Engine, id: NodeId): NodeView {
  const { stats, isReachable, locks } = engine.cluster.control.healthOf(id);
  const pgStatus = isReachable === undefined ? "unknown" : isReachable ? "up" : "down";
  return { ...engine.cluster.counters.statsOf(id), pgStatus, healthCheck: stats, locks };
}

/** `holder` is the client or login that uses the set. */
function poolOf(
  engine: Engine,
  set: BackendSet,
  holder: Client | ClientLogin | undefined,
): PoolView {
  const { identity, releasedAt } = set;
  const client = holder instanceof Client ? holder : undefined;
  const clientIdleSeconds = client?.session.busy === false ? idleSecondsOf(engine, client) : 0;
  const limit = client?.config.client_idle_limit ?? 0;
  const server = (holder ?? set).cluster?.server;
  return {
    server: server?.key,
    database: identity.pool.name,
    user: holder?.request?.pool.clientUser ?? identity.user,
    openedAt: wallTime(engine, set.openedAt),
    clientConnectedAt: wallTime(engine, set.acquiredAt),
    clientDisconnectedAt: releasedAt === 0 ? undefined : wallTime(engine, releasedAt),
    clientIdleSeconds,
    secondsToDisconnect: limit > 0 ? Math.max(0, limit - clientIdleSeconds) : undefined,
    majorVersion: identity.major,
    minorVersion: identity.minor,
    useCount: set.useCount,
    connected: holder !== undefined,
    clientId: holder?.source.id,
    applicationName:
      client?.source.changedApplicationName ?? holder?.request?.applicationName ?? "",
    clientActivityAt: wallTime(engine, client?.idle.lastReceivedAt ?? holder?.startedAt ?? 0),
    tls: holder?.conn.tls?.version ?? "",
    loadBalanceNode: client?.session.router.loadBalanceNode,
    clientHost: hostOf(holder?.conn.peer),
    clientPort: portOf(holder?.conn.peer),
    get clientLocal() {
      return holder?.conn.local;
    },
    replication: replicationOf(holder?.request),
    preparedStatements: client?.session.router.statements.namedCount,
    /** Lazy, since a caller may only be counting thousands of sets. */
    get backends() {
      return set.backends.map((backend) =>
        backend?.closed === false
          ? {
              ...backendViewOf(backend, server),
              isOutdated: set.isOutdated,
              statement: client?.recorder.lastOn(backend.node) ?? "",
            }
          : undefined,
      );
    },
  };
}

/** Converts engine time to wall-clock time. 0 means never. */
const wallTime = ({ clockStepMs }: Engine, at: number): number => (at === 0 ? 0 : at + clockStepMs);

const idleSecondsOf = ({ clock }: Engine, { idle }: Client): number =>
  Math.floor((clock() - idle.lastReceivedAt) / 1000);

function consoleClientOf(engine: Engine, login: ClientLogin): ConsoleClientView | undefined {
  const { conn, startup, source, startedAt, consoleActivityAt } = login;
  if (startup === undefined || consoleActivityAt === undefined) return undefined;
  return {
    ...loginViewOf(conn, startup, wallTime(engine, startedAt)),
    pid: source.pid,
    user: startup.user,
    lastActivityAt: wallTime(engine, consoleActivityAt),
  };
}

function processOf(engine: Engine, slot: Slot): ProcessView {
  const holder = engine.clients.holderOf(slot);
  const pools: (PoolView | undefined)[] = [];
  for (let id = 0; id < engine.pool.setsPerSlot; id++) {
    const set = engine.pool.at(slot.index, id);
    pools.push(set && poolOf(engine, set, holder?.set === set ? holder : undefined));
  }
  return {
    pid: slot.pid,
    startedAt: wallTime(engine, slot.startedAt),
    clientCount: slot.clientCount,
    status: holder?.activity ?? "Wait for connection",
    secondsToRestart: holder === undefined ? secondsToRestart(engine, slot) : undefined,
    pools,
  };
}

/** Expensive fields are lazy, since only a few hundred of 10,000 clients may be shown. */
function sharingClientOf(engine: Engine, client: Client, leases: ClientLeases): PooledClientView {
  const { request, source, conn } = client;
  const isBusy = client.session.busy;
  const { server } = client.cluster;
  return {
    server: server?.key,
    pid: source.pid,
    database: request.pool.name,
    user: request.pool.clientUser,
    applicationName: source.changedApplicationName ?? request.applicationName,
    host: hostOf(conn.peer),
    port: portOf(conn.peer),
    connectedAt: wallTime(engine, client.startedAt),
    mode: leases.mode,
    status: isBusy && leases.isWaiting ? "Wait for server connection" : client.activity,
    idleSeconds: isBusy ? 0 : idleSecondsOf(engine, client),
    get local() {
      return conn.local;
    },
    get nodes() {
      return leases.nodesInUse;
    },
    get servers() {
      return leases.nodesInUse.map((node) => ({
        node,
        ...processViewOf(leases.serverOf(node)?.backend, server),
      }));
    },
    lastActivityAt: wallTime(engine, client.idle.lastReceivedAt),
    tls: conn.tls?.version ?? "",
    get statements() {
      return engine.state.nodes.flatMap(({ id: node }) => {
        const text = client.recorder.lastOn(node);
        return text === undefined ? [] : [{ node, text }];
      });
    },
    get heldSince() {
      const held = leases.nodesInUse.flatMap((node) => leases.serverOf(node) ?? []);
      const times = held.map((each) => each.acquiredAt(engine.clock()));
      return held.length === 0 ? undefined : wallTime(engine, Math.min(...times));
    },
    preparedStatements: client.session.router.statements.namedCount,
    pinReason: leases.state.pinReason,
    get allPinReasons() {
      return leases.pinReasons;
    },
    shareReason: leases.listener?.isShared ? "LISTEN" : undefined,
  };
}

function secondsToRestart(engine: Engine, slot: Slot): number | undefined {
  const lifeSeconds = engine.config.child_life_time;
  if (lifeSeconds === 0 || slot.lastUsedAt === 0) return undefined;
  return Math.max(0, lifeSeconds - Math.floor((engine.clock() - slot.lastUsedAt) / 1000));
}
