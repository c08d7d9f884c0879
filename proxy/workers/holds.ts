/** Active drains and quiesces, applied to all workers including those started later. */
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

  /** A worker that times out counts as not empty. */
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

  /** Resolves to false if clients remain. */
  async #join(hold: Hold, worker: WorkerProcess): Promise<boolean> {
    try {
      const { id, empty } = await hold.begin(worker);
      if (this.#holds.has(hold)) hold.ids.set(worker, id);
      else worker.calls.tell("release", id);
      return empty;
    } catch {
      return true; // the worker exited, so it has no clients
    }
  }
}
