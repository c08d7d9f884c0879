/**
 * The streaming replication check: probes roles and WAL positions to find the primary and the
 * replication lag. Each probe uses a short-lived connection as `sr_check_user`.
 */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { Lineage, ServerIdentity } from "../../../core/base/state.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  hasPrimary,
  isLive,
  type NodeId,
} from "../../../core/base/state.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { ProbedRole } from "../../../core/failover/health/reattach.ts";
import type { WritableServer } from "../../../core/failover/primary/acceptance.ts";
import {
  type PrimarySelection,
  type RoleReport,
  selectPrimary,
  supersedes,
} from "../../../core/failover/primary/primary.ts";
import {
  detectPrimaryChange,
  isRoundStale,
  type PrimaryChange,
  type PrimaryProbe,
} from "../../../core/failover/primary/primary_change.ts";
import { serverOf } from "../../../core/failover/primary/primary_record.ts";
import type { ReplayState } from "../../../core/failover/replication/paused_replay.ts";
import {
  FEEDBACK_HINT,
  feedbackWarning,
  receivesReads,
} from "../../../core/failover/replication/standby_feedback.ts";
import { parseConninfo, serversOf } from "../../../core/failover/servers/conninfo.ts";
import { formatLsn, parseLsn } from "../../../core/failover/servers/lsn.ts";
import {
  serverIdSql,
  standbyTimelineSql,
  systemIdentifierSql,
  TimelineCheck,
} from "../../../core/failover/servers/timeline.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import {
  classifyFailure,
  hasAddressChanged,
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withBackend,
} from "../../server/connection.ts";
import { identifyServer, lineageOf } from "../../server/server_identity.ts";
import type { Controller } from "../controller.ts";
import { DetachedNodes } from "../primary/detached_nodes.ts";
import type { LastPrimary } from "../primary/last_primary.ts";
import { queryWritableServer } from "../primary/wal_queries.ts";
import { queryReplayState, ReplayMonitor } from "../replication/replay_monitor.ts";
import { SettingMonitor, type SettingSample } from "../replication/setting_monitor.ts";
import { type SeenServer, StandbyVerifier } from "../replication/standby_verifier.ts";
import { type Address, backendAt } from "../servers/backend_lookup.ts";
import { queryStatsReaders } from "../servers/stats_readers.ts";
import { delaysByCommand } from "./delay_command.ts";
import { ForeignServers } from "./foreign_servers.ts";
import { type Query, rememberRefusals } from "./refused_queries.ts";

type CheckDeps = ProbeDeps & {
  readonly optionalQuery?: Query;
  readonly sampleSettings?: (backend: Backend) => Promise<SettingSample>;
};

/** One node's results in one round. */
export type NodeProbe = Omit<RoleReport, "streamsFrom"> & {
  /** For a standby: the server from which it streams. Only read with detach_false_primary. */
  readonly source?: Address | undefined;
  readonly identity?: ServerIdentity | undefined;
  /** Unlike `identity`, also known on a Unix socket. */
  readonly serverId?: string | undefined;
  readonly settings?: SettingSample | undefined;
  /** For a standby: the end of the WAL that it has received or replayed. */
  readonly receivedLsn?: bigint | undefined;
  /** The WAL position in bytes; undefined when it could not be read. */
  readonly lsn: bigint | undefined;
  /** For a primary that a standby seemed to be ahead of: its position after all probes. */
  readonly laterLsn?: bigint | undefined;
  /** For a primary, with failover_method = promote. */
  readonly wal?: WritableServer | undefined;
  /** For a standby: the server that responded, and a lower bound on its timeline. */
  readonly replay?:
    | {
        readonly serverId: string;
        readonly timeline: number;
        readonly systemIdentifier: string | undefined;
      }
    | undefined;
  /** For a standby: hot_standby_feedback is known to be off. */
  readonly lacksFeedback?: boolean;
  /** For a standby: its WAL receiver is known not to stream. */
  readonly isDisconnected?: boolean;
  readonly replayState?: ReplayState | undefined;
  /** The first error of a query that the role does not depend on. */
  readonly error?: BackendRefused | undefined;
  /** For a primary: the rows of pg_stat_replication by application_name. */
  readonly standbys: ReadonlyMap<string, StandbyRow>;
  /** For a primary: the users who may see the statistics of all sessions. */
  readonly statsReaders?: ReadonlySet<string> | undefined;
};

export type StandbyRow = {
  /** Undefined when the user may not see it. Then the other columns are missing too. */
  readonly state: string | undefined;
  readonly syncState: string;
  readonly replayLagMicroseconds: number;
};

const roleSql = "SELECT pg_catalog.pg_is_in_recovery()";
const primaryLsnSql = "SELECT pg_catalog.pg_current_wal_lsn()";
const replayLsnSql = "SELECT pg_catalog.pg_last_wal_replay_lsn()";
const replaySql = `SELECT ${serverIdSql}, ${standbyTimelineSql},
  pg_catalog.current_setting('hot_standby_feedback'),
  GREATEST(pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn())`;
const standbySql = `SELECT application_name, state, sync_state,
  COALESCE((EXTRACT(EPOCH FROM replay_lag) OPERATOR(pg_catalog.*) 1000000)::bigint, 0) FROM pg_catalog.pg_stat_replication`;

/**
 * Only for standbys, and only with detach_false_primary. In PostgreSQL 10 there is only the conninfo,
 * without quotes, so it may be ambiguous.
 */
const receiverSql = `SELECT status, conninfo, pg_catalog.to_json(receiver)->>'sender_host',
  pg_catalog.to_json(receiver)->>'sender_port' FROM pg_catalog.pg_stat_wal_receiver AS receiver`;

/**
 * replay_lag is NULL both for a standby that has caught up and for one that has not started
 * streaming.
 */
export function lagOf(row: StandbyRow | undefined): number | undefined {
  if (row?.state === undefined) return undefined;
  const { state, replayLagMicroseconds: lag } = row;
  return lag === 0 && (state === "startup" || state === "catchup") ? undefined : lag;
}

export const srCheckLogin = (config: Config): InternalLogin => ({
  user: config.sr_check_user,
  password: config.sr_check_password,
  database: config.sr_check_database,
  applicationName: "pgpool",
  parameter: "sr_check_user",
});

/** The WAL fence keeps its connections, which in template1 would make CREATE DATABASE fail. */
export const fenceLogin = (config: Config): InternalLogin => ({
  ...srCheckLogin(config),
  ...(config.sr_check_database === "template1" && { database: "postgres" }),
});

/** Caps connect_timeout, which is otherwise the probe timeout. */
const QUERY_TIMEOUT_MS = 10_000;
/** Shorter, so that a hung standby does not delay the primary search. */
const SEARCH_TIMEOUT_MS = 3000;

export async function probeNode(
  deps: CheckDeps,
  node: NodeId,
  signal: AbortSignal,
  maxTimeoutMs = QUERY_TIMEOUT_MS,
): Promise<NodeProbe> {
  const config = deps.config();
  // A server that accepts the connection and then hangs must not block the check or startup.
  const limitMs = Math.min(deps.addressOf(node).connectTimeoutMs || maxTimeoutMs, maxTimeoutMs);
  const startedAt = Date.now();
  const query = deps.optionalQuery ?? queryRows;
  return await withBackend(
    deps,
    node,
    srCheckLogin(config),
    { timeoutMs: limitMs, signal },
    async (backend) => {
      let error: BackendRefused | undefined;
      // Managed services lack some of these functions. The role must be known regardless.
      const optional = (sql: string) =>
        query(backend, sql).catch((cause: unknown) => {
          if (!(cause instanceof BackendRefused)) throw cause;
          error ??= cause;
          return [];
        });
      const identity = await identifyServer(backend, startedAt);
      const inRecovery = identity?.inRecovery ?? (await isInRecovery(backend));
      const [position] = await optional(inRecovery ? replayLsnSql : primaryLsnSql);
      const lsn = parseLsn(position?.[0]);
      const { serverId } = backend;
      const settings = await deps.sampleSettings?.(backend).catch((cause: unknown) => {
        if (cause instanceof BackendRefused) return undefined;
        throw cause;
      });
      if (inRecovery) {
        const [row] = await optional(replaySql);
        const [[systemIdentifier] = []] = await optional(`SELECT ${systemIdentifierSql}`);
        const replay = row && {
          serverId: row[0] ?? "",
          timeline: Number.parseInt(row[1] ?? "0", 16),
          systemIdentifier,
        };
        const [receiver] = config.detach_false_primary ? await optional(receiverSql) : [];
        return {
          node,
          inRecovery,
          serverId,
          settings,
          lsn,
          receivedLsn: parseLsn(row?.[3]),
          replay,
          replayState: await queryReplayState(backend, query),
          lacksFeedback: row?.[2] === "off",
          isDisconnected: lsn !== undefined && (await isStreaming(backend, query)) === false,
          identity: identity && { ...identity, systemIdentifier },
          standbys: new Map(),
          source: sourceOf(receiver),
          error,
        };
      }
      const rows = await optional(standbySql);
      const standbys = new Map(
        rows.map(([name, state, syncState, lag]) => [
          name ?? "",
          { state, syncState: syncState ?? "", replayLagMicroseconds: Number(lag) },
        ]),
      );
      // An error here does not matter for the search.
      const statsReaders = await queryStatsReaders(backend, query).catch(() => undefined);
      const lineage = await lineageOf(backend, query).catch(() => undefined);
      const needsWal = config.failover_method === "promote" && lineage !== undefined;
      return {
        wal: needsWal ? await queryWritableServer(backend) : undefined,
        node,
        inRecovery,
        serverId,
        settings,
        lsn,
        identity: identity && { ...identity, lineage, systemIdentifier: lineage?.systemIdentifier },
        lineage,
        standbys,
        statsReaders,
        replayState: await queryReplayState(backend, query),
        error,
      };
    },
  );
}

export async function isInRecovery(backend: Backend): Promise<boolean> {
  const [row] = await queryRows(backend, roleSql);
  return row?.[0] === "t";
}

/** Without pg_read_all_stats, a user sees only that a walreceiver exists. */
const streamingSql = `SELECT EXISTS (SELECT
  FROM pg_catalog.pg_stat_wal_receiver WHERE pid IS NOT NULL AND COALESCE(status, 'streaming') = 'streaming')`;

/** Undefined if the server refuses the query, as some managed services do. */
export async function isStreaming(
  backend: Backend,
  query = queryRows,
): Promise<boolean | undefined> {
  try {
    return (await query(backend, streamingSql))[0]?.[0] === "t";
  } catch (error) {
    if (error instanceof BackendRefused) return undefined;
    throw error;
  }
}

type Role = PrimaryProbe & { readonly result: ProbedRole };

/** Returns undefined if the server is unreachable. */
async function probeRole(
  deps: CheckDeps,
  node: NodeId,
  signal: AbortSignal,
): Promise<Role | undefined> {
  const limit = { timeoutMs: SEARCH_TIMEOUT_MS, signal };
  const query = deps.optionalQuery;
  try {
    return await withBackend(deps, node, srCheckLogin(deps.config()), limit, async (backend) => {
      if (await isInRecovery(backend)) {
        return {
          result: (await isStreaming(backend, query).catch(() => false)) ? "streaming" : "standby",
        };
      }
      const lineage = await lineageOf(backend, query).catch(() => undefined);
      return { result: "primary", lineage, identity: await identifyServer(backend, Date.now()) };
    });
  } catch (error) {
    return classifyFailure(error) === "alive" ? { result: "reachable" } : undefined;
  }
}

/** Undefined when the standby does not stream, or its source cannot be seen. */
function sourceOf(row: readonly (string | undefined)[] | undefined): Address | undefined {
  if (row?.[0] !== "streaming") return undefined;
  const [host, port] = [row[2], Number(row[3])];
  if (host !== undefined && port > 0) return { host, port };
  const conninfo = parseConninfo(row[1] ?? "");
  return conninfo && serversOf(conninfo)[0];
}

/** Probes the nodes concurrently. Errors go to `failed`. */
export async function probeNodes(
  deps: CheckDeps,
  nodes: readonly NodeId[],
  signal: AbortSignal,
  failed: (node: NodeId, error: unknown) => void,
  maxTimeoutMs?: number,
): Promise<readonly NodeProbe[]> {
  const probes = nodes.map(async (node) => {
    try {
      const address = deps.addressOf(node);
      const probe = await probeNode(deps, node, signal, maxTimeoutMs);
      return hasAddressChanged(deps, address) ? undefined : probe;
    } catch (error) {
      if (!signal.aborted) failed(node, error);
      return undefined;
    }
  });
  const reports = (await Promise.all(probes)).filter((result) => result !== undefined);
  const isOvertaken = ({ inRecovery, lsn }: NodeProbe) =>
    !inRecovery &&
    lsn !== undefined &&
    reports.some((each) => each.inRecovery && (each.lsn ?? 0n) > lsn);
  return await Promise.all(
    reports.map(async (report) =>
      isOvertaken(report)
        ? { ...report, laterLsn: await queryPrimaryLsn(deps, report.node, signal) }
        : report,
    ),
  );
}

/** Undefined after an error, which the next probe reports. */
async function queryPrimaryLsn(deps: ProbeDeps, node: NodeId, signal: AbortSignal) {
  const limit = { timeoutMs: SEARCH_TIMEOUT_MS, signal };
  const query = (backend: Backend) => queryRows(backend, primaryLsnSql);
  const [row] = await withBackend(deps, node, srCheckLogin(deps.config()), limit, query).catch(
    () => [],
  );
  return parseLsn(row?.[0]);
}

/** In other modes the WAL positions of the servers are independent, and several may accept writes. */
const isStreamingMode = ({ mode }: ClusterState): boolean => mode === "streaming_replication";

/** Selects the primary from the probe results. An ALWAYS_PRIMARY node overrides them. */
async function resolvePrimary(
  deps: ProbeDeps,
  state: ClusterState,
  reports: readonly NodeProbe[],
  lineages: ReadonlyMap<NodeId, Lineage>,
): Promise<PrimarySelection> {
  const config = deps.config();
  const { backends } = config;
  const roles = reports.map(async ({ node, inRecovery, source, lineage }) => {
    const streamsFrom = source && (await backendAt(source, node, backends));
    return { node, inRecovery, streamsFrom, lineage: isStreamingMode(state) ? lineage : undefined };
  });
  return selectPrimary(await Promise.all(roles), {
    alwaysPrimary: state.nodes.find((node) => isLive(node) && backends[node.id]?.flag.alwaysPrimary)
      ?.id,
    detachFalsePrimary: config.detach_false_primary && isStreamingMode(state),
    // Without this an old primary with a lower id would become the primary again.
    current: state.primary,
    currentLineage: state.primary === undefined ? undefined : lineages.get(state.primary),
  });
}

export type StreamingCheckPorts = {
  readonly deps: ProbeDeps;
  readonly controller: Controller;
  readonly lastPrimary: LastPrimary;
  /** See `CommitCheck`. */
  readonly commits: {
    appliesTo(node: NodeId): boolean;
    setPrimaryProbed(isProbed: boolean): void;
    missingCommits(node: NodeId, seen?: WritableServer): Promise<string | undefined>;
  };
  /** False during follow_primary_command and other transitions. */
  readonly mayCheck: () => boolean;
  /** See `EngineControl.checkPrimary`. */
  readonly checkPrimary: (node: NodeId, serverId: string) => Promise<string | undefined>;
  readonly setStatsReaders: (users: ReadonlySet<string>) => void;
  /** Called when the primary was changed externally. */
  readonly onPrimaryChange: (change: PrimaryChange) => void;
  /** Attaches a node that was promoted while it was detached. */
  readonly attachPromoted: (node: NodeId) => void;
  /** Detaches a false primary, with detach_false_primary. */
  readonly detachFalseNode: (node: NodeId) => void;
  readonly detachIneligible: (node: NodeId, why: string) => void;
};

/** How often to check whether a reload enabled the check. */
const DISABLED_POLL_MS = 30_000;
/** Minimum interval between on-demand rounds. */
const RECHECK_MIN_MS = 250;
/** Interval without a primary, or after an attach. */
const SHORT_INTERVAL_MS = 500;
/** Interval while a node is expected to rejoin as a standby. */
const FAILBACK_INTERVAL_MS = 2000;

const failedNodes = ({ nodes }: ClusterState, reports: readonly NodeProbe[]) =>
  nodes.filter((each) => isLive(each) && !reports.some(({ node }) => node === each.id));

const noDelays: ReadonlyMap<NodeId, number> = new Map();

export class StreamingCheck {
  readonly #ports: StreamingCheckPorts;
  readonly #stop = new AbortController();
  readonly #failures = new Map<NodeId, string>();
  readonly #lineages = new Map<NodeId, Lineage>();
  readonly #timelines = new Map<
    NodeId,
    { readonly serverId: string; readonly check: TimelineCheck }
  >();
  /** The nodes for which a failed status query has been logged. */
  readonly #warned = new Set<NodeId>();
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly #allowedByOperator = new Set<NodeId>();
  /** The nodes that have been logged as ineligible since the last change of the primary. */
  readonly #ineligible = new Set<NodeId>();
  /** Why each writable server may lack acknowledged commits, as of its last probe. */
  readonly #missingCommits = new Map<NodeId, string>();
  readonly #detached: DetachedNodes;
  readonly #replay: ReplayMonitor;
  readonly #foreign: ForeignServers;
  readonly settings: SettingMonitor;
  readonly verifier: StandbyVerifier;
  /** A node was attached or replaced since the last round, and may be foreign. */
  #hasUncheckedNode = false;

  constructor(ports: StreamingCheckPorts) {
    const optionalQuery = rememberRefusals(queryRows, ports.deps.config, () => performance.now());
    const deps: CheckDeps = {
      ...ports.deps,
      optionalQuery,
      sampleSettings: (backend) => this.settings.sample(backend),
    };
    this.#ports = { ...ports, deps };
    const { controller } = ports;
    this.#replay = new ReplayMonitor(controller, deps.log);
    this.#foreign = new ForeignServers(deps.log);
    const { signal } = this.#stop;
    const withNode = <T>(node: NodeId, run: (backend: Backend) => Promise<T>) => {
      const limit = { timeoutMs: SEARCH_TIMEOUT_MS, signal };
      return withBackend(deps, node, srCheckLogin(deps.config()), limit, run);
    };
    this.settings = new SettingMonitor({ controller, log: deps.log, withNode });
    this.verifier = new StandbyVerifier({
      controller,
      log: deps.log,
      signal,
      withNode,
      isEnabled: () => isStreamingMode(controller.state) && deps.config().sr_check_user !== "",
      mayWrite: async (node, serverId) =>
        (await ports.checkPrimary(node, serverId)) === undefined &&
        controller.state.primary === node &&
        ports.mayCheck(),
      onVerified: () => this.settings.refresh(),
      onDiverged: () => this.checkNow(),
    });
    this.#detached = new DetachedNodes({
      state: () => controller.state,
      config: deps.config,
      probe: async (node) => (await probeRole(deps, node, this.#stop.signal)) ?? {},
      report: (node, checkFault) => controller.report(node, { checkFault }),
      attach: (node) => {
        if (ports.mayCheck()) ports.attachPromoted(node);
      },
      log: deps.log,
    });
    let before = controller.state;
    controller.subscribe((state) => {
      const [{ primary }, previous] = [state, before];
      before = state;
      const hasJoined = changeOf(previous, state).joined.length > 0;
      this.#hasUncheckedNode ||= hasJoined;
      if (hasJoined) this.verifier.wake();
      const isNewPrimary = primary !== previous.primary;
      const needsComparison = hasJoined || (isNewPrimary && this.settings.hasDifferences);
      if (needsComparison && state.comparedSettings !== undefined) void this.settings.refresh();
      if (!isNewPrimary) return;
      // Subscribers must not publish.
      if (primary !== undefined) queueMicrotask(() => this.verifier.onPrimaryChanged(primary));
      // The end of a quarantine is a local decision, not the leader's choice.
      if (primary !== undefined && primary !== previous.quarantinedPrimary)
        ports.commits.setPrimaryProbed(false);
      if (primary === undefined) ports.lastPrimary.flush();
      else void this.#onNewPrimary(primary);
    });
  }

  /** A primary chosen by promotion, an operator or another pgpool has not been recorded yet. */
  async #onNewPrimary(node: NodeId): Promise<void> {
    const { controller, deps, lastPrimary } = this.#ports;
    this.#allowedByOperator.clear();
    this.#ineligible.clear();
    this.#missingCommits.delete(node);
    if (!isStreamingMode(controller.state) || deps.config().sr_check_user === "") return;
    if (lastPrimary.recordOf(deps.addressOf(node)) !== undefined) {
      // The leader may have accepted a restart that this pgpool has not recorded.
      const failure = await this.verifyPrimary(node).catch(reasonOf);
      // The leader's choice does not cover the server that starts at this address later.
      if (failure !== undefined && controller.state.primary === node)
        this.#ports.commits.setPrimaryProbed(true);
      return;
    }
    const probe = await probeNode(deps, node, this.#stop.signal).catch(() => undefined);
    if (controller.state.primary === node) this.#recordPrimary(probe);
  }

  #recordPrimary(probe: NodeProbe | undefined): void {
    const { controller, deps, lastPrimary } = this.#ports;
    if (probe?.lineage === undefined || !isStreamingMode(controller.state)) return;
    const { node, lineage, wal } = probe;
    if (this.#missingCommits.has(node)) return;
    this.#lineages.set(node, lineage);
    // Only flushed WAL is certain to survive a crash.
    const { lsn } = wal ?? probe;
    const server = serverOf(deps.addressOf(node));
    lastPrimary.update({ server, lineage, lsn, serverId: wal?.serverId });
    this.#ports.commits.setPrimaryProbed(true);
  }

  /** Checks a primary that has restarted. Records it, or detaches it and returns the reason. */
  async verifyPrimary(node: NodeId): Promise<string | undefined> {
    const { controller, deps } = this.#ports;
    if (!this.#ports.commits.appliesTo(node)) return undefined;
    const probe = await probeNode(deps, node, this.#stop.signal);
    const why = this.#needsCommitCheck(probe)
      ? await this.checkCommits(node, probe.wal)
      : undefined;
    if (controller.state.primary !== node) return why;
    // Connections that are opened during a point-in-time recovery would outlast it.
    if (probe.inRecovery && controller.state.ongoing === undefined) return "it is in recovery";
    this.#recordPrimary(probe);
    this.#detachIneligible([probe], node);
    return why;
  }

  /** Accepts the current primary as it is now, for an operator who has restored or upgraded it. */
  async acceptPrimary(node: NodeId): Promise<void> {
    this.#allowedByOperator.add(node);
    await this.verifyPrimary(node).catch((error: unknown) => this.#logFailure(node, error));
    // The command does not cover a later restart.
    if (this.#ports.controller.state.primary === node) this.#allowedByOperator.delete(node);
  }

  /** Like `checkCommits`, but keeps an earlier refusal, because a hung standby delays each check. */
  async isRefused(node: NodeId): Promise<boolean> {
    if (!this.#missingCommits.has(node)) await this.#tryCheckCommits(node);
    return this.#missingCommits.has(node);
  }

  /** Why a writable server may lack acknowledged commits. Rejects if it does not respond as a primary. */
  async checkCommits(node: NodeId, seen?: WritableServer): Promise<string | undefined> {
    const why = await this.#ports.commits.missingCommits(node, seen);
    if (why === undefined || this.#allowedByOperator.has(node)) {
      this.#missingCommits.delete(node);
      return undefined;
    }
    this.#missingCommits.set(node, why);
    this.#warnIneligible(node, why);
    return why;
  }

  /** An operator who attaches a node while there is no primary overrides `whyIneligible`. */
  allowAsPrimary(node: NodeId): void {
    if (this.#ports.controller.state.primary === undefined) this.#allowedByOperator.add(node);
  }

  /** Called when a reload gives a standby another address, or removes it. */
  onServerReplaced(node: NodeId): void {
    for (const known of [this.#lineages, this.#timelines, this.#failures, this.#warned])
      known.delete(node);
    this.#hasUncheckedNode = true;
    this.verifier.require(node);
  }

  /** See `EngineControl.reached`. */
  onServerReached(server: SeenServer): void {
    const { primary, lineage } = this.#ports.controller.state;
    if (primary === undefined || lineage === undefined) return;
    if (server.node !== primary) this.verifier.onStandbySeen(server);
    else if (!server.inRecovery) this.verifier.onPrimarySeen(server);
  }

  /** Without WAL positions, as on some managed services, a standby is not verified. */
  #reportServers(reports: readonly NodeProbe[], primary: NodeProbe | undefined): void {
    if (primary?.lineage === undefined || primary.serverId === undefined) return;
    this.verifier.onPrimarySeen({ node: primary.node, serverId: primary.serverId });
    for (const { node, serverId, inRecovery, identity, receivedLsn } of reports) {
      if (node === primary.node || serverId === undefined) continue;
      if (receivedLsn === undefined || primary.lsn === undefined) continue;
      const server = { node, serverId, inRecovery, address: identity?.address };
      this.verifier.onStandbySeen(server, receivedLsn === primary.lsn && primary.standbys.size > 0);
    }
  }

  /** For a node that has just answered as a primary. */
  whyIneligible(node: NodeId): string | undefined {
    const { deps, lastPrimary } = this.#ports;
    if (this.#allowedByOperator.has(node)) return undefined;
    const server = serverOf(deps.addressOf(node));
    return (
      this.#missingCommits.get(node) ?? lastPrimary.whyIneligible(server, this.#lineages.get(node))
    );
  }

  /** Records a writable server's lineage, and logs once why it cannot end an outage. */
  #observe(node: NodeId, lineage: Lineage): void {
    const { controller, deps } = this.#ports;
    this.#lineages.set(node, lineage);
    if (controller.state.primary !== undefined) return;
    const why = this.whyIneligible(node);
    if (why !== undefined && !deps.config().backends[node]?.flag.alwaysPrimary)
      this.#warnIneligible(node, why);
  }

  #warnIneligible(node: NodeId, why: string): void {
    if (this.#ineligible.has(node)) return;
    this.#ineligible.add(node);
    this.#ports.deps.log.write("WARNING", `node ${node} is not used as the primary: ${why}`, {
      hint: `If it was restored, upgraded or promoted on purpose, run pcp_attach_node -n ${node} while there is no primary.`,
    });
  }

  #judge(state: ClusterState, reports: readonly NodeProbe[]): Promise<PrimarySelection> {
    // While the primary is up, detach_false_primary must see the other writable servers.
    const isPrimaryUp = reports.some(
      ({ node, inRecovery }) => node === state.primary && !inRecovery,
    );
    const eligible = this.#withAllCommits(reports).filter(
      ({ node, lineage }) =>
        isPrimaryUp || lineage === undefined || this.whyIneligible(node) === undefined,
    );
    return resolvePrimary(this.#ports.deps, state, eligible, this.#lineages);
  }

  #withAllCommits(reports: readonly NodeProbe[]): readonly NodeProbe[] {
    return reports.filter(({ node }) => !this.#missingCommits.has(node));
  }

  /**
   * Without a primary, writes fall back to the main node, which must not be one of these servers. With
   * external failover they are detached early, since they are reattached automatically once repaired.
   * A server that lacks commits is always detached, even if it is the primary.
   */
  #detachIneligible(reports: readonly NodeProbe[], primary: NodeId | undefined): void {
    const { controller, deps, detachIneligible } = this.#ports;
    const { failover_method, backends } = deps.config();
    const detachesOthers = primary === undefined || failover_method === "external";
    for (const { node, lineage } of reports) {
      if (lineage === undefined || !backends[node]?.flag.allowToFailover) continue;
      const isOther = detachesOthers && node !== controller.state.primary;
      const why = isOther ? this.whyIneligible(node) : this.#missingCommits.get(node);
      if (why !== undefined) detachIneligible(node, why);
    }
  }

  start(): void {
    this.#schedule();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    clearTimeout(this.#timer);
    this.#ports.lastPrimary.flush();
  }

  /**
   * Probes all live nodes once and applies the results. A new primary is only returned, not
   * applied.
   */
  async findPrimary(): Promise<NodeId | undefined> {
    const { controller, deps } = this.#ports;
    const { state } = controller;
    const reports = await this.#probeAll(state, SEARCH_TIMEOUT_MS);
    const { primary, invalid } = await this.#judge(state, reports);
    // With replication_delay_source_cmd the delays are measured in the regular rounds.
    const byCommand = deps.config().replication_delay_source_cmd !== "";
    this.#report(reports, primary, byCommand ? noDelays : undefined);
    // No round runs during the search. With the check off, none would clear the fault afterwards.
    this.#reportFailures(state, reports, this.#isOn || primary === undefined);
    this.#detachIneligible(reports, primary);
    if (primary === undefined) return undefined;
    for (const { node, inRecovery } of reports) {
      const role = inRecovery ? "standby" : node === primary ? "primary" : undefined;
      if (role !== undefined) {
        deps.log.write("LOG", `find_primary_node: ${role} node is ${node}`);
      } else if (invalid.includes(node)) {
        deps.log.write("LOG", `find_primary_node: invalid node ${node}`);
      }
    }
    return primary;
  }

  /** Returns the node that was externally promoted to replace `lost`. */
  async findSuccessor(lost: NodeId): Promise<NodeId | undefined> {
    const { controller, deps } = this.#ports;
    const known = this.#lineages.get(lost);
    if (known === undefined) return undefined;
    const reports = this.#withAllCommits(await this.#probeAll(controller.state, SEARCH_TIMEOUT_MS));
    const { primary } = await resolvePrimary(deps, controller.state, reports, this.#lineages);
    const nextPrimary = reports.find(({ node }) => node === primary);
    return supersedes(nextPrimary?.lineage, known) ? primary : undefined;
  }

  /** Probes a server, even a detached one. Returns undefined if it is unreachable. */
  async roleOf(node: NodeId): Promise<ProbedRole | undefined> {
    const role = await probeRole(this.#ports.deps, node, this.#stop.signal);
    if (role?.lineage === undefined) return role?.result;
    if (!(await this.#tryCheckCommits(node))) return undefined;
    this.#observe(node, role.lineage);
    return role.result;
  }

  /** Once a primary is recorded, a server must not avoid the check because a query of its probe failed. */
  #needsCommitCheck({ wal, inRecovery }: NodeProbe): boolean {
    return wal !== undefined || (!inRecovery && this.#ports.lastPrimary.record !== undefined);
  }

  /** False if the server could not be checked, so that it counts as unreachable. */
  async #tryCheckCommits(node: NodeId, seen?: WritableServer): Promise<boolean> {
    try {
      await this.checkCommits(node, seen);
      return true;
    } catch (error) {
      if (!this.#stop.signal.aborted) this.#logFailure(node, error);
      return false;
    }
  }

  /** The last known lineage of each server that was a primary. */
  get lineages(): ReadonlyMap<NodeId, Lineage> {
    return this.#lineages;
  }

  async #probeAll(state: ClusterState, maxTimeoutMs?: number): Promise<readonly NodeProbe[]> {
    const failed = (node: NodeId, error: unknown) => this.#logFailure(node, error);
    const { deps } = this.#ports;
    const reports: NodeProbe[] = [];
    const nodes = state.nodes.filter(isLive).map(({ id }) => id);
    for (const probe of await probeNodes(deps, nodes, this.#stop.signal, failed, maxTimeoutMs)) {
      if (!this.#needsCommitCheck(probe)) this.#missingCommits.delete(probe.node);
      else if (!(await this.#tryCheckCommits(probe.node, probe.wal))) continue;
      reports.push(probe);
    }
    for (const { node, lineage, error, lacksFeedback } of reports) {
      if (lacksFeedback) this.#warnFeedbackOff(node);
      if (error !== undefined) this.#warnOnce(node, error);
      this.#failures.delete(node);
      if (lineage !== undefined) this.#observe(node, lineage);
    }
    return reports;
  }

  #warnFeedbackOff(node: NodeId): void {
    const { config, log } = this.#ports.deps;
    if (this.#withoutFeedback.has(node) || !receivesReads(config(), node)) return;
    this.#withoutFeedback.add(node);
    log.write("WARNING", feedbackWarning(`node ${node}`), { hint: FEEDBACK_HINT });
  }
  readonly #withoutFeedback = new Set<NodeId>();

  #warnOnce(node: NodeId, error: BackendRefused): void {
    if (this.#warned.has(node)) return;
    this.#warned.add(node);
    this.#ports.deps.log.write("WARNING", `could not read the replication status of node ${node}`, {
      detail: reasonOf(error),
      hint: "The role is still detected. To load balance reads without WAL positions, set read_consistency = eventual and delay_threshold = 0.",
    });
  }

  /** Logs an error once, until the node recovers or the error changes. */
  #logFailure(node: NodeId, error: unknown): void {
    const reason = reasonOf(error);
    if (this.#failures.get(node) === reason) return;
    this.#failures.set(node, reason);
    const message = `could not query the role of DB node id: ${node}`;
    const isLoginRejected = classifyFailure(error) === "alive";
    const hint = isLoginRejected
      ? "sr_check_user must be able to log in to every server"
      : undefined;
    this.#ports.deps.log.write("WARNING", message, { detail: reason, hint });
  }

  #schedule(): void {
    if (this.#stop.signal.aborted) return;
    this.#intervalMs = this.#currentInterval();
    const isOn = this.#isOn;
    this.#timer = setTimeout(() => void this.#round(isOn), clampDelay(this.#intervalMs));
  }

  /** Always enabled with `cluster_source`, since the primary may change externally, and while a server is foreign. */
  get #isOn(): boolean {
    const { sr_check_period: seconds, cluster_source: source } = this.#ports.deps.config();
    return seconds > 0 || source !== "static" || this.#hasForeignNode;
  }

  get #hasForeignNode(): boolean {
    return this.#ports.controller.state.nodes.some((node) => node.isForeign && isLive(node));
  }

  /** Reschedules the next round if the interval has changed. */
  clusterChanged(): void {
    if (this.#timer === undefined || this.#currentInterval() === this.#intervalMs) return;
    clearTimeout(this.#timer);
    this.#schedule();
  }
  #intervalMs = 0;

  /** Called when the primary may have changed. */
  checkNow(): void {
    const now = performance.now();
    if (this.#timer === undefined || now - this.#recheckedAt < RECHECK_MIN_MS) return;
    this.#recheckedAt = now;
    clearTimeout(this.#timer);
    void this.#round(this.#isOn);
  }
  #recheckedAt = 0;

  /**
   * Short while a server is foreign or auto_failback waits for one, since only this check sees them return.
   * With the check disabled, short while a former primary is attached or a setting differs.
   */
  #currentInterval(): number {
    const { sr_check_period: seconds, auto_failback } = this.#ports.deps.config();
    if (seconds === 0)
      return this.#superseded.length > 0 || this.#hasForeignNode || this.settings.hasDifferences
        ? FAILBACK_INTERVAL_MS
        : DISABLED_POLL_MS;
    const { nodes, lostPrimary } = this.#ports.controller.state;
    if (lostPrimary !== undefined || this.#hasUncheckedNode) return SHORT_INTERVAL_MS;
    const isAwaited =
      this.#hasForeignNode || (auto_failback && nodes.some(({ status }) => status === "down"));
    return isAwaited ? Math.min(seconds * 1000, FAILBACK_INTERVAL_MS) : seconds * 1000;
  }

  async #round(enabled: boolean): Promise<void> {
    this.#timer = undefined;
    const { controller, mayCheck, onPrimaryChange } = this.#ports;
    if (!enabled) await this.#probeSuperseded();
    if (!enabled && this.settings.hasDifferences) await this.settings.refresh();
    if (mayCheck()) this.#hasUncheckedNode = false;
    if (enabled && hasPrimary(controller.state) && mayCheck()) {
      // Run the command first: it may be slow, which would make the probe results stale.
      const delays = await this.#delaysByCommand(controller.state.primary);
      const { state } = controller;
      const reports = await this.#probeAll(state);
      const { primary: found, invalid } = await this.#judge(state, reports);
      const isStale = isRoundStale(state, controller.state, found);
      this.#hasUncheckedNode ||= isStale;
      if (!isStale && controller.state.ongoing === undefined && mayCheck()) {
        const current = controller.state.primary;
        const lineages = this.#lineages;
        const change =
          current !== undefined && isStreamingMode(state)
            ? detectPrimaryChange({ current, found, reports, lineages })
            : undefined;
        const primary = change === undefined ? (current ?? found) : change.primary;
        this.#report(reports, primary, delays);
        this.#clearUnreachable(state, reports);
        if (current === undefined && primary !== undefined) controller.setPrimary(primary);
        if (change !== undefined) onPrimaryChange(change);
        for (const node of invalid) this.#reportFalsePrimary(node);
        if (change === undefined) this.#detachIneligible(reports, primary);
        this.#detached.check();
      }
    }
    this.#schedule();
  }

  /** The attached nodes that get no reads because they are former primaries. */
  get #superseded(): readonly BackendNode[] {
    const { nodes, primary } = this.#ports.controller.state;
    return nodes.filter((node) => node.isSuperseded && isLive(node) && node.id !== primary);
  }

  /** While the check is off, nothing else notices that a former primary has become a standby. */
  async #probeSuperseded(): Promise<void> {
    for (const { id } of this.#superseded) {
      const result = await this.roleOf(id);
      if (result === "standby" || result === "streaming")
        this.#ports.controller.report(id, { isSuperseded: false });
    }
  }

  /** Clears the stale role of servers that did not respond. */
  #clearUnreachable(state: ClusterState, reports: readonly NodeProbe[]): void {
    for (const { id } of failedNodes(state, reports))
      this.#ports.controller.report(id, { serverRole: "unknown" });
    this.#reportFailures(state, reports, true);
  }

  #reportFailures(state: ClusterState, reports: readonly NodeProbe[], isFault: boolean): void {
    const { controller, deps } = this.#ports;
    const checkFault = isFault && deps.config().sr_check_user !== "" ? "check_failed" : undefined;
    for (const { id } of failedNodes(state, reports))
      controller.report(id, { checkFault, checkError: checkFault && this.#failures.get(id) });
  }

  #reportFalsePrimary(node: NodeId): void {
    const { deps, detachFalseNode } = this.#ports;
    deps.log.write("LOG", `pgpool_worker_child: invalid node found ${node}`);
    detachFalseNode(node);
  }

  /** Microseconds by node when a command measures them, else undefined. */
  async #delaysByCommand(primary: NodeId | undefined) {
    const { controller, deps } = this.#ports;
    const { config, log } = deps;
    if (!isStreamingMode(controller.state)) return undefined;
    return await delaysByCommand(config(), primary, log, this.#stop.signal);
  }

  /**
   * Applies the roles and delays of one round. The thresholds decide whether delays are in bytes or time.
   * An unknown delay stays the same.
   */
  #report(
    reports: readonly NodeProbe[],
    primary: NodeId | undefined,
    commandDelays?: ReadonlyMap<NodeId, number>,
  ): void {
    const { controller, deps } = this.#ports;
    const config = deps.config();
    const primaryReport = reports.find((result) => result.node === primary);
    this.#recordPrimary(primaryReport);
    this.#replay.update(reports, primaryReport);
    this.settings.update(reports, primary);
    this.#reportServers(reports, primaryReport);
    const delayByTime = commandDelays !== undefined || config.delay_threshold_by_time > 0;
    for (const result of reports) {
      const { node, inRecovery, lsn, lineage } = result;
      const serverRole = inRecovery ? "standby" : "primary";
      const row = node === primary || commandDelays ? undefined : this.#rowOf(primaryReport, node);
      const isForeign = this.#isForeign(result, primaryReport);
      const lagBytes = isForeign
        ? Number.POSITIVE_INFINITY
        : primaryReport && this.#bytesBehind(primaryReport, result);
      const lag = lagOf(row);
      const byTime = commandDelays === undefined ? lag : commandDelays.get(node);
      const lags = node !== primary && isStreamingMode(controller.state);
      const isMissing = delayByTime && commandDelays === undefined && primaryReport !== undefined;
      const unknown = isMissing ? Number.POSITIVE_INFINITY : undefined;
      const delay = !lags ? 0 : ((delayByTime ? byTime : lagBytes) ?? unknown);
      controller.report(node, {
        serverRole,
        isForeign: isForeign || undefined,
        checkFault: lags && this.#isOn && result.isDisconnected ? "not_streaming" : undefined,
        ...(result.identity && { identity: result.identity }),
        isSuperseded: primaryReport
          ? supersedes(primaryReport.lineage, lineage) || this.#missingCommits.has(node)
          : lineage !== undefined && this.whyIneligible(node) !== undefined,
        replicationState: isForeign ? "foreign" : (row?.state ?? ""),
        replicationSyncState: isForeign ? "" : (row?.syncState ?? ""),
        ...(lsn === undefined ? {} : { walPosition: formatLsn(lsn) }),
        ...(delay === undefined ? {} : { delay, delayByTime }),
      });
      if (delayByTime && commandDelays === undefined) this.#warnUnknownDelay(node, delay, row);
      if (primary !== undefined && delay !== undefined && node !== primary) {
        this.#logDelay(node, primary, delay, delayByTime, commandDelays !== undefined);
      }
    }
    if (primaryReport?.statsReaders !== undefined)
      this.#ports.setStatsReaders(primaryReport.statsReaders);
    if (primaryReport !== undefined) this.#reportAbsent(primaryReport, reports);
    // The delay unit must be correct even for an unreachable node.
    for (const { id, delay } of controller.state.nodes) {
      if (delay === Number.POSITIVE_INFINITY) controller.report(id, { delayByTime });
    }
  }

  /** Without a primary to compare with, the last result stays. */
  #isForeign(server: NodeProbe, primary: NodeProbe | undefined): boolean {
    const { state } = this.#ports.controller;
    if (!isStreamingMode(state)) return false;
    if (primary === undefined || this.#missingCommits.has(primary.node))
      return state.nodes[server.node]?.isForeign === true;
    const hasDiverged = this.verifier.hasDiverged(server.node, server.serverId);
    return this.#foreign.check(server, primary, hasDiverged);
  }

  /** Infinite when the positions cannot be compared, unless no later check would correct that. */
  #bytesBehind(primary: NodeProbe, { node, lsn, replay }: NodeProbe): number | undefined {
    const unknown = this.#isOn ? Number.POSITIVE_INFINITY : undefined;
    if (primary.lsn === undefined || lsn === undefined) return unknown;
    if (primary.lineage !== undefined && replay !== undefined) {
      const { serverId, timeline } = replay;
      const known = this.#timelines.get(node);
      const check = known?.serverId === serverId ? known.check : new TimelineCheck();
      this.#timelines.set(node, { serverId, check });
      const end = { lsn: primary.lsn, timeline: primary.lineage.timeline };
      if (!check.follows({ lsn, timeline }, end)) return unknown;
    }
    return primary.lsn > lsn ? Number(primary.lsn - lsn) : 0;
  }

  /** Logs once, with a hint on how to make the delay visible. */
  #warnUnknownDelay(node: NodeId, delay: number | undefined, row: StandbyRow | undefined): void {
    if (delay !== undefined && delay !== Number.POSITIVE_INFINITY) this.#unknownDelays.delete(node);
    if (delay !== Number.POSITIVE_INFINITY || this.#unknownDelays.has(node)) return;
    if (row?.state !== undefined) return; // the standby does not stream yet, which its state shows
    this.#unknownDelays.add(node);
    const { log, config } = this.#ports.deps;
    const { backends, sr_check_user: user } = config();
    const name = backends[node]?.application_name ?? "";
    const why =
      row === undefined
        ? {
            detail: `the primary has no standby with application_name "${name}"`,
            hint: `set backend_application_name${node} to the application_name in the standby's primary_conninfo`,
          }
        : {
            detail: `user "${user}" may not read pg_stat_replication`,
            hint: `GRANT pg_monitor TO "${user}"`,
          };
    log.write("WARNING", `the replication delay of node ${node} is not known`, why);
  }
  readonly #unknownDelays = new Set<NodeId>();

  /** The primary knows whether detached and unreachable nodes stream. auto_failback depends on this. */
  #reportAbsent(primaryReport: NodeProbe, reports: readonly NodeProbe[]): void {
    const { controller } = this.#ports;
    for (const { id, status } of controller.state.nodes) {
      if (status === "unused" || reports.some(({ node }) => node === id)) continue;
      const row = this.#rowOf(primaryReport, id);
      controller.report(id, {
        replicationState: row?.state ?? "",
        replicationSyncState: row?.syncState ?? "",
      });
    }
  }

  #rowOf(primaryReport: NodeProbe | undefined, node: NodeId): StandbyRow | undefined {
    const name = this.#ports.deps.config().backends[node]?.application_name ?? "";
    return primaryReport?.standbys.get(name);
  }

  #logDelay(
    node: NodeId,
    primary: NodeId,
    delay: number,
    byTime: boolean,
    byCommand: boolean,
  ): void {
    const { log, config: configOf } = this.#ports.deps;
    const config = configOf();
    const limit = byTime ? config.delay_threshold_by_time * 1000 : config.delay_threshold;
    const over = limit > 0 && delay > limit;
    const shouldLog =
      (config.log_standby_delay === "always" && delay > 0) ||
      (config.log_standby_delay === "if_over_threshold" && over);
    if (!shouldLog) return;
    if (delay === Number.POSITIVE_INFINITY) return;
    const seconds = (delay / 1e6).toFixed(byCommand ? 3 : 6);
    const amount = byTime ? `${seconds} second(s)` : `${delay} bytes`;
    const message = `Replication of node: ${node} is behind ${amount} from the primary server (node: ${primary})`;
    log.write("LOG", byCommand ? `${message} [external command]` : message);
  }
}
