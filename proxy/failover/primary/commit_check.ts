/** Collects the evidence from which core/failover/primary/acceptance.ts decides. */

import { type ClusterState, isLive, type NodeId } from "../../../core/base/state.ts";
import { isUsed } from "../../../core/config/schema.ts";
import {
  allowedLag,
  isUnchanged,
  missingCommits,
  type StandbyWal,
  type WritableServer,
} from "../../../core/failover/primary/acceptance.ts";
import { supersedes } from "../../../core/failover/primary/primary.ts";
import { type PrimaryRecord, serverOf } from "../../../core/failover/primary/primary_record.ts";
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import { parseSyncNames } from "../../../core/failover/synchronous/synchronous.ts";
import { synchronousName } from "../../../core/failover/synchronous/synchronous_mode.ts";
import { parseSynchronousRecord } from "../../../core/failover/synchronous/synchronous_record.ts";
import type { WatchdogPeers } from "../../../core/failover/transitions/control.ts";
import type { Backend } from "../../server/backend.ts";
import { type ProbeDeps, withBackend } from "../../server/connection.ts";
import { srCheckLogin } from "../health/probes.ts";
import { promotionLogin, reportOf } from "../promotion/promotion_queries.ts";
import type { LastPrimary } from "./last_primary.ts";
import { queryHistory, queryWritableServer } from "./wal_queries.ts";

export type CommitCheckPorts = {
  readonly deps: ProbeDeps;
  readonly state: () => ClusterState;
  readonly lastPrimary: LastPrimary;
  readonly synchronousStore: RecordStore;
  readonly peers: Pick<WatchdogPeers, "isLeader" | "otherLeader" | "confirmPrimary"> | undefined;
  readonly signal: AbortSignal;
};

const TIMEOUT_MS = 3000;
/** A running leader that keeps a refused primary for this long has accepted it, such as on an operator's command. */
const LEADER_DECISION_MS = 10_000;

export class CommitCheck {
  readonly #ports: CommitCheckPorts;
  /** False from a change of the primary until the end of its first probe. */
  #isPrimaryProbed = false;
  /** The first refusal of the current primary under the current leader. */
  #refusal: { readonly leader: string | undefined; readonly at: number } | undefined;

  constructor(ports: CommitCheckPorts) {
    this.#ports = ports;
  }

  setPrimaryProbed(isProbed: boolean): void {
    this.#isPrimaryProbed = isProbed;
    this.#refusal = undefined;
  }

  /** See `RestartCheckPorts`. */
  acceptedId(node: NodeId): string | undefined {
    const { deps, lastPrimary, signal } = this.#ports;
    if (!this.appliesTo(node) || this.#wasChosen(node) || signal.aborted) return undefined;
    return lastPrimary.recordOf(deps.addressOf(node))?.serverId;
  }

  /** Only with built-in promotion. Otherwise another tool is responsible for the choice. */
  appliesTo(node: NodeId): boolean {
    const { failover_method, failover_command, backends } = this.#ports.deps.config();
    return (
      failover_method === "promote" &&
      failover_command === "" &&
      this.#ports.state().mode === "streaming_replication" &&
      backends[node]?.flag.alwaysPrimary !== true
    );
  }

  /**
   * Why a writable server may lack acknowledged commits. `seen` is a recent probe of it.
   * Rejects if the server no longer responds as a primary.
   */
  async missingCommits(node: NodeId, seen?: WritableServer): Promise<string | undefined> {
    const { deps, lastPrimary } = this.#ports;
    if (!this.appliesTo(node) || this.#wasChosen(node)) return undefined;
    const { record } = lastPrimary;
    const last = record && { ...record.lineage, serverId: record.serverId, lsn: record.lsn };
    const probe = seen ?? (await this.#probe(node));
    if (isUnchanged(probe, last)) return undefined;

    const name = synchronousName(deps.config().backends[node]);
    const [standbys, running] = await Promise.all([
      this.#standbysExcept(node),
      this.#runningPrimary(record, node),
    ]);
    const needsShared =
      last === undefined ||
      supersedes(probe, last) ||
      standbys.some((standby) => supersedes(standby, probe));
    const shared = needsShared ? await this.#synchronousRecord() : undefined;
    const server = await this.#withHistory(node, await this.#probe(node));
    const { synchronous_mode, failover_max_lag } = deps.config();
    const rule = parseSyncNames(record?.replication?.syncNames ?? "");
    const wasListed = typeof rule === "object" && rule.names.includes(name);
    // The evidence is outdated if a primary was accepted meanwhile.
    const now = lastPrimary.record;
    const isCurrent = now?.serverId === last?.serverId && now?.lineage.timeline === last?.timeline;
    if (!isCurrent || this.#wasChosen(node)) return await this.missingCommits(node);
    const why = missingCommits(server, {
      last: running ?? last,
      standbys,
      areAllStandbys: standbys.length === deps.config().backends.filter(isUsed).length - 1,
      synchronous: shared && { record: shared, name },
      isLastCommitting: running !== undefined && synchronous_mode !== "off",
      maxLag: allowedLag({
        isSynchronousMode: synchronous_mode !== "off",
        failoverMaxLag: failover_max_lag,
        isLastRunning: running !== undefined,
        mayBeFailover: wasListed || standbys.some(({ timeline }) => timeline === server.timeline),
      }),
    });
    return why === undefined || (await this.#isOverruled(node)) ? undefined : why;
  }

  /** Whether the leader has accepted a primary that this pgpool refuses. */
  async #isOverruled(node: NodeId): Promise<boolean> {
    const { deps, state, peers } = this.#ports;
    if (peers === undefined || peers.isLeader || state().primary !== node) return false;
    const leader = await peers.otherLeader();
    if (this.#refusal === undefined || this.#refusal.leader !== leader)
      this.#refusal = { leader, at: performance.now() };
    const { wd_store, wd_etcd_lease } = deps.config();
    // etcd names a leader that hangs until its lease expires.
    const waitMs = LEADER_DECISION_MS + (wd_store === "etcd" ? wd_etcd_lease * 1000 : 0);
    if (leader === undefined || performance.now() - this.#refusal.at < waitMs) return false;
    return await peers.confirmPrimary(node);
  }

  /** A promotion, an operator or the watchdog leader has made it the primary. */
  #wasChosen(node: NodeId): boolean {
    const { deps, state, lastPrimary, peers } = this.#ports;
    if (state().primary !== node) return false;
    if (lastPrimary.recordOf(deps.addressOf(node)) === undefined) return true;
    return peers?.isLeader === false && !this.#isPrimaryProbed;
  }

  /** Omits standbys that an operator detached, which is how their WAL is given up. */
  async #standbysExcept(except: NodeId): Promise<readonly StandbyWal[]> {
    const { nodes, rejoinable = [] } = this.#ports.state();
    const { backends } = this.#ports.deps.config();
    const reports = nodes
      .filter((node) => node.id !== except && (isLive(node) || rejoinable.includes(node.id)))
      .map(async ({ id }) => {
        const report = await this.#withNode(id, reportOf).catch(() => undefined);
        const names = { name: `node ${id}`, synchronousName: synchronousName(backends[id]) };
        return report?.inRecovery ? [{ ...report, ...names }] : [];
      });
    return (await Promise.all(reports)).flat();
  }

  /** The current position of the recorded primary, if it is another node and still in use. */
  async #runningPrimary(record: PrimaryRecord | undefined, except: NodeId) {
    const { deps, state } = this.#ports;
    const { primary } = state();
    if (primary === undefined || primary === except) return undefined;
    if (record?.server !== serverOf(deps.addressOf(primary))) return undefined;
    const server = await this.#probe(primary).catch(() => undefined);
    return server && isUnchanged(server, { ...record, ...record.lineage }) ? server : undefined;
  }

  /** Without it the decision relies on positions alone. */
  async #synchronousRecord() {
    const { deps, synchronousStore } = this.#ports;
    if (deps.config().synchronous_mode === "off") return undefined;
    const stored = await synchronousStore.read().catch(() => undefined);
    return stored && parseSynchronousRecord(stored.text);
  }

  async #withHistory(node: NodeId, server: WritableServer): Promise<WritableServer> {
    if (server.timeline === 1) return server;
    const query = (backend: Backend) => queryHistory(backend, server.timeline);
    return { ...server, ...(await this.#withNode(node, query).catch(() => undefined)) };
  }

  /** As sr_check_user, so that a recovery_user who cannot log in does not prevent startup. */
  #probe(node: NodeId): Promise<WritableServer> {
    const { deps, signal } = this.#ports;
    const limit = { timeoutMs: TIMEOUT_MS, signal };
    return withBackend(deps, node, srCheckLogin(deps.config()), limit, queryWritableServer);
  }

  #withNode<T>(node: NodeId, run: (backend: Backend) => Promise<T>): Promise<T> {
    const { deps, signal } = this.#ports;
    const limit = { timeoutMs: TIMEOUT_MS, signal };
    return withBackend(deps, node, promotionLogin(deps.config()), limit, run);
  }
}
