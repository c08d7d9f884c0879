/**
 * An observer (../election/observation.ts) of an etcd-backed cluster. Applies each new backend
 * status and records its revision under a separate lease, so that the leader can wait for it.
 */

import { setTimeout as delay } from "node:timers/promises";
import type { ApplyStatus } from "../election/observation.ts";
import type { EtcdClient } from "./client.ts";
import { type Observed, observeStore } from "./detachment.ts";
import type { MemberRules } from "./member.ts";
import { type Change, KEYS, type ObserverRecord, type Store, storeOf } from "./store.ts";

/** Lease renewal interval and retry delay. */
const POLL_MS = 500;

export class EtcdObserver {
  readonly #client: EtcdClient;
  readonly #rules: MemberRules;
  #lease: string | undefined;
  #changed = Promise.withResolvers<void>();

  constructor(client: EtcdClient, rules: MemberRules) {
    this.#client = client;
    this.#rules = rules;
  }

  /** Runs until `signal` aborts. Never rejects. */
  async observe(start: Observed, adopt: ApplyStatus, signal: AbortSignal): Promise<void> {
    void this.#client.watch(() => this.#changed.resolve(), signal);
    void this.#keepLeaseAlive(signal);
    let observed = start;
    let store: Store | undefined;
    while (!signal.aborted) {
      this.#changed = Promise.withResolvers();
      store = await this.#read(this.#changesOf(store, observed));
      if (store !== undefined && !signal.aborted) {
        const [next, status] = observeStore(observed, store, this.#rules.self.id);
        if (status !== undefined) await adopt(status);
        observed = next;
        if (this.#changesOf(store, observed).length > 0) continue;
      }
      await Promise.race([this.#changed.promise, delay(POLL_MS, undefined, { ref: false })]);
    }
  }

  /** Deletes the record. Rejects if etcd is unreachable. */
  async leave(): Promise<void> {
    if (this.#lease !== undefined) await this.#client.revoke(this.#lease);
  }

  async #keepLeaseAlive(signal: AbortSignal): Promise<void> {
    const { leaseSeconds: seconds } = this.#rules;
    while (!signal.aborted) {
      const lease = this.#lease;
      const response = await this.#client.send(
        lease === undefined ? { kind: "grant", seconds } : { kind: "renew", lease },
      );
      if (response.kind === "renewed" && response.seconds === 0) this.#lease = undefined;
      if (response.kind === "granted") {
        this.#lease = response.lease;
        this.#changed.resolve();
      }
      await delay(POLL_MS, undefined, { ref: false });
    }
  }

  /** Empty without a store, so a failed write is followed by a plain read. */
  #changesOf(store: Store | undefined, { adopted: revision }: Observed): readonly Change[] {
    const lease = this.#lease;
    if (store === undefined || lease === undefined) return [];
    const { nodeName } = this.#rules.self;
    const key = KEYS.observer(lease);
    if (store.observers.some((each) => each.key === key && each.revision === revision)) return [];
    const value = JSON.stringify({ nodeName, revision } satisfies ObserverRecord);
    return [{ kind: "put", key, value, lease }];
  }

  async #read(changes: readonly Change[]): Promise<Store | undefined> {
    const response = await this.#client.send({ kind: "write", conditions: [], changes });
    return response.kind === "written" ? storeOf(response.contents) : undefined;
  }
}
