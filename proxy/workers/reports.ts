/** The last reports of all workers, and the counts of workers that have ended. */
import { formerReport, type WorkerReport } from "../../core/admin/joined_view.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Reporter = Pick<WorkerProcess, "calls">;

/** After this time without an answer, the last report of a worker is used. */
const PATIENCE_MS = 500;

export class Reports {
  readonly #workers: () => readonly Reporter[];
  readonly #last = new Map<Reporter, WorkerReport>();
  /** What each worker has told by itself, for the case that it dies. */
  readonly #counts = new Map<Reporter, WorkerReport>();
  /** The joined report of all workers that have ended; empty when there are none. */
  #former: readonly WorkerReport[] = [];
  /** Workers that wait for an answer themselves. Their report came with the request. */
  readonly #asking = new Set<Reporter>();
  /** Workers whose answer is overdue. They are not asked again until it comes, since a SHOW blocks its own worker. */
  readonly #late = new WeakSet<Reporter>();
  readonly #onTold = new Map<Reporter, Set<() => void>>();

  constructor(workers: () => readonly Reporter[]) {
    this.#workers = workers;
  }

  get all(): readonly WorkerReport[] {
    return [...this.#former, ...this.#last.values()];
  }

  async refresh(): Promise<void> {
    await Promise.all(this.#workers().map((worker) => this.#ask(worker)));
  }

  /** All reports, for a worker that has sent its own and is blocked until it gets them. */
  async with(worker: Reporter, report: WorkerReport): Promise<readonly WorkerReport[]> {
    this.#last.set(worker, report);
    this.#asking.add(worker);
    for (const tell of this.#onTold.get(worker) ?? []) tell();
    await this.refresh();
    this.#asking.delete(worker);
    return this.all;
  }

  async #ask(worker: Reporter): Promise<void> {
    if (this.#asking.has(worker) || this.#late.has(worker)) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const waiting = this.#onTold.get(worker) ?? new Set();
    this.#onTold.set(worker, waiting);
    waiting.add(resolve);
    const timer = setTimeout(() => {
      this.#late.add(worker);
      resolve();
    }, PATIENCE_MS);
    worker.calls.ask("report", []).then((report) => {
      this.#late.delete(worker);
      if (this.#workers().includes(worker)) this.#last.set(worker, report);
      resolve();
    }, resolve);
    await promise;
    clearTimeout(timer);
    waiting.delete(resolve);
  }

  noteCounts(worker: Reporter, counts: WorkerReport): void {
    this.#counts.set(worker, counts);
  }

  /** The worker has ended. Its last counts are kept. */
  forget(worker: Reporter): void {
    // They come by different sockets, so the processor time tells which is later.
    const [last] = [this.#last.get(worker), this.#counts.get(worker)]
      .filter((report) => report !== undefined)
      .sort((a, b) => b.usage.cpuSeconds - a.usage.cpuSeconds);
    this.#last.delete(worker);
    this.#counts.delete(worker);
    this.#onTold.delete(worker);
    if (last !== undefined) this.#former = [formerReport([...this.#former, last])];
  }
}
