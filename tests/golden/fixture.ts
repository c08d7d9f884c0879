/**
 * A session fixture with real routing and parsing, and frame lists for clients and servers. The
 * test controls server scheduling and response chunking.
 */

import type { Random } from "../../core/base/ports.ts";
import {
  type ClusteringMode,
  type ClusterState,
  type NodeId,
  type NodeStatus,
  nodeId,
  replicates,
} from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import { accessCodes } from "../../proxy/catalog/lookups/catalog_access.ts";
import { RelationCache } from "../../proxy/catalog/lookups/relcache.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import type { ByteSink, NodeLink } from "../../proxy/protocol/pending_response.ts";
import { endOfFrame } from "../../proxy/protocol/server_frames.ts";
import type { QueryCache } from "../../proxy/query_cache/query_cache.ts";
import { WalFence } from "../../proxy/routing/fence/wal_fence.ts";
import type { RecentWrites } from "../../proxy/routing/recent_writes.ts";
import { SharedFastPathCache } from "../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import type { MessageBudget } from "../../proxy/session/handler/message_budget.ts";
import type {
  ReplicationPorts,
  SessionEnd,
  SessionPorts,
} from "../../proxy/session/handler/ports.ts";
import { SnapshotGate } from "../../proxy/session/handler/snapshots.ts";
import type { UnnamedBudget } from "../../proxy/session/handler/unnamed_budget.ts";
import type { CacheDeps } from "../../proxy/session/query_cache/session_cache.ts";
import { SessionRouter } from "../../proxy/session/router/router.ts";
import { Session } from "../../proxy/session/session.ts";
import { StatementPolicies } from "../../proxy/session/statements/statement_policies.ts";
import { InternalQueryWaits } from "../../proxy/stats/internal_query_waits.ts";
import { parameterStatus } from "../core/wire/messages.ts";
import { runOn } from "../proxy/catalog/fake_catalogs.ts";
import { clusterOf, configOf, rulesOf, type Settings, trackingOf } from "../proxy/routing/rules.ts";
import { MockLeases } from "./mock_leases.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { ModelStore } from "./model/model_sql.ts";

/** Shared by all tests, because none of them stores state in it. */
export const parser = await StatementParser.load();

/** Reuses the buffer after the session returns, as a transport does. */
function lend(chunk: Uint8Array, to: (chunk: Uint8Array) => void): void {
  to(chunk);
  chunk.fill(0xee);
}

export class FixtureSink implements ByteSink {
  readonly #onSend: (bytes: Uint8Array) => void;
  /** Simulates a slow reader: each send reports backpressure. */
  full = false;
  paused = false;
  #sends = 0;

  constructor(onSend: (bytes: Uint8Array) => void) {
    this.#onSend = onSend;
  }

  send(bytes: Uint8Array): boolean {
    if (this.#sends++ > 10_000) throw new Error("the session never stops talking");
    this.#onSend(bytes.slice());
    return !this.full;
  }

  pause(): void {
    this.paused = true;
  }

  resume(): void {
    this.paused = false;
  }
}

export class FixtureNode {
  readonly id: number;
  readonly server: ModelPostgres;
  readonly sink: FixtureSink;
  readonly link: NodeLink;
  /** Sent by the server, but not yet received by the session. */
  #wire: Uint8Array = new Uint8Array(0);
  gone = false;

  constructor(id: number, server: ModelPostgres, sink: FixtureSink, link: NodeLink) {
    this.id = id;
    this.server = server;
    this.sink = sink;
    this.link = link;
  }

  get idle(): boolean {
    return this.server.pending === 0 && this.#wire.length === 0;
  }

  get sendable(): number {
    return this.#wire.length;
  }

  /** Processes up to `messages` messages and buffers the responses. */
  work(messages?: number): void {
    for (const message of this.server.run(messages)) this.put(message);
  }

  put(message: Uint8Array): void {
    this.#wire = concat([this.#wire, message]);
  }

  /** Takes up to `size` buffered bytes. */
  take(size = Number.POSITIVE_INFINITY): Uint8Array {
    const taken = this.#wire.slice(0, size);
    this.#wire = this.#wire.slice(taken.length);
    return taken;
  }
}

export type FixtureOptions = {
  readonly nodes: number;
  readonly settings?: Settings;
  /** Default: streaming_replication. */
  readonly mode?: ClusteringMode;
  readonly random?: Random;
  /** The clock for routing, in milliseconds. Default: always 0. */
  readonly clock?: () => number;
  /** Longer messages are streamed in chunks. */
  readonly wholeSizeMax?: number | undefined;
  readonly messageBudget?: MessageBudget | undefined;
  readonly unnamedBudget?: UnnamedBudget | undefined;
  /** See `ModelStore`. Always true for servers that pgpool replicates to. */
  readonly mindsQueries?: boolean;
  /** Enables the query cache. */
  readonly cache?: QueryCache | undefined;
  readonly readConsistency?: Config["read_consistency"];
  /** The process that serves the session on this node. */
  readonly pidOf?: CacheDeps["pidOf"];
  /** Returns the node whose backend has this process id. */
  readonly nodeOfPid?: (pid: number) => NodeId | undefined;
  /** The requests that other sessions have sent. */
  readonly commonRequests?: SharedFastPathCache;
  /** Prepared statements, where clients share connections. */
  readonly statements?: SessionPorts["statements"];
  /** Shares connections: the session holds them only while it needs them. */
  readonly shares?: boolean;
  /** lazy_transactions. Requires `shares`. */
  readonly isLazy?: boolean;
  /** Called for all output of the session, in order. */
  readonly onNode?: (node: number, bytes: Uint8Array) => void;
  readonly onClient?: (bytes: Uint8Array) => void;
};

function depsOf({ cache, pidOf }: FixtureOptions): CacheDeps | undefined {
  return (
    cache && {
      cache,
      database: "db",
      connectionOf: (link) => link,
      serverIdOf: ({ id }) => `server ${id}`,
      pidOf: pidOf ?? (() => 0),
      majorOf: () => 15,
      recordHit: () => {},
    }
  );
}

/** A fence without a login of its own, so that the position queries reach the fixture's nodes. */
function fenceOf({ readConsistency: scope = "eventual" }: FixtureOptions) {
  if (scope === "eventual") return undefined;
  const fence = new WalFence({
    primary: () => nodeId(0),
    timeoutMs: () => 10,
    clock: () => 0,
    sleep: async () => {},
    connect: () => ({
      ...{ isDenied: true, isDown: false, serverId: undefined, roundTripMs: undefined },
      ...{ query: async () => undefined, tick() {}, close() {} },
    }),
  });
  const connectionTo = (node: NodeId) => ({ serverId: `server ${node}`, openedAt: 0 });
  return { fence, scope, connectionTo, recordWait() {} };
}

export class Fixture {
  readonly session: Session;
  readonly router: SessionRouter;
  readonly writes: RecentWrites;
  readonly policies = new StatementPolicies();
  readonly nodes: FixtureNode[];
  readonly client: FixtureSink;
  /** The data shared by the primary and its standbys. */
  get store(): ModelStore {
    return this.stores[0] as ModelStore;
  }
  /** The data of each server. */
  readonly stores: readonly ModelStore[];
  /** Everything sent to the client. */
  readonly #seen: Uint8Array[] = [];
  readonly dropped: string[] = [];
  /** Other events reported by the session, in order. */
  readonly noted: string[] = [];
  /** The statements reported to the log and the counters. */
  readonly statements: string[] = [];
  readonly #tasks: (() => void)[] = [];
  readonly #timers: (() => void)[] = [];
  readonly #onNode: FixtureOptions["onNode"];
  readonly parameters: string[] = [];
  /** Undefined when the session has its own connections. */
  readonly mockLeases: MockLeases | undefined;
  ended: SessionEnd | undefined;
  /** The session has reported that it is waiting for a writable node. */
  needsPrimary = false;
  /** Nodes whose lost connection or shutdown error the session has reported. */
  readonly judging: NodeLink[] = [];
  state: ClusterState;

  constructor(options: FixtureOptions) {
    const { nodes, settings = {}, random = () => 0.5, mode = "streaming_replication" } = options;
    const store = new ModelStore(options.mindsQueries);
    const ours = replicates({ mode });
    this.stores = Array.from({ length: nodes }, () => (ours ? new ModelStore(true) : store));
    // All reading weight is on the standbys.
    const weights = Array.from({ length: nodes }, (_, id) => ({
      weight: nodes === 1 ? 1 : id === 0 ? 0 : 1,
    }));
    this.state = clusterOf(weights, ours ? { mode, primary: undefined } : { mode });
    const rules = rulesOf(settings, nodes);
    const { clock = () => 0 } = options;
    const relcache = new RelationCache({ sizeMax: 100, expireMs: 0, clock });
    this.writes = trackingOf(clock);
    const fixture = this;
    const engine = {
      parser,
      rules,
      relcache,
      get coarseNow() {
        return clock();
      },
      writes: this.writes,
      nodeOfPid: options.nodeOfPid ?? (() => undefined),
      random,
      get state() {
        return fixture.state;
      },
    };
    const ids = weights.map((_, id) => nodeId(id));
    this.router = new SessionRouter({
      engine,
      user: "alice",
      database: "db",
      applicationName: "",
      nodes: ids,
      reset: false,
      releasesConnections: options.shares === true,
    });
    // An earlier session has found that all users may read the catalogs, and has read them.
    for (const id of ids) runOn({}, this.router.catalog.database.sourceOn(id).read(true));
    this.router.catalog.catalogAccess.record(accessCodes.all);
    this.client = new FixtureSink((bytes) => {
      this.#seen.push(bytes.slice());
      options.onClient?.(bytes);
    });
    this.#onNode = options.onNode;
    const servers = ids.map((id) => this.#serverOf(id));
    const sinks = servers.map((server, id) => this.#sinkOf(id, server));
    if (options.shares === true) this.mockLeases = new MockLeases(servers, options.isLazy);
    const seats = ids.map((id) => ({ id, sink: sinks[id] as FixtureSink }));
    const given = { ports: this.#ports(options), router: this.router, nodes: seats };
    const parameters = new Map([["application_name", parameterStatus("application_name", "")]]);
    this.session = new Session({
      commonRequests: options.commonRequests ?? new SharedFastPathCache(),
      ...given,
      primary: nodeId(0),
      cache: depsOf(options),
      fence: fenceOf(options),
      replication: ours ? this.#replicationPorts(settings, nodes, mode) : undefined,
      parameters,
      messageBudget: options.messageBudget,
      unnamedBudget: options.unnamedBudget,
      bufferedSizeMax: options.wholeSizeMax,
    });
    this.nodes = ids.map((id) => {
      const link = this.session.currentLinks()[id] as NodeLink;
      return new FixtureNode(id, servers[id] as ModelPostgres, sinks[id] as FixtureSink, link);
    });
  }

  #serverOf(id: number): ModelPostgres {
    const standby = id > 0 && !replicates(this.state);
    const store = this.stores[id] as ModelStore;
    return new ModelPostgres({ store, standby, processId: id + 1 });
  }

  #sinkOf(id: number, server: ModelPostgres): FixtureSink {
    return new FixtureSink((bytes) => {
      server.feed(bytes);
      this.#onNode?.(id, bytes);
    });
  }

  /** Gives the session a new connection to a lost node that is now writable. */
  renew(id: number): void {
    this.setStatus(id, "up");
    this.state = { ...this.state, primary: nodeId(id), ongoing: undefined };
    const server = this.#serverOf(id);
    server.sql.readOnly = false;
    this.mockLeases?.renewed(id, server);
    const sink = this.#sinkOf(id, server);
    this.nodes[id] = new FixtureNode(id, server, sink, this.session.adopt(nodeId(id), sink));
    this.session.nodesChanged();
  }

  /** Everything sent to the client so far, as one stream. */
  get seen(): Uint8Array {
    return concat(this.#seen);
  }

  /** Sends this from the client, in chunks of `size` bytes. */
  send(bytes: Uint8Array, size = bytes.length): void {
    for (let at = 0; at < bytes.length; at += size) {
      // Not slice(), which does not copy a Buffer.
      const piece = new Uint8Array(bytes.subarray(at, at + size));
      lend(piece, (chunk) => this.session.fromClient(chunk));
    }
  }

  /** The node processes `messages` messages, and its output arrives in chunks of `size` bytes. */
  receive(node: FixtureNode, messages?: number, size?: number): void {
    node.work(messages);
    while (node.sendable > 0) this.arrive(node, size);
  }

  /** Delivers up to `size` bytes of the node's output. */
  arrive(node: FixtureNode, size?: number): void {
    const bytes = node.take(size);
    if (bytes.length === 0 || node.gone) return;
    this.#notify(node.link, bytes);
  }

  #notify(link: NodeLink, bytes: Uint8Array): void {
    lend(bytes, (chunk) => this.session.fromNode(link, chunk));
    this.mockLeases?.onReceived(this.session);
  }

  /** Runs all nodes that are not paused and delivers their output, until none is left. */
  settle(): void {
    let busy = true;
    for (let round = 0; busy; round++) {
      if (round > 10_000) throw new Error("the nodes are never done");
      busy = this.#tasks.length > 0;
      this.runTasks();
      for (const node of this.nodes) {
        if (node.gone || node.idle || node.sink.paused) continue;
        busy = true;
        this.receive(node);
      }
    }
  }

  /**
   * Like `settle`, with equal latency to all servers. Returns the number of sequential round trips
   * until the client has all responses.
   */
  countRoundTrips(): number {
    let waited = 0;
    for (let exchanges = 1; ; exchanges++) {
      this.runTasks();
      const requested = this.nodes.filter((node) => !node.gone && !node.idle);
      if (requested.length === 0) return waited;
      const received = this.#seen.length;
      for (const node of requested) node.work();
      for (const node of requested) while (node.sendable > 0) this.arrive(node);
      if (this.#seen.length > received) waited = exchanges;
    }
  }

  /** Runs the work that the session deferred until after the current chunk. */
  runTasks(): void {
    for (let task = this.#tasks.shift(); task !== undefined; task = this.#tasks.shift()) task();
  }

  /** Fires all of the session's timers. */
  advanceTime(): void {
    for (let round = 0; this.#timers.length > 0; round++) {
      if (round > 1000) throw new Error("the session never stops setting timers");
      this.#timers.shift()?.();
    }
  }

  /** The control plane attaches or detaches a node, without notifying the session. */
  setStatus(id: number, status: NodeStatus): void {
    const nodes = this.state.nodes.map((each) => (each.id === id ? { ...each, status } : each));
    this.state = { ...this.state, nodes };
  }

  /** The control plane has detected the failed nodes and is searching for a primary. */
  failOver(): void {
    this.state = { ...this.state, nodes: this.#seenNodes(), ongoing: "failover" };
    this.session.nodesChanged();
  }

  #seenNodes(): ClusterState["nodes"] {
    return this.state.nodes.map((each) => {
      const status = this.nodes[each.id]?.gone ? ("down" as const) : each.status;
      return { ...each, status };
    });
  }

  /** The control plane promotes a node and marks the failed nodes as down. */
  promote(node: FixtureNode): void {
    const nodes = this.#seenNodes();
    this.state = { ...this.state, nodes, primary: nodeId(node.id), ongoing: undefined };
    node.server.sql.readOnly = false;
    this.session.nodesChanged();
  }

  /** Starts or stops backpressure from the client. */
  clientFull(full: boolean): void {
    this.client.full = full;
    if (!full) this.session.clientDrained();
  }

  nodeFull(node: FixtureNode, full: boolean): void {
    node.sink.full = full;
    if (!full) this.session.nodeDrained();
  }

  #replicationPorts(settings: Settings, nodes: number, mode: ClusteringMode): ReplicationPorts {
    const { config } = configOf({ ...settings, backend_clustering_mode: mode }, nodes);
    const gate = new SnapshotGate();
    return {
      majorOf: () => 15,
      settings: () => config,
      warn: (message) => this.noted.push(message),
      cancel: async (link) => void this.noted.push(`node ${link.id} is to cancel`),
      lost: (link) => {
        this.judging.push(link);
        this.noted.push(`node ${link.id} is lost`);
      },
      queryOnNewConnection: async () => new Error("the fixture has no further connections"),
      enter: (use) => gate.enter(use),
      leave: (turn) => gate.leave(turn),
      chunks: { value: 0 },
    };
  }

  #ports({ statements }: FixtureOptions): SessionPorts {
    const fixture = this;
    return {
      leases: this.mockLeases?.leases(),
      statements,
      get client() {
        return fixture.client;
      },
      ended: (end) => {
        this.ended = end;
      },
      logError: (error) => {
        throw error;
      },
      servers: {
        dropped: (link, why) => {
          this.dropped.push(`${link.id}: ${why}`);
          const node = this.nodes[link.id];
          if (node !== undefined) node.gone = true;
          this.mockLeases?.lost(link.id);
        },
        parameterStatus: (link, frame) => {
          this.parameters.push(`${link.id}: ${Buffer.from(frame.subarray(5)).toString("latin1")}`);
        },
        checkShutdown: (link) => {
          this.judging.push(link);
          this.noted.push(`node ${link.id} has said goodbye`);
        },
        primaryNeeded: () => {
          this.needsPrimary = true;
          this.noted.push("waits for a node that takes writes");
        },
        primaryMoved: (from, to) => {
          this.needsPrimary = false;
          this.noted.push(`writes move from ${from.id} to ${to.id}`);
        },
      },
      policies: this.policies,
      executeCommand: responseTo,
      recorder: {
        statement: (sql) => void this.statements.push(sql),
        unparsable: () => {},
        waits: new InternalQueryWaits(() => 0),
        sent: ({ id }, label, sql, _, why) =>
          void this.statements.push(`node ${id}: ${label} ${sql} (${why})`),
        onError: ({ id }) => void this.statements.push(`node ${id} has refused it`),
        onFatal: ({ id }) => void this.statements.push(`node ${id} has ended`),
      },
      soon: (task) => this.#tasks.push(task),
      later: (task) => void this.#timers.push(task),
      onMismatch: async (links, why) => {
        this.noted.push(`nodes ${links.map(({ id }) => id)} disagree: ${why}`);
        return false;
      },
    };
  }
}

/** A result of three rows; any other statement returns its text as the command tag. */
const responseTo: SessionPorts["executeCommand"] = (sql) =>
  sql === "SHOW pool_version"
    ? { kind: "table", table: { columns: ["a", "b"], rows: ["1", "2", "3"].map((n) => [n, "x"]) } }
    : { kind: "done", tag: `ANSWER ${sql}`, config: configOf({}).config, notice: undefined };

export function concat(pieces: readonly Uint8Array[]): Uint8Array {
  const whole = new Uint8Array(pieces.reduce((sum, piece) => sum + piece.length, 0));
  let at = 0;
  for (const piece of pieces) {
    whole.set(piece, at);
    at += piece.length;
  }
  return whole;
}

export function messagesIn(bytes: Uint8Array): Uint8Array[] {
  const messages: Uint8Array[] = [];
  for (let at = 0, end = 0; at < bytes.length; at = end) {
    end = endOfFrame(bytes, at);
    messages.push(bytes.subarray(at, end));
  }
  return messages;
}
