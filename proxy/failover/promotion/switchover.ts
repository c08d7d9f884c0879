/**
 * Executes the server side of a built-in switchover. core/failover/promotion/switchover.ts makes the
 * decisions, and the transition in core/failover/transitions/failover.ts holds the clients meanwhile.
 */

import { randomInt } from "node:crypto";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, isLive, type NodeId } from "../../../core/base/state.ts";
import { isUsed } from "../../../core/config/schema.ts";
import { missingCommits } from "../../../core/failover/primary/acceptance.ts";
import type { PrimaryRecord } from "../../../core/failover/primary/primary_record.ts";
import { formatBytes, lagMessage } from "../../../core/failover/promotion/catch_up.ts";
import {
  canCommit,
  type Journal,
  nextCompletionStep,
  type SwitchoverNodes,
  type SwitchoverServer,
  settingOf,
  unmetPrecondition,
} from "../../../core/failover/promotion/switchover.ts";
import type { SwitchoverSlots } from "../../../core/failover/promotion/switchover_slots.ts";
import {
  type FutureStandby,
  type SwitchoverObservations,
  standbyWarning,
  switchoverWarnings,
  unloggedHint,
  unloggedLosses,
} from "../../../core/failover/promotion/switchover_warnings.ts";
import {
  type Conninfo,
  formatConninfo,
  parseConninfo,
  withDefaultDbname,
  withServerAddress,
} from "../../../core/failover/servers/conninfo.ts";
import type { AdminResult } from "../../../core/failover/transitions/control.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import {
  classifyFailure,
  type ProbeDeps,
  reasonOf,
  sleep,
  withBackend,
} from "../../server/connection.ts";
import { clearStandbySlots, querySlotServer } from "../replication/slot_queries.ts";
import type { Promotion } from "./promotion.ts";
import { promotionLogin, reportOf } from "./promotion_queries.ts";
import { detectStuckRestore } from "./promotion_replay.ts";
import { probeReplication } from "./replication_probe.ts";
import {
  createJournal,
  demote,
  dropSlots,
  hasArchived,
  hasReplayed,
  isKeepingUp,
  proposePrimary,
  queryLag,
  queryServer,
  querySynchronousStandbys,
  queryWalEnd,
  reload,
  removeJournal,
  setPrimaryConninfo,
  terminateClients,
} from "./switchover_queries.ts";
import { findUnloggedTables } from "./unlogged_tables.ts";

export type SwitchoverPorts = {
  readonly deps: ProbeDeps;
  readonly state: () => ClusterState;
  readonly promotion: Pick<Promotion, "createSlot" | "follow" | "promote">;
  readonly isLeader: () => boolean;
  readonly lastPrimary: () => PrimaryRecord | undefined;
  /** For a writable server. Rejects if it cannot be checked. */
  readonly lacksCommits: (node: NodeId) => Promise<boolean>;
  readonly log: Log;
  readonly signal: AbortSignal;
};

/** `primary` is undefined while the switchover cannot be completed. */
type Completion = { readonly from: NodeId; readonly primary: NodeId | undefined };

/** Timeout for each step other than the first checkpoint and the restart. */
const STEP_TIMEOUT_MS = 10_000;
const PHASE_TIMEOUT_MS = 20_000;
const RESTART_TIMEOUT_MS = 60_000;
const CHECKPOINT_TIMEOUT_MS = 300_000;
const PROBE_TIMEOUT_MS = 3000;
const POLL_MS = 20;
const INCOMPLETE_HINT =
  'If the chosen server is stopped and accepted no writes, run "pgpool pcp promote_node --force" for another.';
const INSUFFICIENT_PRIVILEGE = "42501";

export class Switchover {
  readonly #ports: SwitchoverPorts;
  #cleanup = Promise.resolve();
  #lastWaitReason = "";
  /** Set by `prepare`. Only these are checked again while clients wait. */
  #unloggedDatabases: readonly string[] = [];

  constructor(ports: SwitchoverPorts) {
    this.#ports = ports;
  }

  /**
   * Runs before the request is queued, because its checkpoint is slow. That shortens the one for
   * which clients wait. A dry run has no checkpoint.
   */
  async check(nodes: SwitchoverNodes, { dryRun = false, force = false }): Promise<AdminResult> {
    try {
      const observed = await this.#observe(nodes);
      const warnings = switchoverWarnings(observed);
      const losses = unloggedLosses(observed.unlogged);
      // A dry run continues, since it is also the preview of a forced switchover.
      if (losses.length > 0 && !force && !dryRun) {
        const why = `cannot switch over to node ${nodes.to}: ${losses.join("; ")}`;
        return { kind: "refused", why, detail: unloggedHint(nodes.to) };
      }
      const checkpoint = (on: Backend) => queryRows(on, "CHECKPOINT", CHECKPOINT_TIMEOUT_MS);
      if (!dryRun) await this.#on(nodes.from, checkpoint, CHECKPOINT_TIMEOUT_MS);
      await this.#onBoth(nodes, (primary, target) =>
        this.#awaitWalShipped(primary, target, dryRun ? isKeepingUp : hasReplayed),
      );
      return { kind: "done", warnings };
    } catch (error) {
      return { kind: "refused", why: `cannot switch over to node ${nodes.to}: ${explain(error)}` };
    }
  }

  /** The steps that do not affect clients. Returns the reason for a refusal, if any. */
  async prepare({
    from,
    to,
    force,
  }: SwitchoverNodes & { readonly force?: boolean }): Promise<string | undefined> {
    await this.#cleanup;
    return await failureOf(async () => {
      const { primary, target } = await this.#verify({ from, to });
      this.#unloggedDatabases = force ? [] : await this.#findUnloggedDatabases(from);
      const journal = { id: randomInt(2 ** 47), from, to, timeline: primary.timeline };
      await this.#on(from, async (backend) => {
        const [[database] = []] = await queryRows(backend, "SELECT pg_catalog.current_database()");
        const dbname =
          parseConninfo(settingOf(primary, "primary_conninfo"))?.get("dbname") || database;
        const conninfo = withDefaultDbname(this.#conninfoFor(from, to, target), dbname);
        await setPrimaryConninfo(backend, formatConninfo(conninfo));
        await createJournal(backend, journal);
      });
      const slot = settingOf(primary, "primary_slot_name");
      if (slot !== "") await this.#on(to, (on) => this.#ports.promotion.createSlot(on, slot));
    });
  }

  /** Swaps the roles, or rolls back. Requires `prepare`. */
  async execute(nodes: SwitchoverNodes) {
    let failure: string | undefined;
    let hint: string | undefined;
    try {
      await this.#handOver(nodes);
    } catch (error) {
      failure = explain(error);
      if (error instanceof UnloggedDataLoss) hint = unloggedHint(nodes.to);
    }
    const completion = await this.#complete([nodes.from, nodes.to]);
    return { primary: completion?.primary, failure, hint };
  }

  /** Waits until the new primary can acknowledge commits. Returns the reason if it cannot. */
  async confirm(primary: NodeId): Promise<string | undefined> {
    const hasStandbys = async (backend: Backend) =>
      canCommit(await queryServer(backend), await querySynchronousStandbys(backend));
    const failure = "too few synchronous standbys connected";
    const wait = (on: Backend) => this.#poll(failure, () => hasStandbys(on), PHASE_TIMEOUT_MS);
    return await failureOf(() => this.#on(primary, wait, PHASE_TIMEOUT_MS + STEP_TIMEOUT_MS));
  }

  /** Completes or rolls back an interrupted switchover. Undefined if there is none. */
  async resume(): Promise<Completion | undefined> {
    return this.#ports.isLeader() ? await this.#complete(this.#allNodes) : undefined;
  }

  async #verify({ from, to }: SwitchoverNodes) {
    const [primary, target] = await Promise.all([
      this.#on(from, queryServer),
      this.#on(to, queryServer),
    ]);
    const why = unmetPrecondition(primary, target, this.#attachedNamesExcept(to));
    if (why === undefined) return { primary, target };
    const isSameCluster = target.systemIdentifier === primary.systemIdentifier;
    const lag = isSameCluster && !target.isStreaming ? await this.#lagOf({ from, to }) : 0n;
    throw new Error(
      lag > 0n ? `${why}; node ${to} is ${formatBytes(lag)} behind node ${from}` : why,
    );
  }

  #lagOf(nodes: SwitchoverNodes): Promise<bigint> {
    return this.#onBoth(nodes, async (primary, target) =>
      queryLag(target, await queryWalEnd(primary)),
    );
  }

  /** Throws if the switchover must be refused. */
  async #observe({ from, to }: SwitchoverNodes): Promise<SwitchoverObservations> {
    const { deps, signal } = this.#ports;
    const { primary, target } = await this.#verify({ from, to });
    const standbys = await this.#observeStandbys(from, target);
    this.#verifyCommits(target, standbys);
    const asFailure = (error: unknown) => ({ error: reasonOf(error) });
    const slots = await this.#observeSlots({ from, to }).catch(asFailure);
    const unlogged = await findUnloggedTables(deps, from, signal).catch(asFailure);
    return { primary, target, standbys, slots, unlogged };
  }

  async #findUnloggedDatabases(node: NodeId): Promise<readonly string[]> {
    const { deps, signal } = this.#ports;
    const found = await findUnloggedTables(deps, node, signal).catch(() => []);
    return found.flatMap((each) =>
      "tables" in each && each.hasUnloggedTables ? each.database : [],
    );
  }

  /** A table that was empty in `check`, such as a queue, may have received rows since. */
  async #verifyUnlogged(node: NodeId): Promise<void> {
    const { deps, signal } = this.#ports;
    const losses = unloggedLosses(
      await findUnloggedTables(deps, node, signal, this.#unloggedDatabases),
    );
    if (losses.length > 0) throw new UnloggedDataLoss(losses.join("; "));
  }

  async #observeSlots({ from, to }: SwitchoverNodes): Promise<SwitchoverSlots> {
    const query = (node: NodeId) => this.#on(node, querySlotServer);
    // An unreachable standby has its own warning.
    const others = this.#attachedExcept(to)
      .filter((node) => node !== from)
      .map((node) => query(node).catch(() => []));
    return {
      primary: await query(from),
      target: await query(to),
      others: (await Promise.all(others)).flat(),
      isManaged: this.#ports.deps.config().manage_failover_slots,
    };
  }

  async #observeStandbys(from: NodeId, target: SwitchoverServer) {
    const nodes = this.#allNodes.filter((node) => node !== target.node);
    const attached = this.#attachedExcept(target.node);
    const servers = await this.#queryReachable(nodes);
    const probe = async (backend: Backend) => {
      const isRepointed =
        backend.node === from || this.#ports.deps.config().follow_primary_command === "";
      const blocker = isRepointed ? (await reportOf(backend))?.repointBlocker : undefined;
      if (blocker !== undefined) return blocker;
      // The old primary replicates with the target's credentials.
      const source = backend.node === from ? target : await queryServer(backend);
      return await probeReplication(backend, this.#conninfoFor(backend.node, target.node, source));
    };
    const standbys: FutureStandby[] = [];
    // One at a time, because each probe uses one of the target's max_wal_senders.
    for (const node of nodes) {
      const isAttached = attached.includes(node);
      const server = servers.find((each) => each.node === node);
      const followError = isAttached ? await this.#on(node, probe).catch(reasonOf) : undefined;
      standbys.push({ node, isAttached, server, followError });
    }
    return standbys;
  }

  /** Throws unless enough synchronous standbys can follow the target. */
  #verifyCommits(target: SwitchoverServer, standbys: readonly FutureStandby[]): void {
    const failed = standbys.filter(({ followError }) => followError !== undefined);
    const names = standbys
      .filter((each) => each.isAttached && !failed.includes(each))
      .map(({ node }) => this.#nameOf(node));
    if (canCommit(target, names)) return;
    const reasons = failed.map((standby) => standbyWarning(standby, target));
    throw new Error(`commits would block: ${reasons.join("; ")}`);
  }

  async #handOver({ from, to }: SwitchoverNodes): Promise<void> {
    const journal = await this.#onBoth({ from, to }, async (primary, target) => {
      const { journal } = await queryServer(primary);
      if (journal?.to !== to) throw new Error("another pgpool has rolled it back");
      await terminateClients(primary);
      // Flushes asynchronous commits, and leaves little WAL for the restart to replay.
      await queryRows(primary, "CHECKPOINT");
      // Up to here, a rollback needs no promotion.
      await this.#awaitWalShipped(primary, target);
      await this.#verifyUnlogged(from);
      this.#ports.log.write("LOG", `restarting node ${from} as a standby`);
      await demote(primary, journal);
      return journal;
    });
    const failure = `node ${from} did not restart as a standby`;
    await this.#poll(failure, () => this.#isStandby(from), RESTART_TIMEOUT_MS);
    await this.#onBoth({ from, to }, async (demoted, target) => {
      await reload(target);
      await this.#awaitReplay(demoted, target, await queryWalEnd(demoted));
      if (!canCommit(await queryServer(target), this.#attachedNamesExcept(to)))
        await this.#awaitStreaming(demoted, to);
      // The target runs restore_command only now that it has lost its primary. A promotion would wait for it.
      if (await detectStuckRestore(target, STEP_TIMEOUT_MS))
        throw new Error(`replay on node ${to} waits for restore_command`);
      if (!this.#ports.isLeader()) throw new Error("this pgpool lost leadership");
      await proposePrimary(demoted, journal, to);
    });
  }

  async #isStandby(node: NodeId): Promise<boolean> {
    try {
      return (await this.#on(node, queryServer)).role === "standby";
    } catch (error) {
      // The postmaster keeps listening during the restart.
      if (classifyFailure(error) === "refused") throw error;
      return false;
    }
  }

  async #awaitWalShipped(primary: Backend, target: Backend, isDone = hasReplayed): Promise<void> {
    const lsn = await queryWalEnd(primary);
    await this.#awaitReplay(primary, target, lsn, isDone);
    // Neither server would archive these segments later, which would leave a gap in the archive.
    await this.#poll(`node ${primary.node} did not archive its WAL`, () =>
      hasArchived(primary, lsn),
    );
  }

  async #awaitReplay(source: Backend, target: Backend, lsn: string, isDone = hasReplayed) {
    if (await this.#waitUntil(() => isDone(target, lsn), STEP_TIMEOUT_MS)) return;
    const nodes = { from: source.node, to: target.node };
    throw new Error(lagMessage(nodes, await queryLag(target, lsn), STEP_TIMEOUT_MS));
  }

  async #awaitStreaming(demoted: Backend, to: NodeId): Promise<void> {
    await reload(demoted);
    await this.#poll(
      `node ${demoted.node} is needed as a synchronous standby, but did not connect to node ${to}`,
      async () => (await queryServer(demoted)).isStreaming,
    );
  }

  /** A journal can outlive its switchover, so it is no evidence that the chosen server has all commits. */
  async #complete(nodes: readonly NodeId[]): Promise<Completion | undefined> {
    const { promotion, lastPrimary, lacksCommits, log } = this.#ports;
    const servers = await this.#queryReachable(nodes);
    const step = nextCompletionStep(servers, lastPrimary()?.lineage.timeline ?? 0);
    if (step === undefined) return undefined;
    const { journal } = step;
    const { from, to } = journal;
    switch (step.kind) {
      case "roll_back": {
        const why = await failureOf(() =>
          this.#on(from, (backend) => proposePrimary(backend, journal, from)),
        );
        if (why !== undefined) return this.#wait(journal, why);
        log.write("LOG", `rolling back the switchover to node ${to}`);
        return await this.#complete(nodes);
      }
      case "promote": {
        const refusal = await this.#candidateRefusal(step.node, servers).catch(reasonOf);
        if (refusal !== undefined)
          return this.#wait(journal, `node ${step.node} is not promoted: ${refusal}`);
        const why = step.node === to ? `switchover from node ${from}` : "switchover rollback";
        const primary = await promotion.promote(step.node, why);
        return primary === undefined ? { from, primary } : this.#finish(journal, primary);
      }
      case "finish":
        if (await lacksCommits(step.primary).catch(() => true)) return undefined;
        if (step.wasPromoted) promotion.follow(step.primary);
        return this.#finish(journal, step.primary);
      case "wait":
        return this.#wait(journal, step.why);
    }
  }

  /** Why the standby may lack acknowledged commits. Rejects if it does not respond. */
  async #candidateRefusal(candidate: NodeId, servers: readonly SwitchoverServer[]) {
    const query = (node: NodeId) => this.#on(node, reportOf, PROBE_TIMEOUT_MS);
    const others = servers
      .filter(({ node, role }) => node !== candidate && role === "standby")
      .map(async ({ node }) => {
        const report = await query(node).catch(() => undefined);
        return report === undefined ? [] : [{ ...report, name: `node ${node}` }];
      });
    const standbys = (await Promise.all(others)).flat();
    const report = await query(candidate);
    if (report === undefined) return "its WAL position is unknown";
    const record = this.#ports.lastPrimary();
    const last = record && { ...record.lineage, lsn: record.lsn };
    return missingCommits({ ...report, isCandidate: true }, { last, standbys });
  }

  #wait({ from, to }: Journal, detail: string): Completion {
    if (detail !== this.#lastWaitReason)
      this.#ports.log.write("WARNING", `the switchover to node ${to} is incomplete`, {
        detail,
        hint: INCOMPLETE_HINT,
      });
    this.#lastWaitReason = detail;
    return { from, primary: undefined };
  }

  #finish(journal: Journal, primary: NodeId): Completion {
    this.#lastWaitReason = "";
    this.#cleanup = this.#cleanUp(journal, primary === journal.to ? journal.from : journal.to);
    return { from: journal.from, primary };
  }

  async #cleanUp(journal: Journal, standby: NodeId): Promise<void> {
    const { log, signal } = this.#ports;
    // A detached standby is not repointed, so it still needs its slot.
    const members = new Set([journal.from, journal.to, ...this.#attachedExcept(standby)]);
    const slotFailure = await failureOf(async () => {
      await this.#on(standby, reload);
      // The list may name the slots that are dropped below.
      if (this.#ports.deps.config().manage_failover_slots)
        await this.#on(standby, clearStandbySlots);
      const servers = await this.#queryReachable([...members]);
      // Unused slots would retain WAL forever. After a rollback, only the one from `prepare` is unused.
      const slots = servers
        .filter(({ node }) => standby === journal.from || node === journal.from)
        .map((server) => settingOf(server, "primary_slot_name"));
      await this.#poll(`the replication slots on node ${standby} were not released`, () =>
        this.#on(standby, (backend) => dropSlots(backend, slots)),
      );
    });
    const remove = () => this.#on(journal.from, (backend) => removeJournal(backend, journal));
    const detail = (await failureOf(remove)) ?? slotFailure;
    if (detail !== undefined && !signal.aborted)
      log.write("WARNING", "could not clean up after the switchover", { detail });
  }

  /** Connects `node` to `upstream` with the credentials of `source`. */
  #conninfoFor(node: NodeId, upstream: NodeId, source: SwitchoverServer): Conninfo {
    const { backends } = this.#ports.deps.config();
    const { hostname = "", port = 0 } = backends[upstream] ?? {};
    const conninfo = new Map(parseConninfo(settingOf(source, "primary_conninfo")));
    conninfo.set("application_name", this.#nameOf(node));
    return withServerAddress(conninfo, hostname, port);
  }

  get #allNodes(): readonly NodeId[] {
    const { backends } = this.#ports.deps.config();
    return backends.filter(isUsed).map(({ id }) => id);
  }

  #attachedNamesExcept(node: NodeId): readonly string[] {
    return this.#attachedExcept(node).map((id) => this.#nameOf(id));
  }

  #attachedExcept(node: NodeId): readonly NodeId[] {
    const { nodes } = this.#ports.state();
    return nodes.filter((each) => isLive(each) && each.id !== node).map(({ id }) => id);
  }

  #nameOf(node: NodeId): string {
    return this.#ports.deps.config().backends[node]?.application_name ?? "";
  }

  async #queryReachable(nodes: readonly NodeId[]): Promise<readonly SwitchoverServer[]> {
    const servers = nodes.map((node) =>
      this.#on(node, queryServer, PROBE_TIMEOUT_MS).catch(() => []),
    );
    return (await Promise.all(servers)).flat();
  }

  #on<T>(node: NodeId, run: (backend: Backend) => Promise<T>, timeoutMs = STEP_TIMEOUT_MS) {
    const { deps, signal } = this.#ports;
    return withBackend(deps, node, promotionLogin(deps.config()), { timeoutMs, signal }, run);
  }

  /** Steps share their connections, because each login prolongs the write interruption. */
  #onBoth<T>({ from, to }: SwitchoverNodes, run: (from: Backend, to: Backend) => Promise<T>) {
    const withTarget = (first: Backend) =>
      this.#on(to, (second) => run(first, second), PHASE_TIMEOUT_MS);
    return this.#on(from, withTarget, PHASE_TIMEOUT_MS);
  }

  async #poll(failure: string, isDone: () => Promise<boolean>, timeoutMs = STEP_TIMEOUT_MS) {
    if (!(await this.#waitUntil(isDone, timeoutMs)))
      throw new Error(`${failure} within ${timeoutMs / 1000} s`);
  }

  async #waitUntil(isDone: () => Promise<boolean>, timeoutMs: number): Promise<boolean> {
    const { signal } = this.#ports;
    const deadline = performance.now() + timeoutMs;
    while (!(await isDone())) {
      if (performance.now() >= deadline) return false;
      await sleep(POLL_MS, signal);
      signal.throwIfAborted();
    }
    return true;
  }
}

class UnloggedDataLoss extends Error {}

async function failureOf(run: () => Promise<void>): Promise<string | undefined> {
  try {
    await run();
    return undefined;
  } catch (error) {
    return explain(error);
  }
}

function explain(error: unknown): string {
  const isDenied = error instanceof BackendRefused && error.code === INSUFFICIENT_PRIVILEGE;
  return isDenied ? `recovery_user must be a superuser: ${reasonOf(error)}` : reasonOf(error);
}
