/** Checks the servers for lock chains while statements are slow, and logs each head once. */
import { type ClusterState, isLive, type NodeId } from "../../../core/base/state.ts";
import {
  describeChain,
  fixOf,
  type LockReport,
} from "../../../core/failover/diagnosis/lock_chains.ts";
import { type ProbeDeps, reasonOf, withBackend } from "../../server/connection.ts";
import { type RelationNames, readLockReport, traceToPrimary } from "./lock_queries.ts";
import { srCheckLogin } from "./probes.ts";

const TIMEOUT_MS = 6000;
/** The delay after a check that found a chain. */
const INCIDENT_INTERVAL_MS = 2000;
/** The delay after any other check, if another statement has become slow since. */
const NEW_SLOW_INTERVAL_MS = 5000;
/** The delay otherwise. A long query is probably just slow. */
const SAME_SLOW_INTERVAL_MS = 30_000;
/** A migration that retries with lock_timeout meets the same head again. */
const LOGGED_TTL_MS = 10 * 60_000;

export type LockMonitorOptions = {
  readonly deps: ProbeDeps;
  readonly state: () => ClusterState;
  readonly clock: () => number;
  readonly signal: AbortSignal;
  /** Replaces the queries, in tests. */
  readonly read?: (node: NodeId) => Promise<LockReport>;
};

export class LockMonitor {
  readonly #options: LockMonitorOptions;
  readonly #reports = new Map<NodeId, LockReport>();
  readonly #names: RelationNames = new Map();
  /** When the subject of each log message was last seen. */
  readonly #logged = new Map<string, number>();
  #running: Promise<void> | undefined;
  #startedAt = Number.NEGATIVE_INFINITY;
  #endedAt = Number.NEGATIVE_INFINITY;

  constructor(options: LockMonitorOptions) {
    this.#options = options;
  }

  /** Undefined unless the node was checked since statements became slow. */
  reportOf(node: NodeId): LockReport | undefined {
    return this.#reports.get(node);
  }

  /** Call once a second with the time since a statement last became slow, if any still is. */
  tick(newestSlowMs: number | undefined): void {
    if (this.#running !== undefined) return;
    if (newestSlowMs === undefined) {
      this.#reports.clear();
      this.#names.clear();
      return;
    }
    const now = this.#options.clock();
    const hasNewSlow = now - newestSlowMs > this.#startedAt || this.#reports.size === 0;
    const quietMs = hasNewSlow ? NEW_SLOW_INTERVAL_MS : SAME_SLOW_INTERVAL_MS;
    if (now - this.#endedAt >= (this.#hasChains ? INCIDENT_INTERVAL_MS : quietMs))
      void this.check();
  }

  /** Checks all live nodes now, or joins the check in progress. Never rejects. */
  check(): Promise<void> {
    this.#running ??= this.#checkAll().finally(() => {
      this.#running = undefined;
    });
    return this.#running;
  }

  get #hasChains(): boolean {
    return this.#reports.values().some(({ chains }) => chains.length > 0);
  }

  async #checkAll(): Promise<void> {
    const { state, clock } = this.#options;
    this.#startedAt = clock();
    for (const [key, at] of this.#logged)
      if (this.#startedAt - at > LOGGED_TTL_MS) this.#logged.delete(key);
    const live = state()
      .nodes.filter(isLive)
      .map(({ id }) => id);
    for (const node of this.#reports.keys()) if (!live.includes(node)) this.#reports.delete(node);
    await Promise.all(live.map(async (node) => this.#reports.set(node, await this.#check(node))));
    if (!this.#hasChains) this.#names.clear();
    this.#endedAt = clock();
  }

  async #check(node: NodeId): Promise<LockReport> {
    const { deps, signal, read = (id) => this.#read(id) } = this.#options;
    if (deps.config().sr_check_user === "")
      return { chains: [], error: "sr_check_user is not set" };
    const report = await read(node).catch(
      (error: unknown): LockReport => ({ chains: [], error: reasonOf(error) }),
    );
    if (signal.aborted) return { chains: [], error: "pgpool is stopping" };
    if (report.error !== undefined && this.#isNew(`${node}`))
      deps.log.write("LOG", `could not check for lock waits on node ${node}`, {
        detail: report.error,
      });
    for (const chain of report.chains) {
      const { transaction, awaitsStandby } = chain.session ?? {};
      if (this.#isNew(`${node} ${chain.pid} ${transaction} ${awaitsStandby}`))
        deps.log.write("WARNING", describeChain(`node ${node}`, chain), {
          hint: fixOf(chain).join("\n"),
        });
    }
    return report;
  }

  async #read(node: NodeId): Promise<LockReport> {
    const { deps, signal, state } = this.#options;
    signal.throwIfAborted();
    const limit = { timeoutMs: TIMEOUT_MS, signal };
    const report = await withBackend(deps, node, srCheckLogin(deps.config()), limit, (server) =>
      readLockReport(deps, server, signal, this.#names),
    );
    return await traceToPrimary(deps, report, state().primary, signal);
  }

  #isNew(subject: string): boolean {
    const isNew = !this.#logged.has(subject);
    this.#logged.set(subject, this.#options.clock());
    return isNew;
  }
}
