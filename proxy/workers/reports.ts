/** The latest worker reports, and the counters of exited workers. */
import { formerReport, type WorkerReport } from "../../core/admin/joined_view.ts";
import type { Detail } from "./report.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Reporter = Pick<WorkerProcess, "calls">;

/** On timeout, the worker's previous report is used. */
const PATIENCE_MS = 500;

export class Reports {
  readonly #full: Gathering;
  readonly #brief: Gathering;
  /** Counters pushed by each worker, in case it crashes. */
  readonly #counts = new Map<Reporter, WorkerReport>();
  /** The merged report of exited workers; empty if none. */
  #former: readonly WorkerReport[] = [];

  constructor(workers: () => readonly Reporter[]) {
    this.#full = new Gathering(workers, "full");
    this.#brief = new Gathering(workers, "brief");
  }

  get all(): readonly WorkerReport[] {
    return [...this.#former, ...this.#full.last.values()];
  }

  refresh(): Promise<void> {
    return this.#full.refresh();
  }

  /**
   * Collects all reports for a blocked worker. Its full report also serves as a brief one, so that
   * two workers cannot deadlock.
   */
  async with(
    worker: Reporter,
    report: WorkerReport,
    detail: Detail,
  ): Promise<readonly WorkerReport[]> {
    const wanted = detail === "full" ? this.#full : this.#brief;
    wanted.told(worker, report);
    this.#brief.told(worker, { ...report, places: [], sharingClients: [] });
    await wanted.refresh();
    for (const { asking } of [wanted, this.#brief]) asking.delete(worker);
    return [...this.#former, ...wanted.last.values()];
  }

  noteCounts(worker: Reporter, counts: WorkerReport): void {
    this.#counts.set(worker, counts);
  }

  /** Retains the worker's last counters. */
  forget(worker: Reporter): void {
    const sources = [this.#full.last, this.#brief.last, this.#counts];
    // Reports arrive on different sockets, so order them by CPU time.
    const [last] = sources
      .flatMap((source) => source.get(worker) ?? [])
      .sort((a, b) => b.usage.cpuSeconds - a.usage.cpuSeconds);
    for (const source of sources) source.delete(worker);
    if (last !== undefined) this.#former = [formerReport([...this.#former, last])];
  }
}

/** Collects reports at one detail level. */
class Gathering {
  readonly #workers: () => readonly Reporter[];
  readonly #detail: Detail;
  readonly last = new Map<Reporter, WorkerReport>();
  /** Workers blocked on a request, which included their report. */
  readonly asking = new Set<Reporter>();
  /** Not queried again until they respond, since SHOW blocks the requesting worker. */
  readonly #late = new WeakSet<Reporter>();
  readonly #onTold = new WeakMap<Reporter, Set<() => void>>();

  constructor(workers: () => readonly Reporter[], detail: Detail) {
    this.#workers = workers;
    this.#detail = detail;
  }

  async refresh(): Promise<void> {
    await Promise.all(this.#workers().map((worker) => this.#ask(worker)));
  }

  told(worker: Reporter, report: WorkerReport): void {
    // A request may be read after its worker has exited.
    if (this.#workers().includes(worker)) this.last.set(worker, report);
    this.asking.add(worker);
    for (const tell of this.#onTold.get(worker) ?? []) tell();
  }

  async #ask(worker: Reporter): Promise<void> {
    if (this.asking.has(worker) || this.#late.has(worker)) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const waiting = this.#onTold.get(worker) ?? new Set();
    this.#onTold.set(worker, waiting);
    waiting.add(resolve);
    const timer = setTimeout(() => {
      this.#late.add(worker);
      resolve();
    }, PATIENCE_MS);
    worker.calls.ask("report", [this.#detail]).then((report) => {
      this.#late.delete(worker);
      if (this.#workers().includes(worker)) this.last.set(worker, report);
      resolve();
    }, resolve);
    await promise;
    clearTimeout(timer);
    waiting.delete(resolve);
  }
}
