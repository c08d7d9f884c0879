/**
 * Withholds cancel requests from commits. Canceling the wait for a synchronous standby makes the
 * transaction visible and reports success, although a failover can lose it.
 */
import { setTimeout as delay } from "node:timers/promises";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import {
  type CommitReport,
  type CommitState,
  managesSynchronousStandbys,
  mayHaveWaitingCommits,
} from "../../core/failover/synchronous/commit_waits.ts";
import { StandbyHistory } from "../../core/failover/synchronous/standby_history.ts";
import type { Backend, BackendDeps, CancelCheck } from "./backend.ts";
import { PROBE_TIMEOUT_MS, queryCommits, RoleProbe } from "./commit_probe.ts";
import type { MonitorConnections } from "./monitor_connections.ts";
import { singleFlight } from "./server_probes.ts";

/** Never aborted: a shutdown also cancels statements. */
const QUERY_LIMIT = { timeoutMs: PROBE_TIMEOUT_MS, signal: new AbortController().signal };
/** A commit with a healthy standby ends well within this time. */
const COMMIT_WAIT_MS = 1000;
const POLL_INTERVAL_MS = 25;
/** Spares an overloaded server without synchronous standbys a check for each request. */
const ASYNCHRONOUS_TTL_MS = 2000;

export interface GuardedCluster {
  readonly config: Config;
  readonly state: ClusterState;
  readonly backendDeps: BackendDeps;
  /** Undefined for a standalone server. */
  readonly monitorConnections: Pick<MonitorConnections, "query"> | undefined;
}

export class CancelGuard {
  readonly #cluster: GuardedCluster;
  /** Concurrent checks share one query: without a standby, every commit waits. */
  readonly #queries = new Map<NodeId, Promise<CommitReport | undefined>>();
  /** By host and user. */
  readonly #roleProbes = new Map<string, RoleProbe>();
  /** The time of each host's last report, if that showed no synchronous standbys. */
  readonly #asynchronousAt = new Map<string, number>();
  readonly #history = new StandbyHistory();

  constructor(cluster: GuardedCluster) {
    this.#cluster = cluster;
  }

  observe(state: ClusterState): void {
    this.#history.observe(state);
  }

  /** Undefined if a cancel request to this node needs no check. */
  checkFor(node: NodeId): CancelCheck | undefined {
    if (!mayHaveWaitingCommits(this.#cluster.state, node)) return undefined;
    return (backend) => this.#awaitCommitEnd(backend);
  }

  /** Resolves to false if the process is still committing after `COMMIT_WAIT_MS`, or probably is. */
  async #awaitCommitEnd(backend: Backend): Promise<boolean> {
    if (this.#wasAsynchronous(backend, ASYNCHRONOUS_TTL_MS)) return true;
    const deadline = performance.now() + COMMIT_WAIT_MS;
    let probe: RoleProbe | undefined;
    const queryAsOwnRole = () => {
      probe ??= this.#acquireProbe(backend);
      return probe.query();
    };
    try {
      for (let wasCommitting = false; ; wasCommitting = true) {
        const state = await this.#stateOf(backend, queryAsOwnRole);
        // A full server refuses the logins just when clients need to cancel.
        if (state === "unknown") return !wasCommitting && !this.#isStandbyMissing(backend);
        if (state === "probably_running") return !this.#isStandbyMissing(backend);
        if (state === "running") return true;
        if (performance.now() >= deadline) return false;
        await delay(POLL_INTERVAL_MS);
      }
    } finally {
      if (probe !== undefined) this.#releaseProbe(backend, probe);
    }
  }

  async #stateOf(
    backend: Backend,
    queryAsOwnRole: () => Promise<CommitReport | undefined>,
  ): Promise<CommitState | "running" | "unknown"> {
    const { node, processId } = backend;
    let report = await this.#queryAsMonitor(node);
    if (report === undefined || isEstimate(report.states.get(processId)))
      report = (await queryAsOwnRole()) ?? report;
    if (report === undefined) return "unknown";
    if (report.isSynchronous) this.#asynchronousAt.delete(hostOf(backend));
    else this.#asynchronousAt.set(hostOf(backend), performance.now());
    return report.states.get(processId) ?? "running";
  }

  /** Undefined if there is no monitoring user, or the query fails. */
  async #queryAsMonitor(node: NodeId): Promise<CommitReport | undefined> {
    const { config, monitorConnections } = this.#cluster;
    if (config.recovery_user === "" && config.sr_check_user === "") return undefined;
    return await singleFlight(this.#queries, node, async () =>
      monitorConnections?.query(node, QUERY_LIMIT, queryCommits).catch(() => undefined),
    );
  }

  #isStandbyMissing(backend: Backend): boolean {
    const { config, state } = this.#cluster;
    const isSynchronous =
      managesSynchronousStandbys(config) ||
      (this.#history.hasSeenStandby && !this.#wasAsynchronous(backend, Number.POSITIVE_INFINITY));
    return (
      isSynchronous &&
      state.mode === "streaming_replication" &&
      this.#history.isStandbyMissing(config.synchronous_mode, state, backend.node)
    );
  }

  /** Never true if pgpool itself can make commits wait at any moment. */
  #wasAsynchronous(backend: Backend, ageMaxMs: number): boolean {
    const at = this.#asynchronousAt.get(hostOf(backend));
    if (at === undefined || managesSynchronousStandbys(this.#cluster.config)) return false;
    return performance.now() - at < ageMaxMs;
  }

  #acquireProbe(backend: Backend): RoleProbe {
    const key = probeKeyOf(backend);
    let probe = this.#roleProbes.get(key);
    if (probe === undefined || probe.hasFailed)
      probe = new RoleProbe(this.#cluster.backendDeps, backend);
    this.#roleProbes.set(key, probe);
    probe.userCount++;
    return probe;
  }

  #releaseProbe(backend: Backend, probe: RoleProbe): void {
    if (--probe.userCount > 0) return;
    const key = probeKeyOf(backend);
    if (this.#roleProbes.get(key) === probe) this.#roleProbes.delete(key);
    probe.close();
  }
}

const isEstimate = (state: CommitState | undefined): boolean =>
  state === "probably_committing" || state === "probably_running";

/** A standalone server can have several hosts. */
const hostOf = ({ node, address }: Backend): string => `${node} ${address?.hostname}`;

const probeKeyOf = (backend: Backend): string => `${hostOf(backend)} ${backend.login?.user}`;
