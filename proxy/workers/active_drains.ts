/** Active drains and quiesces, applied to all workers including those started later. */

import { withTimeoutOr } from "../../core/base/timer.ts";
import type { Drained } from "../../core/failover/transitions/control.ts";
import type { DrainHandle } from "./rpc_api.ts";
import type { WorkerProcess } from "./worker_process.ts";

type ActiveDrain = {
  readonly begin: (worker: WorkerProcess) => Promise<DrainHandle>;
  readonly ids: Map<WorkerProcess, number>;
};

export class ActiveDrains {
  readonly #drains = new Set<ActiveDrain>();

  applyTo(worker: WorkerProcess): void {
    for (const drain of this.#drains) void this.#join(drain, worker);
  }

  /** A worker that times out counts as not empty. */
  async add(
    workers: readonly WorkerProcess[],
    begin: ActiveDrain["begin"],
    timeoutMs = Infinity,
  ): Promise<Drained> {
    const drain: ActiveDrain = { begin, ids: new Map() };
    this.#drains.add(drain);
    const responses = Promise.all(workers.map((worker) => this.#join(drain, worker)));
    const empty = await withTimeoutOr(responses, timeoutMs, [false]);
    return {
      empty: !empty.includes(false),
      release: () => {
        this.#drains.delete(drain);
        for (const [{ calls }, id] of drain.ids) calls.notify("release", id);
      },
    };
  }

  /** Resolves to false if clients remain. */
  async #join(drain: ActiveDrain, worker: WorkerProcess): Promise<boolean> {
    try {
      const { id, empty } = await drain.begin(worker);
      if (this.#drains.has(drain)) drain.ids.set(worker, id);
      else worker.calls.notify("release", id);
      return empty;
    } catch {
      return true; // the worker exited, so it has no clients
    }
  }
}
