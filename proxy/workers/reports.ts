/** The last reports of all workers, and the counts of workers that have ended. */
import { formerReport, type WorkerReport } from "../../core/admin/joined_view.ts";
import type { Detail } from "./report.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Reporter = Pick<WorkerProcess, "calls">;

/** After this time without an answer, the last report of a worker is used. */
const PATIENCE_MS = 500;

export class Reports {
  readonly #full: Gathering;
  readonly #brief: Gathering;
  /** What each worker has told by itself, for the case that it dies. */
  readonly #counts = new Map<Reporter, WorkerReport>();
  /** The joined report of all workers that have ended; empty when there are none. */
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
   * All reports, for a worker that has sent its own and is blocked until it gets them. A full report also serves as a
   * brief one, so no two workers wait for each other.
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

  /** The worker has ended. Its last counts are kept. */
  forget(worker: Reporter): void {
    const sources = [this.#full.last, this.#brief.last, this.#counts];
    // They come by different sockets, so the processor time tells which is later.
    const [last] = sources
      .flatMap((source) => source.get(worker) ?? [])
      .sort((a, b) => b.usage.cpuSeconds - a.usage.cpuSeconds);
    for (const source of sources) source.delete(worker);
    if (last !== undefined) this.#former = [formerReport([...this.#former, last])];
  }
}

/** Asks the workers for reports of one detail. */
class Gathering {
  readonly #workers: () => readonly Reporter[];
  readonly #detail: Detail;
  readonly last = new Map<Reporter, WorkerReport>();
  /** Workers that wait for an answer themselves. Their report came with the request. */
  readonly asking = new Set<Reporter>();
  /** Workers whose answer is overdue. They are not asked again until it comes, since a SHOW blocks its own worker. */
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
    // The request of a worker may be read after its end.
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
