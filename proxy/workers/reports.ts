/** The latest worker reports, and the counters of exited workers. */
import { mergeStatements } from "../../core/reports/view/merged_statements.ts";
import { exitedWorkersReport, type WorkerReport } from "../../core/reports/view/merged_view.ts";
import type { StatementView } from "../../core/reports/view/view.ts";
import type { AllReports, ReportRequest } from "./rpc_api.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Reporter = Pick<WorkerProcess, "calls">;

/** On timeout, the worker's previous report is used. */
const TIMEOUT_MS = 500;

export class Reports {
  readonly #full: ReportCollector<WorkerReport>;
  readonly #brief: ReportCollector<WorkerReport>;
  readonly #statements: ReportCollector<readonly StatementView[]>;
  /** Counters pushed by each worker, in case it crashes. */
  readonly #counts = new Map<Reporter, WorkerReport>();
  /** The merged report of exited workers; empty if none. */
  #exited: readonly WorkerReport[] = [];

  constructor(workers: () => readonly Reporter[]) {
    this.#full = new ReportCollector(workers, ({ calls }) => calls.call("report", ["full"]));
    this.#brief = new ReportCollector(workers, ({ calls }) => calls.call("report", ["brief"]));
    this.#statements = new ReportCollector(workers, ({ calls }) => calls.call("statements", []));
  }

  get all(): readonly WorkerReport[] {
    return [...this.#exited, ...this.#full.last.values()];
  }

  refresh(): Promise<void> {
    return this.#full.refresh();
  }

  async statements(): Promise<readonly StatementView[]> {
    await this.#statements.refresh();
    return mergeStatements([...this.#statements.last.values()].flat());
  }

  /**
   * Call after notifying the workers of a reset. They handle messages in order, so their responses
   * confirm it.
   */
  async confirmStatementsReset(): Promise<void> {
    this.#statements.last.clear();
    await this.#statements.refresh();
  }

  /**
   * Collects all reports for a blocked worker. Its full report also serves as a brief one, so that
   * two workers cannot deadlock.
   */
  async collectFor(
    worker: Reporter,
    { report, detail, statements: own }: Omit<ReportRequest, "user">,
  ): Promise<Pick<AllReports, "reports" | "statements">> {
    const collector = detail === "full" ? this.#full : this.#brief;
    collector.onReport(worker, report);
    this.#brief.onReport(worker, { ...report, slots: [], pooledClients: [] });
    if (own !== undefined) this.#statements.onReport(worker, own);
    const [statements = []] = await Promise.all([own && this.statements(), collector.refresh()]);
    for (const { blocked } of [collector, this.#brief, this.#statements]) blocked.delete(worker);
    return { reports: [...this.#exited, ...collector.last.values()], statements };
  }

  recordCounts(worker: Reporter, counts: WorkerReport): void {
    this.#counts.set(worker, counts);
  }

  /** Retains the worker's last counters. */
  onWorkerExit(worker: Reporter): void {
    const sources = [this.#full.last, this.#brief.last, this.#counts];
    // Reports arrive on different sockets, so order them by CPU time.
    const [last] = sources
      .flatMap((source) => source.get(worker) ?? [])
      .sort((a, b) => b.usage.cpuSeconds - a.usage.cpuSeconds);
    for (const source of sources) source.delete(worker);
    this.#statements.last.delete(worker);
    if (last !== undefined) this.#exited = [exitedWorkersReport([...this.#exited, last])];
  }
}

/** Collects one kind of report. */
class ReportCollector<Report> {
  readonly #workers: () => readonly Reporter[];
  readonly #fetch: (worker: Reporter) => Promise<Report>;
  readonly last = new Map<Reporter, Report>();
  /** Workers blocked on a request, which included their report. */
  readonly blocked = new Set<Reporter>();
  /** Not queried again until they respond, since SHOW blocks the requesting worker. */
  readonly #overdue = new WeakSet<Reporter>();
  readonly #waiters = new WeakMap<Reporter, Set<() => void>>();

  constructor(workers: () => readonly Reporter[], fetch: (worker: Reporter) => Promise<Report>) {
    this.#workers = workers;
    this.#fetch = fetch;
  }

  async refresh(): Promise<void> {
    await Promise.all(this.#workers().map((worker) => this.#request(worker)));
  }

  onReport(worker: Reporter, report: Report): void {
    // A request may be read after its worker has exited.
    if (this.#workers().includes(worker)) this.last.set(worker, report);
    this.blocked.add(worker);
    for (const wake of this.#waiters.get(worker) ?? []) wake();
  }

  async #request(worker: Reporter): Promise<void> {
    if (this.blocked.has(worker) || this.#overdue.has(worker)) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const waiting = this.#waiters.get(worker) ?? new Set();
    this.#waiters.set(worker, waiting);
    waiting.add(resolve);
    const timer = setTimeout(() => {
      this.#overdue.add(worker);
      resolve();
    }, TIMEOUT_MS);
    this.#fetch(worker).then((report) => {
      this.#overdue.delete(worker);
      if (this.#workers().includes(worker)) this.last.set(worker, report);
      resolve();
    }, resolve);
    await promise;
    clearTimeout(timer);
    waiting.delete(resolve);
  }
}
