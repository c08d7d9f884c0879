/** Applies faults to a cluster under load, and repairs and checks it after each one. */
import { type Postgres, pause, type Scope } from "../cluster/harness/harness.ts";
import { rngOf } from "../random.ts";
import { type Fault, pick } from "./actions.ts";
import { type Cluster, type ClusterOptions, createCluster, serverName } from "./cluster.ts";
import { faults } from "./faults.ts";
import {
  checkHistory,
  type History,
  permittedLosses,
  type Snapshot,
  type Violation,
  writeInterruption,
} from "./history.ts";
import { takeSnapshot, untilNoUnusedSlots } from "./inspection.ts";
import type { PlannedFault } from "./plan.ts";
import { type Log, repair } from "./repair.ts";
import { isSynchronous, type TopologyName, topologies } from "./topologies.ts";
import { Workload } from "./workload.ts";

/** How long a fault persists after writes have resumed, so that both sides of it are observed. */
const OBSERVATION_MS = 400;

export type FaultResult = Pick<History, "writes" | "reads"> & {
  readonly promotions: number;
  readonly permittedLosses: number;
  readonly fault: PlannedFault;
  readonly interruptionMs: number;
  readonly clientErrors: number;
  readonly violations: readonly Violation[];
};

type ApplyOptions = {
  readonly log?: Log;
  /** Also waits for pgpool to drop unused slots, which takes ten seconds. */
  readonly checksSlots?: boolean;
};

type Observations = Pick<History, "writes" | "reads" | "observedIds">;

type LogSource = { log(): string };

export class FaultRunner {
  readonly #cluster: Cluster;
  readonly #workload: Workload;
  readonly #lossyTimelines = new Set<number>();
  #primary: Postgres;

  private constructor(cluster: Cluster, primary: Postgres) {
    this.#cluster = cluster;
    this.#primary = primary;
    this.#workload = new Workload(cluster);
  }

  static async create(
    scope: Scope,
    name: TopologyName,
    options: ClusterOptions,
  ): Promise<FaultRunner> {
    const cluster = await createCluster(scope, topologies[name], options);
    const runner = new FaultRunner(cluster, await repair(cluster, () => {}));
    scope.defer(() => runner.#workload.stop());
    await runner.#workload.untilAllSucceed();
    return runner;
  }

  /** The violations cover the cluster's whole history; the other results only this fault. */
  async apply(
    fault: PlannedFault,
    { log = () => {}, checksSlots }: ApplyOptions = {},
  ): Promise<FaultResult> {
    const [cluster, workload] = [this.#cluster, this.#workload];
    const { writes, reads, primaries, errors } = workload;
    const before = {
      writes: writes.length,
      reads: reads.length,
      primaries: primaries.length,
      errors: errors.length,
    };
    const startedAt = performance.now();
    const check = (observed: Observations, endedAt: number, snapshot?: Snapshot): FaultResult => {
      const { failsPrimary }: Fault = faults[fault.kind];
      const replaced = primaries.slice(before.primaries - 1, -1);
      if (failsPrimary && !isSynchronous(cluster.topology))
        for (const { timeline } of replaced) this.#lossyTimelines.add(timeline);
      const history = { ...observed, primaries, lossyTimelines: this.#lossyTimelines };
      const lost = snapshot === undefined ? [] : [...permittedLosses(history, snapshot).values()];
      return {
        fault,
        violations: checkHistory(history, snapshot),
        writes: writes.slice(before.writes),
        reads: reads.slice(before.reads),
        promotions: replaced.length,
        permittedLosses: lost.filter(({ ackedAt }) => ackedAt > startedAt).length,
        clientErrors: errors.length - before.errors,
        interruptionMs: writeInterruption(writes, startedAt, endedAt),
      };
    };
    try {
      await this.#inject(fault, log);
      await workload.untilWritable();
      await pause(OBSERVATION_MS);
      this.#primary = await repair(cluster, log);
      workload.resumeDirectWrites();
      await workload.untilAllSucceed();
      if (checksSlots) await untilNoUnusedSlots(cluster);
      const endedAt = performance.now();
      return await workload.whilePaused(async () =>
        check(this.#observations(), endedAt, await takeSnapshot(cluster, this.#primary)),
      );
    } catch (error) {
      const result = check(this.#observations(), performance.now(), await this.#partialSnapshot());
      const failure = { kind: "failed step", detail: String(error) } as const;
      return { ...result, violations: [failure, ...result.violations] };
    }
  }

  /** The logs of all processes and clients, by name. */
  get logs(): ReadonlyMap<string, LogSource> {
    const { servers, pgpools } = this.#cluster;
    return new Map<string, LogSource>([
      ...pgpools.map((pgpool, id) => [`pgpool${id}`, pgpool] as const),
      ...servers.map((server, node) => [serverName(node), server] as const),
      ["clients", { log: () => this.#workload.errors.join("\n") }],
    ]);
  }

  /** A copy, because a snapshot cannot contain later writes. */
  #observations(): Observations {
    const { writes, reads, observedIds } = this.#workload;
    const isDurable = isSynchronous(this.#cluster.topology);
    return {
      writes: [...writes],
      reads: [...reads],
      observedIds: new Set(isDurable ? observedIds : []),
    };
  }

  /** Shows whether a cluster that did not recover has also lost writes. */
  async #partialSnapshot(): Promise<Snapshot | undefined> {
    const { server: name } = this.#workload.writes.at(-1) ?? {};
    const server = this.#cluster.servers.find((_, node) => serverName(node) === name);
    return server && (await takeSnapshot(this.#cluster, server, [server]).catch(() => undefined));
  }

  async #inject({ kind, seed }: PlannedFault, log: Log): Promise<void> {
    const [cluster, workload, primary] = [this.#cluster, this.#workload, this.#primary];
    const { servers, pgpools, watchdog } = cluster;
    const rng = rngOf(seed);
    const standbys = servers.filter((server) => server !== primary);
    const standby = pick(standbys, rng);
    const otherStandby = standbys.find((server) => server !== standby) ?? standby;
    const pgpool = pick(pgpools, rng);
    const { id, pgpool: leader } = await watchdog.untilAgreed();
    log(
      `primary ${servers.indexOf(primary)}, standby ${servers.indexOf(standby)}, pgpool ${pgpools.indexOf(pgpool)}, leader ${id}`,
    );
    const targets = { primary, standbys, standby, otherStandby, pgpool, leader };
    await faults[kind].inject({ cluster, workload, rng, log, ...targets });
  }
}
