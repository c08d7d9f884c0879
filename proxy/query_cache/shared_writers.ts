/**
 * Counts, per dependency in memcached, the pgpools with active writers. A killed pgpool never
 * decrements, so each counter covers one time period, and active writers also increment the next.
 */
import type { Clock } from "../../core/base/ports.ts";
import type { VersionedDependency } from "./cached_database.ts";
import type { SharedStore } from "./shared_store.ts";

const PERIOD_MS = 20_000;
const TTL_SECONDS = (4 * PERIOD_MS) / 1000;
/** How often `renew` must be called, well before half a period is over. */
export const RENEW_MS = PERIOD_MS / 4;

type Writing = { count: number; readonly keys: Set<string> };

export class SharedWriters {
  readonly #client: SharedStore;
  readonly #clock: Clock;
  readonly #keyOf: (name: string) => string;
  readonly #writing = new Map<VersionedDependency, Writing>();

  /** `clock` is the wall clock. Skew between pgpools must be under half a period. */
  constructor(client: SharedStore, clock: Clock, keyOf: (name: string) => string) {
    this.#client = client;
    this.#clock = clock;
    this.#keyOf = keyOf;
  }

  /** The counter key for the current period. */
  key({ path }: VersionedDependency): string {
    return this.#keyOf(`${Math.floor(this.#clock() / PERIOD_MS)} ${path}`);
  }

  get isEmpty(): boolean {
    return this.#writing.size === 0;
  }

  /** Increments the counters. Rejects when that fails, and then none is incremented. */
  async enter(targets: readonly VersionedDependency[]): Promise<void> {
    for (const target of targets) {
      const writing = this.#writing.get(target) ?? { count: 0, keys: new Set() };
      writing.count++;
      this.#writing.set(target, writing);
    }
    try {
      await this.#incrementAll();
    } catch (error) {
      this.leave(targets);
      throw error;
    }
  }

  /** Unregisters locally. Pass the returned keys to `release` to update memcached. */
  leave(targets: readonly VersionedDependency[]): readonly string[] {
    return targets.flatMap((target) => {
      const writing = this.#writing.get(target);
      if (writing === undefined || --writing.count > 0) return [];
      this.#writing.delete(target);
      return [...writing.keys];
    });
  }

  async release(keys: readonly string[]): Promise<void> {
    await Promise.all(keys.map((key) => this.#client.count(key, -1, TTL_SECONDS)));
  }

  /** Must be called every `RENEW_MS` while there are writers. */
  renew(): Promise<void> {
    return this.#incrementAll();
  }

  async #incrementAll(): Promise<void> {
    await Promise.all(
      [...this.#writing].map(([target, writing]) => this.#increment(target, writing)),
    );
  }

  /** Increments the counters of this period and the nearest other one, since the clocks may differ. */
  async #increment({ path }: VersionedDependency, { keys }: Writing): Promise<void> {
    const now = this.#clock() / PERIOD_MS;
    const period = Math.floor(now);
    const nearest = now - period < 0.5 ? period - 1 : period + 1;
    const missing = [period, nearest]
      .map((each) => this.#keyOf(`${each} ${path}`))
      .filter((key) => !keys.has(key));
    for (const key of missing) keys.add(key);
    await Promise.all(missing.map((key) => this.#client.count(key, 1, TTL_SECONDS)));
  }
}
