/** The reconciliation loop: observes every server, and executes the steps of core/failover/replication/reconcile.ts. */

import { type BackendNode, isLive, type NodeId } from "../../../core/base/state.ts";
import { standbysToUnblock } from "../../../core/failover/promotion/promotion_replay.ts";
import type { ReplicationFault } from "../../../core/failover/replication/fault.ts";
import type {
  Member,
  ObservedCluster,
} from "../../../core/failover/replication/observed_cluster.ts";
import { reconcile, type Step } from "../../../core/failover/replication/reconcile.ts";
import { replicationFaults } from "../../../core/failover/replication/replication_faults.ts";
import { serversOf, withServerAddress } from "../../../core/failover/servers/conninfo.ts";
import type { Backend } from "../../server/backend.ts";
import { classifyFailure, reasonOf } from "../../server/connection.ts";
import type { ServerAccess } from "../promotion/promotion_queries.ts";
import { unblockReplay } from "../promotion/promotion_replay.ts";
import { dropSlots } from "../promotion/switchover_queries.ts";
import { backendAt } from "../servers/backend_lookup.ts";
import type { SynchronousStandbys } from "../synchronous/synchronous_standbys.ts";
import { FaultLog } from "./fault_log.ts";
import type { LoginMonitor } from "./login_monitor.ts";
import { observe } from "./observation.ts";
import {
  clearStandbySlots,
  dropSupersededSlot,
  hasRemovedWal,
  setStandbySlots,
} from "./slot_queries.ts";
import { createSlot, queryConninfo, setConninfo, setRole } from "./standby_config.ts";

const ROUND_INTERVAL_MS = 2000;
/** A failed step is repeated at this interval after its first few attempts. */
const RETRY_INTERVAL_MS = 10_000;
const FAST_ATTEMPTS = 3;
/** For this long after its own failover, this process takes a fence of the primary as left over from it. */
const OWN_FENCE_MS = 10_000;
const WAIT_WARNING_MS = 10_000;

/** A step that consecutive rounds have found necessary. */
type DueStep = { readonly since: number; attempts: number; retryAt: number; error?: string };

export class Reconciler {
  readonly #servers: ServerAccess;
  readonly #synchronous: SynchronousStandbys;
  readonly #logins: LoginMonitor;
  readonly #isRefused: (node: NodeId) => Promise<boolean>;
  readonly #faults: FaultLog;
  #due = new Map<string, DueStep>();
  #isRunning = false;
  #nextRoundAt = 0;
  #failoverEndedAt = Number.NEGATIVE_INFINITY;
  /** The slot that each member last used on the primary. */
  readonly #slotNames = new Map<NodeId, string>();

  constructor(
    servers: ServerAccess,
    synchronous: SynchronousStandbys,
    logins: LoginMonitor,
    isRefused: (node: NodeId) => Promise<boolean>,
  ) {
    this.#isRefused = isRefused;
    this.#synchronous = synchronous;
    this.#logins = logins;
    this.#servers = servers;
    this.#faults = new FaultLog(servers.log);
  }

  /** `endsOwnFailover`: this process has tried to replace the previous primary. */
  primaryChanged(endsOwnFailover: boolean): void {
    if (endsOwnFailover) this.#failoverEndedAt = performance.now();
    this.#nextRoundAt = 0;
  }

  /** Starts a round if one is due. `isCurrent` is checked just before each change. */
  tick(primary: NodeId, isCurrent: () => boolean): void {
    if (this.#isRunning || performance.now() < this.#nextRoundAt || !isCurrent()) return;
    this.#isRunning = true;
    // Commits wait until a round removes a failed synchronous standby, so each tick runs one.
    this.#nextRoundAt = this.#synchronous.isEnabled ? 0 : performance.now() + ROUND_INTERVAL_MS;
    void this.#round(primary, isCurrent).finally(() => {
      this.#isRunning = false;
    });
  }

  /**
   * A round for a node that was just promoted, and is not yet the primary in the cluster state.
   * Commits may be waiting for its standbys, so it does not wait for detached nodes.
   */
  async follow(primary: NodeId): Promise<void> {
    const cluster = await this.#observe(primary, (node) => isLive(node) || node.id === primary);
    const result = reconcile(cluster);
    if (result.kind === "steps")
      await this.#executeAll(result.steps, () => !this.#servers.signal.aborted);
  }

  /** Terminates the queries that block replay. After an error, the caller's next attempt tries again. */
  async unblock(nodes: readonly NodeId[]): Promise<void> {
    const { withNode, log } = this.#servers;
    await Promise.allSettled(
      nodes.map((node) => withNode(node, (backend) => unblockReplay(backend, log))),
    );
  }

  /** The slots of these absent members, which a new primary needs to keep their WAL. */
  lastSlotsOf(nodes: readonly NodeId[]): readonly string[] {
    return nodes.flatMap((node) => this.#slotNames.get(node) ?? []);
  }

  async #round(primary: NodeId, isCurrent: () => boolean): Promise<void> {
    // Commits are waiting for a stuck standby, and querying it would probably time out.
    const stuck = this.#synchronous.takeNewlyStuck();
    const cluster = await this.#observe(primary, ({ id }) => id === primary || !stuck.includes(id));
    if (!isCurrent()) return;
    this.#recordSlots(cluster);
    const faults = await this.#repair(cluster, isCurrent);
    faults.push(...this.#logins.faults, ...replicationFaults(cluster));
    if (isCurrent()) this.#faults.update(faults, performance.now());
  }

  /** Returns what prevents a repair. */
  async #repair(cluster: ObservedCluster, isCurrent: () => boolean): Promise<ReplicationFault[]> {
    const result = reconcile(cluster);
    if (result.kind === "wait") {
      this.#due.clear();
      const message = "standbys are not being repaired";
      return [{ message, detail: result.why, afterMs: WAIT_WARNING_MS }];
    }
    await this.#executeAll(result.steps, isCurrent);
    if (isCurrent()) await this.unblock(standbysToUnblock(cluster));
    const faults = await this.#synchronous.reconcile(cluster, isCurrent);
    if (isCurrent()) this.#logins.update(cluster, isCurrent);
    return faults;
  }

  async #observe(
    primary: NodeId,
    includes: (node: BackendNode) => boolean,
  ): Promise<ObservedCluster> {
    const { config, state, monitor } = this.#servers;
    const { backends, follow_primary_command: command, use_watchdog: hasWatchdog } = config();
    const { nodes: all, rejoinable = [] } = state();
    const nodes = all.filter(({ port }) => port !== 0);
    const members = nodes.map(async (node): Promise<Member> => {
      const { id } = node;
      let refusal: string | undefined;
      const query = () =>
        monitor(id, (backend) => observe(backend, nodes)).catch((error: unknown) => {
          if (classifyFailure(error) === "alive") refusal = reasonOf(error);
          return undefined;
        });
      const server = includes(node) ? await query() : undefined;
      const isOtherPrimary = id !== primary && server !== undefined && server.standby === undefined;
      return {
        node: id,
        lacksCommits: isOtherPrimary && (await this.#isRefused(id)),
        applicationName: backends[id]?.application_name ?? "",
        isAttached: isLive(node),
        isManaged: command === "" && (isLive(node) || rejoinable.includes(id)),
        server,
        refusal,
      };
    });
    const isOwnFence = performance.now() - this.#failoverEndedAt < OWN_FENCE_MS;
    return {
      primary,
      members: await Promise.all(members),
      // synchronous_mode excludes independent pgpools.
      mayBeContested: !hasWatchdog && !isOwnFence && !this.#synchronous.isEnabled,
      managesFailoverSlots: config().manage_failover_slots,
    };
  }

  /** An absent member's slot is forgotten once an operator drops it. */
  #recordSlots({ primary, members }: ObservedCluster): void {
    const slots = members.find(({ node }) => node === primary)?.server?.slots;
    if (slots === undefined) return;
    for (const { node, server } of members) {
      const name =
        server === undefined ? this.#slotNames.get(node) : server.standby && server.slotName;
      if (name !== undefined && slots.some((slot) => slot.name === name))
        this.#slotNames.set(node, name);
      else this.#slotNames.delete(node);
    }
  }

  async #executeAll(lists: readonly (readonly Step[])[], isCurrent: () => boolean): Promise<void> {
    const before = this.#due;
    const due = new Map<string, DueStep>();
    this.#due = due;
    const runs = lists.map(async (steps) => {
      for (const step of steps) {
        const key = JSON.stringify(step);
        const entry = before.get(key) ?? { since: performance.now(), attempts: 0, retryAt: 0 };
        due.set(key, entry);
        await this.#attempt(step, entry, isCurrent);
      }
    });
    await Promise.all(runs);
  }

  /** A failure does not stop later steps: a standby can follow even if its slot cannot be created yet. */
  async #attempt(step: Step, due: DueStep, isCurrent: () => boolean): Promise<void> {
    const { withNode, log, signal } = this.#servers;
    const now = performance.now();
    if (now < due.retryAt || now - due.since < (step.afterMs ?? 0)) return;
    if (++due.attempts >= FAST_ATTEMPTS) due.retryAt = now + RETRY_INTERVAL_MS;
    try {
      await withNode(step.node, (backend) => this.#execute(step, backend, isCurrent));
    } catch (error) {
      const detail = reasonOf(error);
      if (detail !== due.error && !signal.aborted)
        log.write("WARNING", failureOf(step), { detail });
      due.error = detail;
    }
  }

  async #execute(step: Step, backend: Backend, isCurrent: () => boolean): Promise<void> {
    const { config, log } = this.#servers;
    const conninfo = await queryConninfo(backend);
    if (!isCurrent()) return;
    switch (step.kind) {
      case "create_slot":
        if (step.requiredLsn !== undefined && (await hasRemovedWal(backend, step.requiredLsn)))
          throw new Error(`its standby needs WAL at ${step.requiredLsn}, which has been removed`);
        await createSlot(backend, step.slot, step.reservesWal);
        log.write("LOG", `created replication slot "${step.slot}" on node ${step.node}`);
        return;
      case "drop_slot":
        if (await dropSlots(backend, [step.slot]))
          log.write("LOG", `dropped unused replication slot "${step.slot}" on node ${step.node}`);
        return;
      case "drop_superseded_slot":
        if (await dropSupersededSlot(backend, step.slot))
          log.write("LOG", `dropped superseded failover slot "${step.slot}" on node ${step.node}`);
        return;
      case "set_standby_slots":
        await setStandbySlots(backend, step.slots);
        log.write(
          "LOG",
          `set synchronized_standby_slots = '${step.slots.join(", ")}' on node ${step.node}`,
        );
        return;
      case "clear_standby_slots":
        if (await clearStandbySlots(backend))
          log.write("LOG", `cleared synchronized_standby_slots on node ${step.node}`);
        return;
      case "record_role": {
        const [upstream] = conninfo === undefined ? [] : serversOf(conninfo);
        // An operator may have changed the upstream since the observation.
        const nodes = this.#servers.state().nodes;
        if (
          upstream !== undefined &&
          (await backendAt(upstream, step.node, nodes)) === step.upstream
        )
          await setRole(backend, { role: step.role, upstream });
        return;
      }
      case "follow": {
        const target = config().backends[step.upstream];
        if (conninfo === undefined || target === undefined) return;
        const following = withServerAddress(conninfo, target.hostname, target.port);
        await setConninfo(backend, following);
        log.write("LOG", `node ${step.node} follows node ${step.upstream}`);
        return;
      }
    }
  }
}

function failureOf(step: Step): string {
  switch (step.kind) {
    case "follow":
      return `node ${step.node} could not follow node ${step.upstream}`;
    case "record_role":
      return `could not record the role of the upstream of node ${step.node}`;
    case "create_slot":
      return `could not create replication slot "${step.slot}" on node ${step.node}`;
    case "set_standby_slots":
    case "clear_standby_slots":
      return `could not set synchronized_standby_slots on node ${step.node}`;
    case "drop_slot":
    case "drop_superseded_slot":
      return `could not drop replication slot "${step.slot}" on node ${step.node}`;
  }
}
