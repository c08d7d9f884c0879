/**
 * The streaming replication check: probes roles and WAL positions to find the primary and the
 * replication lag. Each probe uses a short-lived connection as `sr_check_user`.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  hasPrimary,
  isLive,
  type NodeId,
} from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { parseConninfo, serversOf } from "../../core/cluster/conninfo.ts";
import type { ServerIdentity } from "../../core/cluster/endpoint.ts";
import { lsnOf, lsnText } from "../../core/cluster/lsn.ts";
import {
  judgePrimary,
  type Lineage,
  type PrimaryVerdict,
  type RoleAnswer,
  succeeds,
  whyIneligible,
} from "../../core/cluster/primary.ts";
import type { ServerAnswer } from "../../core/cluster/returns.ts";
import { type Succession, successionOf } from "../../core/cluster/succession.ts";
import { serverIdSql, standbyTimelineSql, TimelineCheck } from "../../core/cluster/timeline.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import {
  type Asker,
  failingOf,
  type ProbeWorld,
  reasonOf,
  withBackend,
} from "../backend/connection.ts";
import { identifyServer, lineageOf } from "../backend/server_identity.ts";
import type { Controller } from "./controller.ts";
import { delaysByCommand } from "./delay_command.ts";
import { type Address, backendAt } from "./places.ts";
import { askStatsReaders } from "./stats_readers.ts";

/** One node's results in one round. */
export type NodeAnswer = Omit<RoleAnswer, "streamsFrom"> & {
  /** For a standby: the server from which it streams. Only read with detach_false_primary. */
  readonly source?: Address | undefined;
  readonly identity?: ServerIdentity | undefined;
  /** The WAL position in bytes; undefined when it could not be read. */
  readonly lsn: bigint | undefined;
  /** For a standby: the server that responded, and a lower bound on its timeline. */
  readonly replay?: { readonly serverId: string; readonly timeline: number } | undefined;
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
const replaySql = `SELECT ${serverIdSql}, ${standbyTimelineSql}`;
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

export const srChecker = (config: Config): Asker => ({
  user: config.sr_check_user,
  password: config.sr_check_password,
  database: config.sr_check_database,
  applicationName: "pgpool",
  parameter: "sr_check_user",
});

/** Caps connect_timeout, which is otherwise the probe timeout. */
const QUESTION_MS_MAX = 10_000;
/** Shorter, so that a hung standby does not delay the primary search. */
const SEARCH_MS_MAX = 3000;

export async function askNode(
  world: ProbeWorld,
  node: NodeId,
  signal: AbortSignal,
  limitMsMax = QUESTION_MS_MAX,
): Promise<NodeAnswer> {
  const config = world.config();
  // A server that accepts the connection and then hangs must not block the check or startup.
  const limitMs = Math.min(world.addressOf(node).connectTimeoutMs || limitMsMax, limitMsMax);
  const startedAt = Date.now();
  return await withBackend(world, node, srChecker(config), { limitMs, signal }, async (backend) => {
    let error: BackendRefused | undefined;
    // Managed services lack some of these functions. The role must be known regardless.
    const optional = (sql: string) =>
      queryRows(backend, sql).catch((cause: unknown) => {
        if (!(cause instanceof BackendRefused)) throw cause;
        error ??= cause;
        return [];
      });
    const identity = await identifyServer(backend, startedAt);
    const inRecovery = identity?.inRecovery ?? (await isInRecovery(backend));
    const [position] = await optional(inRecovery ? replayLsnSql : primaryLsnSql);
    const lsn = lsnOf(position?.[0]);
    if (inRecovery) {
      const [row] = await optional(replaySql);
      const replay = row && {
        serverId: row[0] ?? "",
        timeline: Number.parseInt(row[1] ?? "0", 16),
      };
      const [receiver] = config.detach_false_primary ? await optional(receiverSql) : [];
      return {
        node,
        inRecovery,
        lsn,
        replay,
        identity,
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
    const statsReaders = await askStatsReaders(backend).catch(() => undefined);
    const lineage = await lineageOf(backend).catch(() => undefined);
    return {
      node,
      inRecovery,
      lsn,
      identity: identity && { ...identity, lineage },
      lineage,
      standbys,
      statsReaders,
      error,
    };
  });
}

export async function isInRecovery(backend: Backend): Promise<boolean> {
  const [row] = await queryRows(backend, roleSql);
  return row?.[0] === "t";
}

/** Without pg_read_all_stats, a user sees only that a walreceiver exists. */
const streamingSql = `SELECT EXISTS (SELECT
  FROM pg_catalog.pg_stat_wal_receiver WHERE pid IS NOT NULL AND COALESCE(status, 'streaming') = 'streaming')`;

type Role = { readonly answer: ServerAnswer; readonly lineage?: Lineage | undefined };

/** Returns undefined if the server is unreachable. */
async function askRole(
  world: ProbeWorld,
  node: NodeId,
  signal: AbortSignal,
): Promise<Role | undefined> {
  const limit = { limitMs: SEARCH_MS_MAX, signal };
  try {
    return await withBackend(world, node, srChecker(world.config()), limit, async (backend) => {
      if (await isInRecovery(backend)) {
        const [row] = await queryRows(backend, streamingSql).catch(() => []);
        return { answer: row?.[0] === "t" ? "streaming" : "standby" };
      }
      return { answer: "primary", lineage: await lineageOf(backend).catch(() => undefined) };
    });
  } catch (error) {
    return failingOf(error) === "alive" ? { answer: "there" } : undefined;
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

/** Probes all live nodes concurrently. Errors go to `failed`. */
async function askNodes(
  world: ProbeWorld,
  state: ClusterState,
  signal: AbortSignal,
  failed: (node: NodeId, error: unknown) => void,
  limitMsMax?: number,
): Promise<readonly NodeAnswer[]> {
  const nodes = state.nodes.filter(isLive).map(({ id }) => id);
  const asked = nodes.map(async (node) => {
    try {
      return await askNode(world, node, signal, limitMsMax);
    } catch (error) {
      if (!signal.aborted) failed(node, error);
      return undefined;
    }
  });
  return (await Promise.all(asked)).filter((answer) => answer !== undefined);
}

/** In other modes the WAL positions of the servers are independent, and several may accept writes. */
const streams = ({ mode }: ClusterState): boolean => mode === "streaming_replication";

/** Selects the primary from the probe results. An ALWAYS_PRIMARY node overrides them. */
async function judge(
  world: ProbeWorld,
  state: ClusterState,
  answers: readonly NodeAnswer[],
  lineages: ReadonlyMap<NodeId, Lineage>,
): Promise<PrimaryVerdict> {
  const config = world.config();
  const { backends } = config;
  const roles = answers.map(async ({ node, inRecovery, source, lineage }) => {
    const streamsFrom = source && (await backendAt(source, node, backends));
    return { node, inRecovery, streamsFrom, lineage: streams(state) ? lineage : undefined };
  });
  return judgePrimary(await Promise.all(roles), {
    alwaysPrimary: state.nodes.find((node) => isLive(node) && backends[node.id]?.flag.alwaysPrimary)
      ?.id,
    detachFalsePrimary: config.detach_false_primary && streams(state),
    // Without this an old primary with a lower id would become the primary again.
    present: state.primary,
    presentLineage: state.primary === undefined ? undefined : lineages.get(state.primary),
  });
}

export type StreamingCheckPorts = {
  readonly world: ProbeWorld;
  readonly controller: Controller;
  /** False during follow_primary_command and other transitions. */
  readonly mayJudge: () => boolean;
  readonly learnStatsReaders: (users: ReadonlySet<string>) => void;
  /** Called when the primary was changed externally. */
  readonly succeed: (succession: Succession) => void;
  /** Detaches a false primary, with detach_false_primary. */
  readonly detachFalse: (node: NodeId) => void;
  readonly detachIneligible: (node: NodeId, why: string) => void;
};

/** How often to check whether a reload enabled the check. */
const OFF_MS = 30_000;
/** Minimum interval between on-demand rounds. */
const LOOK_MS = 250;
const LEADERLESS_MS = 500;
/** Interval while a node is expected to rejoin as a standby. */
const AWAITED_MS = 2000;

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
  /** Outlives the detach of that node, so that failover cannot go back to an older timeline. */
  #lastPrimary: NodeId | undefined;
  readonly #allowedByOperator = new Set<NodeId>();

  constructor(ports: StreamingCheckPorts) {
    this.#ports = ports;
    ports.controller.subscribe(({ primary }) => {
      if (primary === undefined) return;
      this.#lastPrimary = primary;
      this.#allowedByOperator.clear();
    });
  }

  /** An operator who attaches a node while there is no primary overrides `whyIneligible`. */
  allowAsPrimary(node: NodeId): void {
    if (this.#ports.controller.state.primary === undefined) this.#allowedByOperator.add(node);
  }

  /** For a node that has just answered as a primary. */
  whyIneligible(node: NodeId, primary = this.#lastPrimary): string | undefined {
    const { controller, world } = this.#ports;
    if (primary === undefined || !streams(controller.state) || this.#allowedByOperator.has(node))
      return undefined;
    const isExternal = world.config().failover_method === "external";
    return whyIneligible(this.#lineages.get(node), this.#lineages.get(primary), isExternal);
  }

  #judge(state: ClusterState, answers: readonly NodeAnswer[]): Promise<PrimaryVerdict> {
    // While the primary is up, detach_false_primary must see the other writable servers.
    const isPrimaryUp = answers.some(
      ({ node, inRecovery }) => node === state.primary && !inRecovery,
    );
    const eligible = answers.filter(
      ({ node, lineage }) =>
        isPrimaryUp || lineage === undefined || this.whyIneligible(node) === undefined,
    );
    return judge(this.#ports.world, state, eligible, this.#lineages);
  }

  /**
   * Without a primary, writes fall back to the main node, which must not be one of these servers. With
   * external failover they are detached early, since they are reattached automatically once repaired.
   */
  #detachIneligible(answers: readonly NodeAnswer[], primary: NodeId | undefined): void {
    const { controller, world, detachIneligible } = this.#ports;
    const { failover_method, backends } = world.config();
    if (primary !== undefined && failover_method !== "external") return;
    for (const { node, lineage } of answers) {
      if (node === controller.state.primary || !backends[node]?.flag.allowToFailover) continue;
      const why = lineage && this.whyIneligible(node, primary);
      if (why !== undefined) detachIneligible(node, why);
    }
  }

  start(): void {
    this.#schedule();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    clearTimeout(this.#timer);
  }

  /**
   * Probes all live nodes once and applies the results. A new primary is only returned, not
   * applied.
   */
  async findPrimary(): Promise<NodeId | undefined> {
    const { controller, world } = this.#ports;
    const { state } = controller;
    const answers = await this.#ask(state, SEARCH_MS_MAX);
    const { primary, invalid } = await this.#judge(state, answers);
    // With replication_delay_source_cmd the delays are measured in the regular rounds.
    const byCommand = world.config().replication_delay_source_cmd !== "";
    this.#report(answers, primary, byCommand ? noDelays : undefined);
    this.#detachIneligible(answers, primary);
    if (primary === undefined) return undefined;
    for (const { node, inRecovery } of answers) {
      const role = inRecovery ? "standby" : node === primary ? "primary" : undefined;
      if (role !== undefined) {
        world.log.write("LOG", `find_primary_node: ${role} node is ${node}`);
      } else if (invalid.includes(node)) {
        world.log.write("LOG", `find_primary_node: invalid node ${node}`);
      }
    }
    return primary;
  }

  /** Returns the node that was externally promoted to replace `lost`. */
  async findSuccessor(lost: NodeId): Promise<NodeId | undefined> {
    const { controller, world } = this.#ports;
    const known = this.#lineages.get(lost);
    if (known === undefined) return undefined;
    const answers = await this.#ask(controller.state, SEARCH_MS_MAX);
    const { primary } = await judge(world, controller.state, answers, this.#lineages);
    const heir = answers.find(({ node }) => node === primary);
    return succeeds(heir?.lineage, known) ? primary : undefined;
  }

  /** Probes a server, even a detached one. Returns undefined if it is unreachable. */
  async answerOf(node: NodeId): Promise<ServerAnswer | undefined> {
    const role = await askRole(this.#ports.world, node, this.#stop.signal);
    if (role?.lineage !== undefined) this.#lineages.set(node, role.lineage);
    return role?.answer;
  }

  /** The last known lineage of each server that was a primary. */
  get lineages(): ReadonlyMap<NodeId, Lineage> {
    return this.#lineages;
  }

  async #ask(state: ClusterState, limitMsMax?: number): Promise<readonly NodeAnswer[]> {
    const failed = (node: NodeId, error: unknown) => this.#noteFailure(node, error);
    const answers = await askNodes(this.#ports.world, state, this.#stop.signal, failed, limitMsMax);
    for (const { node, lineage, error } of answers) {
      if (error !== undefined) this.#warnOnce(node, error);
      this.#failures.delete(node);
      if (lineage !== undefined) this.#lineages.set(node, lineage);
    }
    return answers;
  }

  #warnOnce(node: NodeId, error: BackendRefused): void {
    if (this.#warned.has(node)) return;
    this.#warned.add(node);
    this.#ports.world.log.write(
      "WARNING",
      `could not read the replication status of node ${node}`,
      {
        detail: reasonOf(error),
        hint: "The role is still detected. To load balance reads without WAL positions, set read_consistency = eventual and delay_threshold = 0.",
      },
    );
  }

  /** Logs an error once, until the node recovers or the error changes. */
  #noteFailure(node: NodeId, error: unknown): void {
    const reason = reasonOf(error);
    if (this.#failures.get(node) === reason) return;
    this.#failures.set(node, reason);
    const message = `could not ask DB node id: ${node} for its role`;
    const isTurnedAway = failingOf(error) === "alive";
    const hint = isTurnedAway ? "sr_check_user must be able to log in to every server" : undefined;
    this.#ports.world.log.write("WARNING", message, { detail: reason, hint });
  }

  #schedule(): void {
    if (this.#stop.signal.aborted) return;
    this.#pauseMs = this.#pauseNow();
    const isOn = this.#isOn;
    this.#timer = setTimeout(() => void this.#round(isOn), clampDelay(this.#pauseMs));
  }

  /** Always enabled with `cluster_source`, since the primary may change externally. */
  get #isOn(): boolean {
    const { sr_check_period: seconds, cluster_source: source } = this.#ports.world.config();
    return seconds > 0 || source !== "static";
  }

  /** Reschedules the next round if the interval has changed. */
  clusterChanged(): void {
    if (this.#timer === undefined || this.#pauseNow() === this.#pauseMs) return;
    clearTimeout(this.#timer);
    this.#schedule();
  }
  #pauseMs = 0;

  /** Called when the primary may have changed. */
  look(): void {
    const now = performance.now();
    if (this.#timer === undefined || now - this.#lookedAt < LOOK_MS) return;
    this.#lookedAt = now;
    clearTimeout(this.#timer);
    void this.#round(this.#isOn);
  }
  #lookedAt = 0;

  /**
   * Short while auto_failback waits for a node, since only this check sees it resume streaming.
   * With the check disabled, short while a former primary is attached.
   */
  #pauseNow(): number {
    const { sr_check_period: seconds, auto_failback } = this.#ports.world.config();
    if (seconds === 0) return this.#superseded.length > 0 ? AWAITED_MS : OFF_MS;
    const { nodes, lostPrimary } = this.#ports.controller.state;
    if (lostPrimary !== undefined) return LEADERLESS_MS;
    const isAwaited = auto_failback && nodes.some(({ status }) => status === "down");
    return isAwaited ? Math.min(seconds * 1000, AWAITED_MS) : seconds * 1000;
  }

  async #round(enabled: boolean): Promise<void> {
    this.#timer = undefined;
    const { controller, mayJudge, succeed } = this.#ports;
    if (!enabled) await this.#askSuperseded();
    if (enabled && hasPrimary(controller.state) && mayJudge()) {
      // Run the command first: it may be slow, which would make the probe results stale.
      const delays = await this.#delaysByCommand(controller.state.primary);
      const { state } = controller;
      const answers = await this.#ask(state);
      const { primary: found, invalid } = await this.#judge(state, answers);
      // A concurrent state change makes these results stale.
      const hasLostNodes = changeOf(state, controller.state).lost.length > 0;
      if (!hasLostNodes && controller.state.ongoing === undefined && mayJudge()) {
        const present = controller.state.primary;
        const lineages = this.#lineages;
        const succession =
          present !== undefined && streams(state)
            ? successionOf({ present, found, answers, lineages })
            : undefined;
        const primary = succession === undefined ? (present ?? found) : succession.primary;
        this.#report(answers, primary, delays);
        this.#forgetSilent(state, answers);
        if (present === undefined && primary !== undefined) controller.setPrimary(primary);
        if (succession !== undefined) succeed(succession);
        for (const node of invalid) this.#reportFalse(node);
        if (succession === undefined) this.#detachIneligible(answers, primary);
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
  async #askSuperseded(): Promise<void> {
    for (const { id } of this.#superseded) {
      const answer = await this.answerOf(id);
      if (answer === "standby" || answer === "streaming")
        this.#ports.controller.report(id, { isSuperseded: false });
    }
  }

  /** Clears the stale role of servers that did not respond. */
  #forgetSilent({ nodes }: ClusterState, answers: readonly NodeAnswer[]): void {
    const silent = nodes.filter(({ id }) => !answers.some(({ node }) => node === id));
    for (const node of silent) {
      if (isLive(node)) this.#ports.controller.report(node.id, { serverRole: "unknown" });
    }
  }

  #reportFalse(node: NodeId): void {
    const { world, detachFalse } = this.#ports;
    world.log.write("LOG", `pgpool_worker_child: invalid node found ${node}`);
    detachFalse(node);
  }

  /** Microseconds by node when a command measures them, else undefined. */
  async #delaysByCommand(primary: NodeId | undefined) {
    const { controller, world } = this.#ports;
    const { config, log } = world;
    if (!streams(controller.state)) return undefined;
    return await delaysByCommand(config(), primary, log, this.#stop.signal);
  }

  /**
   * Applies the roles and delays of one round. The thresholds decide whether delays are in bytes or time.
   * An unknown delay stays the same.
   */
  #report(
    answers: readonly NodeAnswer[],
    primary: NodeId | undefined,
    commanded?: ReadonlyMap<NodeId, number>,
  ): void {
    const { controller, world } = this.#ports;
    const config = world.config();
    const primaryAnswer = answers.find((answer) => answer.node === primary);
    const delayByTime = commanded !== undefined || config.delay_threshold_by_time > 0;
    for (const answer of answers) {
      const { node, inRecovery, lsn, lineage } = answer;
      const serverRole = inRecovery ? "standby" : "primary";
      const row = node === primary || commanded ? undefined : this.#rowOf(primaryAnswer, node);
      const behind = primaryAnswer && this.#bytesBehind(primaryAnswer, answer);
      const lag = lagOf(row);
      const byTime = commanded === undefined ? lag : commanded.get(node);
      const lags = node !== primary && streams(controller.state);
      const isMissing = delayByTime && commanded === undefined && primaryAnswer !== undefined;
      const unknown = isMissing ? Number.POSITIVE_INFINITY : undefined;
      const delay = !lags ? 0 : ((delayByTime ? byTime : behind) ?? unknown);
      controller.report(node, {
        serverRole,
        ...(answer.identity && { identity: answer.identity }),
        ...(primaryAnswer && { isSuperseded: succeeds(primaryAnswer.lineage, lineage) }),
        replicationState: row?.state ?? "",
        replicationSyncState: row?.syncState ?? "",
        ...(lsn === undefined ? {} : { walPosition: lsnText(lsn) }),
        ...(delay === undefined ? {} : { delay, delayByTime }),
      });
      if (delayByTime && commanded === undefined) this.#noteUnknown(node, delay, row);
      if (primary !== undefined && delay !== undefined && node !== primary) {
        this.#logDelay(node, primary, delay, delayByTime, commanded !== undefined);
      }
    }
    if (primaryAnswer?.statsReaders !== undefined)
      this.#ports.learnStatsReaders(primaryAnswer.statsReaders);
    if (primaryAnswer !== undefined) this.#reportAbsent(primaryAnswer, answers);
    // The delay unit must be correct even for an unreachable node.
    for (const { id, delay } of controller.state.nodes) {
      if (delay === Number.POSITIVE_INFINITY) controller.report(id, { delayByTime });
    }
  }

  /** Infinite when the positions cannot be compared, unless no later check would correct that. */
  #bytesBehind(primary: NodeAnswer, { node, lsn, replay }: NodeAnswer): number | undefined {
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
  #noteUnknown(node: NodeId, delay: number | undefined, row: StandbyRow | undefined): void {
    if (delay !== undefined && delay !== Number.POSITIVE_INFINITY) this.#unknown.delete(node);
    if (delay !== Number.POSITIVE_INFINITY || this.#unknown.has(node)) return;
    if (row?.state !== undefined) return; // the standby does not stream yet, which its state shows
    this.#unknown.add(node);
    const { log, config } = this.#ports.world;
    const { backends, sr_check_user: user } = config();
    const name = backends[node]?.application_name ?? "";
    const why =
      row === undefined
        ? {
            detail: `the primary knows of no standby with application_name "${name}"`,
            hint: `set backend_application_name${node} to the application_name in the standby's primary_conninfo`,
          }
        : {
            detail: `user "${user}" may not read pg_stat_replication`,
            hint: `GRANT pg_monitor TO "${user}"`,
          };
    log.write("WARNING", `the replication delay of node ${node} is not known`, why);
  }
  readonly #unknown = new Set<NodeId>();

  /** The primary knows whether detached and unreachable nodes stream. auto_failback depends on this. */
  #reportAbsent(primaryAnswer: NodeAnswer, answers: readonly NodeAnswer[]): void {
    const { controller } = this.#ports;
    for (const { id, status } of controller.state.nodes) {
      if (status === "unused" || answers.some(({ node }) => node === id)) continue;
      const row = this.#rowOf(primaryAnswer, id);
      controller.report(id, {
        replicationState: row?.state ?? "",
        replicationSyncState: row?.syncState ?? "",
      });
    }
  }

  #rowOf(primaryAnswer: NodeAnswer | undefined, node: NodeId): StandbyRow | undefined {
    const name = this.#ports.world.config().backends[node]?.application_name ?? "";
    return primaryAnswer?.standbys.get(name);
  }

  #logDelay(
    node: NodeId,
    primary: NodeId,
    delay: number,
    byTime: boolean,
    byCommand: boolean,
  ): void {
    const { log, config: configOf } = this.#ports.world;
    const config = configOf();
    const limit = byTime ? config.delay_threshold_by_time * 1000 : config.delay_threshold;
    const over = limit > 0 && delay > limit;
    const wanted =
      (config.log_standby_delay === "always" && delay > 0) ||
      (config.log_standby_delay === "if_over_threshold" && over);
    if (!wanted) return;
    if (delay === Number.POSITIVE_INFINITY) return;
    const seconds = (delay / 1e6).toFixed(byCommand ? 3 : 6);
    const much = byTime ? `${seconds} second(s)` : `${delay} bytes`;
    const message = `Replication of node: ${node} is behind ${much} from the primary server (node: ${primary})`;
    log.write("LOG", byCommand ? `${message} [external command]` : message);
  }
}
