/** The part of the reconciliation loop and of a promotion that implements `synchronous_mode`. */
import type { NodeId } from "../../../core/base/state.ts";
import type { PromotionInput } from "../../../core/failover/promotion/promotion_input.ts";
import type { ReplicationFault } from "../../../core/failover/replication/fault.ts";
import {
  type Member,
  type ObservedCluster,
  serverOf,
} from "../../../core/failover/replication/observed_cluster.ts";
import { describeStandbys } from "../../../core/failover/replication/replication_faults.ts";
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import { StuckStandbyDetector } from "../../../core/failover/synchronous/stuck_standbys.ts";
import {
  BLOCKING_SETTING,
  type Candidate,
  isReconnecting,
  isSetTo,
  nextSynchronousStep,
  promotableBackends,
  type SynchronousGoal,
  type SynchronousPrimary,
  standbySetting,
  synchronousName,
} from "../../../core/failover/synchronous/synchronous_mode.ts";
import {
  formatSynchronousRecord,
  parseSynchronousRecord,
  type SynchronousRecord,
} from "../../../core/failover/synchronous/synchronous_record.ts";
import { ReplayTracker } from "../../../core/failover/synchronous/synchronous_replay.ts";
import type { Backend } from "../../server/backend.ts";
import { reasonOf, sleep } from "../../server/connection.ts";
import type { ServerAccess } from "../promotion/promotion_queries.ts";
import { reload } from "../promotion/switchover_queries.ts";
import {
  lockSynchronousSetting,
  querySynchronousPrimary,
  releaseWaitingCommits,
  setStandbySetting,
  setSynchronousSetting,
} from "./synchronous_queries.ts";
import { runSynchronousSteps } from "./synchronous_steps.ts";

/** Lets the server's processes handle a reload, and the standbys flush. */
const PAUSE_MS = 100;
const WARNING_DELAY_MS = 3000;
const RESET_HINT =
  "If this server is the right primary, reload with synchronous_mode = off to discard the record.";

type PromotionRecord = {
  readonly input: PromotionInput["synchronous"];
  /** Precedes the promotion. Rejects if the record has changed since it was read. */
  readonly setSuccessor?: (node: NodeId) => Promise<void>;
};

export class SynchronousStandbys {
  readonly #servers: ServerAccess;
  readonly #store: RecordStore;
  readonly #stuckStandbys = new StuckStandbyDetector();
  readonly #replay = new ReplayTracker();
  /** No promotion relies on this copy. */
  #lastRecord: SynchronousRecord | undefined;
  #isSampling = false;

  constructor(servers: ServerAccess, store: RecordStore) {
    this.#servers = servers;
    this.#store = store;
  }

  get isEnabled(): boolean {
    return this.#servers.config().synchronous_mode !== "off";
  }

  /**
   * Samples the standbys' positions. Every pgpool does, so that a new leader knows them, and their
   * timeout runs during an election or a round that waits for the lost standby. Never rejects.
   */
  async sampleStandbys(): Promise<void> {
    const { primary, quarantinedPrimary } = this.#servers.state();
    const node = primary ?? quarantinedPrimary;
    if (!this.isEnabled || node === undefined || this.#isSampling) return;
    this.#isSampling = true;
    // The primary monitor and the reconciliation loop log such errors.
    const sample = await this.#servers
      .withNode(node, querySynchronousPrimary)
      .catch(() => undefined);
    if (sample !== undefined) {
      this.#stuckStandbys.update(sample, performance.now());
      this.#replay.sample(sample);
    }
    this.#isSampling = false;
  }

  /** The nodes that have become stuck since the previous call. */
  takeNewlyStuck(): readonly NodeId[] {
    const names = this.#stuckStandbys.takeNew();
    const { backends } = this.#servers.config();
    return backends.filter((each) => names.includes(synchronousName(each))).map(({ id }) => id);
  }

  /** Never rejects. */
  async reconcile(cluster: ObservedCluster, isCurrent: () => boolean): Promise<ReplicationFault[]> {
    const runs = cluster.members.map(async (member) => {
      try {
        if (member.node === cluster.primary)
          return await this.#reconcilePrimary(cluster, isCurrent);
        await this.#reconcileStandby(cluster, member);
        return [];
      } catch (error) {
        return [updateFault(member.node, reasonOf(error))];
      }
    });
    return (await Promise.all(runs)).flat();
  }

  async readForPromotion(): Promise<PromotionRecord> {
    if (!this.isEnabled) return { input: undefined };
    try {
      const stored = await this.#store.read();
      const record = parseSynchronousRecord(stored.text);
      const setSuccessor = (node: NodeId) => {
        const successor = synchronousName(this.#servers.config().backends[node]);
        return stored.replace(formatSynchronousRecord(record && { ...record, successor }));
      };
      return { input: { record, replayedLsn: this.#replay.replayedBy(record) }, setSuccessor };
    } catch (error) {
      return { input: { error: reasonOf(error) } };
    }
  }

  /** The loop may not have replaced an inherited setting yet. Only strict mode depends on that. */
  async preparePromotion(backend: Backend): Promise<void> {
    const config = this.#servers.config();
    if (config.synchronous_mode === "strict")
      await setStandbySetting(backend, standbySetting(config, backend.node));
  }

  /** Makes commits on a standby wait after its promotion, until the loop has recorded it as the primary. */
  blockCommits(backend: Backend): Promise<void> {
    return setStandbySetting(backend, BLOCKING_SETTING);
  }

  async #reconcileStandby(cluster: ObservedCluster, { node, server }: Member): Promise<void> {
    if (server?.standby === undefined || server.syncSetting === undefined) return;
    if (server.systemIdentifier !== serverOf(cluster, cluster.primary)?.systemIdentifier) return;
    const value = standbySetting(this.#servers.config(), node);
    if (!isSetTo(server.syncSetting, value))
      await this.#servers.withNode(node, (backend) => setStandbySetting(backend, value));
  }

  async #reconcilePrimary(cluster: ObservedCluster, isCurrent: () => boolean) {
    const node = cluster.primary;
    const wasEnabled = serverOf(cluster, node)?.syncSetting?.managed !== undefined;
    if (!this.isEnabled && !wasEnabled && this.#lastRecord === undefined) return [];
    const record = parseSynchronousRecord((await this.#store.read()).text);
    this.#onRecord(record);
    // The round's observation may have waited seconds for another server.
    const primary = await this.#servers.monitor(node, querySynchronousPrimary);
    this.#replay.sample(primary);
    const goal = {
      ...this.#goalOf(cluster, this.#stuckStandbys.update(primary, performance.now())),
      replayedLsn: this.#replay.replayedBy(record),
    };
    const step = nextSynchronousStep({ ...goal, primary, record });
    if (step.kind === "wait") return [{ ...updateFault(node, step.why), hint: RESET_HINT }];
    if (isCurrent()) this.#wakeStandbys(goal, primary);
    if (step.kind !== "done" && isCurrent())
      await this.#servers.withNode(node, (backend) => this.#runSteps(backend, goal, isCurrent));
    return this.#lastRecord?.standbys.length === 0 ? [noStandbyFault(cluster)] : [];
  }

  /** A reload makes a standby reconnect without waiting for wal_retrieve_retry_interval. */
  #wakeStandbys({ candidates }: SynchronousGoal, primary: SynchronousPrimary): void {
    const { config, monitor } = this.#servers;
    const names = candidates.flatMap((each) => (isReconnecting(primary, each) ? each.name : []));
    for (const backend of config().backends) {
      // After an error, the standby still reconnects by itself or is removed.
      if (names.includes(synchronousName(backend))) monitor(backend.id, reload).catch(() => {});
    }
  }

  #runSteps(backend: Backend, goal: SynchronousGoal, isCurrent: () => boolean): Promise<void> {
    const { log, signal } = this.#servers;
    return runSynchronousSteps(goal, {
      store: this.#store,
      lock: () => lockSynchronousSetting(backend),
      observe: () => querySynchronousPrimary(backend),
      set: async (value) => {
        await setSynchronousSetting(backend, value);
        const change = value === undefined ? "no longer managed" : `set to '${value}'`;
        log.write("LOG", `synchronous_standby_names on node ${backend.node} is ${change}`);
        await releaseWaitingCommits(backend);
      },
      pause: () => sleep(PAUSE_MS, signal),
      isCurrent,
      onRecord: (record) => this.#onRecord(record),
    });
  }

  #goalOf({ primary, members }: ObservedCluster, stuck: readonly string[]): SynchronousGoal {
    const config = this.#servers.config();
    const candidates = promotableBackends(config, primary).map((backend): Candidate => {
      const name = synchronousName(backend);
      const member = members.find(({ node }) => node === backend.id);
      return { name, health: stuck.includes(name) ? "stuck" : healthOf(member, name) };
    });
    const primaryName = synchronousName(config.backends[primary]);
    return { mode: config.synchronous_mode, primaryName, candidates };
  }

  #onRecord(record: SynchronousRecord | undefined): void {
    const before = this.#lastRecord && describe(this.#lastRecord);
    this.#lastRecord = record;
    if (record && describe(record) !== before) this.#servers.log.write("LOG", describe(record));
  }
}

function healthOf(member: Member | undefined, name: string): Candidate["health"] {
  if (member?.isAttached !== true) return "ineligible";
  if (member.server === undefined) return "unknown";
  const { standby } = member.server;
  const isEligible = standby?.isReplaying && standby.applicationName?.toLowerCase() === name;
  return isEligible ? "healthy" : "ineligible";
}

const describe = ({ primary, timeline, standbys }: SynchronousRecord): string =>
  `synchronous standbys of "${primary}" on timeline ${timeline}: ${standbys.join(", ") || "none"}`;

const updateFault = (node: NodeId, detail: string): ReplicationFault => ({
  message: `could not update synchronous_standby_names on node ${node}`,
  detail,
  afterMs: WARNING_DELAY_MS,
});

const noStandbyFault = (cluster: ObservedCluster): ReplicationFault => ({
  message: `node ${cluster.primary} has no synchronous standby`,
  detail: `If it fails now, no standby is promoted.${describeStandbys(cluster, cluster.members)}`,
  hint: "A standby must be attached, and stream from it under its backend_application_name.",
  afterMs: WARNING_DELAY_MS,
});
