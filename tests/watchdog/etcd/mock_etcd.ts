/** A mock etcd: a single store with serial transactions and leases. */

import type { Contents, StoreRequest, StoreResponse } from "../../../watchdog/etcd/store.ts";
import type { VirtualTime } from "../simulation/time.ts";

type Record = {
  readonly value: string;
  readonly modified: number;
  readonly lease: string | undefined;
};
type Lease = { readonly seconds: number; until: number };

export class MockEtcd {
  readonly #time: VirtualTime;
  readonly #changed: () => void;
  readonly #records = new Map<string, Record>();
  readonly #leases = new Map<string, Lease>();
  #revision = 1;
  #granted = 0;
  /** No majority of its members: nothing is answered, and no lease ends. */
  isDown = false;

  constructor(time: VirtualTime, changed: () => void) {
    this.#time = time;
    this.#changed = changed;
  }

  /** Undefined: no answer ever comes. */
  responseTo(request: StoreRequest): StoreResponse | undefined {
    if (this.isDown) return undefined;
    this.expire();
    switch (request.kind) {
      case "grant": {
        const lease = String(++this.#granted);
        const { seconds } = request;
        this.#leases.set(lease, { seconds, until: this.#time.now + seconds * 1000 });
        return { kind: "granted", lease, seconds };
      }
      case "renew": {
        const lease = this.#leases.get(request.lease);
        if (lease === undefined) return { kind: "renewed", seconds: 0 };
        lease.until = this.#time.now + lease.seconds * 1000;
        return { kind: "renewed", seconds: lease.seconds };
      }
      case "write":
        return this.#write(request);
    }
  }

  #write({ conditions, changes }: Extract<StoreRequest, { kind: "write" }>): StoreResponse {
    const isDone = conditions.every(
      ({ key, modified }) => (this.#records.get(key)?.modified ?? 0) === modified,
    );
    if (!isDone) return { kind: "written", isDone, contents: this.contents };
    const isLeased = changes.every(
      (change) =>
        change.kind === "delete" || change.lease === undefined || this.#leases.has(change.lease),
    );
    if (!isLeased) return { kind: "failed", why: "etcdserver: requested lease not found" };
    if (changes.length > 0) this.#revision++;
    for (const change of changes) {
      if (change.kind === "delete") this.#records.delete(change.key);
      else {
        const { value, lease } = change;
        this.#records.set(change.key, { value, lease, modified: this.#revision });
      }
    }
    if (changes.length > 0) this.#changed();
    return { kind: "written", isDone, contents: this.contents };
  }

  get contents(): Contents {
    const entries = [...this.#records].map(([key, { value, modified }]) => ({
      key,
      value,
      modified,
    }));
    return { revision: this.#revision, entries };
  }

  has(key: string): boolean {
    return this.#records.has(key);
  }

  recordOf(key: string): Record | undefined {
    return this.#records.get(key);
  }

  /** It has been recreated from a copy, whose leases have ended meanwhile. */
  setBack({ revision, entries }: Contents): void {
    this.#revision = revision;
    this.#records.clear();
    this.#leases.clear();
    for (const { key, value, modified } of entries) {
      const isLeased = /^(leader|nodes\/|held\/|orders\/|recovery|following)/.test(key);
      if (!isLeased) this.#records.set(key, { value, modified, lease: undefined });
    }
  }

  revoke(lease: string): void {
    if (!this.#leases.delete(lease)) return;
    const keys = [...this.#records].filter(([, record]) => record.lease === lease);
    if (keys.length === 0) return;
    this.#revision++;
    for (const [key] of keys) this.#records.delete(key);
    this.#changed();
  }

  /** What nobody has renewed. */
  expire(): void {
    if (this.isDown) return;
    for (const [lease, { until }] of this.#leases) {
      if (this.#time.now >= until) this.revoke(lease);
    }
  }

  /** A new leader of etcd gives every lease its whole time once more. */
  comeBack(): void {
    this.isDown = false;
    for (const lease of this.#leases.values()) lease.until = this.#time.now + lease.seconds * 1000;
  }
}
