/**
 * Invariant: a backend detached in etcd is attached only by an operator, never by a leader with
 * stale state.
 */

import { type BackendsRecord, KEYS } from "../../../watchdog/etcd/store.ts";
import type { EtcdSimulator } from "./simulator.ts";

export class Attachments {
  readonly #deps: EtcdSimulator;
  #modified = 0;
  #statuses: readonly number[] = [];
  constructor(sim: EtcdSimulator) {
    this.#deps = sim;
  }

  /** @throws Error that says who has attached what */
  check(): void {
    const { etcd } = this.#deps;
    const entry = etcd.recordOf(KEYS.backends);
    if (entry === undefined || entry.modified === this.#modified) return;
    this.#modified = entry.modified;
    this.#compare(JSON.parse(entry.value) as BackendsRecord);
  }

  #compare({ statuses, nodeName }: BackendsRecord): void {
    const { hosts, failovers } = this.#deps;
    const writer = hosts.find(({ rules }) => rules.self.nodeName === nodeName);
    const before = this.#statuses;
    this.#statuses = statuses;
    if (writer === undefined || !before.some((status) => status !== 3)) return;
    for (const [backend, status] of statuses.entries()) {
      if (before[backend] !== 3 || status === 3) continue;
      const incident = this.#deps.incidentOf(backend);
      const isDetached = failovers.some(
        (each) => each.backend === backend && each.incident === incident,
      );
      if (isDetached) throw new Error(`n${writer.id} attaches backend ${backend} by itself`);
    }
  }
}
