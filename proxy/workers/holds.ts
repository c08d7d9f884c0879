/** The drains and quiet periods that hold in all workers, also in those that start meanwhile. */
import type { Drained } from "../../core/cluster/control.ts";
import { inTimeOr } from "../util/in_time.ts";
import type { Held } from "./duties.ts";
import type { WorkerProcess } from "./worker_process.ts";

type Hold = {
  readonly begin: (worker: WorkerProcess) => Promise<Held>;
  readonly ids: Map<WorkerProcess, number>;
};

export class Holds {
  readonly #holds = new Set<Hold>();

  repeatFor(worker: WorkerProcess): void {
    for (const hold of this.#holds) void this.#join(hold, worker);
  }

  /** A worker that has not answered after `limitMs` counts as one with clients. */
  async add(
    workers: readonly WorkerProcess[],
    begin: Hold["begin"],
    limitMs = Infinity,
  ): Promise<Drained> {
    const hold: Hold = { begin, ids: new Map() };
    this.#holds.add(hold);
    const answers = Promise.all(workers.map((worker) => this.#join(hold, worker)));
    const empty = await inTimeOr(answers, limitMs, [false]);
    return {
      empty: !empty.includes(false),
      release: () => {
        this.#holds.delete(hold);
        for (const [{ calls }, id] of hold.ids) calls.tell("release", id);
      },
    };
  }

  /** Resolves to false when clients were still there at the end. */
  async #join(hold: Hold, worker: WorkerProcess): Promise<boolean> {
    try {
      const { id, empty } = await hold.begin(worker);
      if (this.#holds.has(hold)) hold.ids.set(worker, id);
      else worker.calls.tell("release", id);
      return empty;
    } catch {
      return true; // it has ended, and its clients with it
    }
  }
}
