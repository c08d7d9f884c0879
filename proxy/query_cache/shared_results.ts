/**
 * Results in memcached, shared between pgpools and across restarts. (Pgpool-II stores dependencies
 * in files under memqcache_oiddir.)
 *
 * Each dependency has a random 16-byte stamp. A result records the stamps from when its query was
 * sent and is valid while they match. An evicted stamp is regenerated, which invalidates its
 * results. A writer increments a counter before a statement that may commit and decrements it
 * afterwards, changing the stamp both times. While the counter is nonzero, dependent results are
 * neither used nor stored.
 *
 * Keys include a generation; changing it invalidates everything. After a memcached outage pgpool
 * may have missed publishing a change, so it starts a new generation and bypasses the cache until
 * the others have had time to do the same. Values are authenticated by HMAC.
 */
import { createHash, createHmac } from "node:crypto";
import type { Clock } from "../../core/base/ports.ts";
import type { VersionedDependency } from "./cached_database.ts";
import type { SharedStore } from "./shared_store.ts";
import { RENEW_MS, SharedWriters } from "./shared_writers.ts";

export type Fetched =
  | { readonly kind: "hit"; readonly bytes: Uint8Array }
  /** There is no result. A new one can be stored with these stamps. */
  | { readonly kind: "miss"; readonly stamps: readonly Uint8Array[] }
  /** A dependency has a pending commit, or memcached is unreachable. */
  | { readonly kind: "none" };

type SharedOptions = {
  readonly client: SharedStore;
  /** The key of the HMAC, which must be the same for all pgpools that share results. */
  readonly secret: string;
  readonly randomBytes: (size: number) => Uint8Array;
  readonly expireSeconds: number;
  /** Called when a client of another pgpool has changed this. */
  readonly onChanged: (dependency: VersionedDependency) => void;
  readonly onLost: (reason: string) => void;
  readonly onConnected: () => void;
  readonly after: (ms: number, task: () => void) => void;
  /** Wall clock, which must be roughly synchronized across hosts. */
  readonly clock: Clock;
};

const STAMP_SIZE = 16;
const MAC_SIZE = 32;
const MAGIC = Buffer.from("PGQC\x01");
const RETRY_MS = 500;
/** Exceeds the command timeout plus the retry delay. */
const SETTLE_MS = 3000;
const GENERATION_KEY = "pgpool:generation";

export class SharedResults {
  readonly #options: SharedOptions;
  readonly #client: SharedStore;
  readonly #writers: SharedWriters;
  #isRenewing = false;
  #generation = "";
  #isReady = false;
  /** Changes may be missing in memcached, so its results must not be used. */
  #mustRenew = false;
  #isClosed = false;
  /** Outages from which other pgpools may not have recovered yet. */
  #unsettled = 0;
  #wasLost = false;

  constructor(options: SharedOptions) {
    this.#options = options;
    this.#client = options.client;
    this.#writers = new SharedWriters(options.client, options.clock, (name) =>
      this.#keyOf("w", name),
    );
  }

  get isReady(): boolean {
    return this.#isReady;
  }

  /**
   * Connects to memcached and uses the results there, or makes them invalid with `renew`. Tries again until
   * it succeeds.
   */
  async begin(renew: boolean): Promise<void> {
    this.#mustRenew ||= renew;
    try {
      do await this.#syncGeneration();
      while (this.#mustRenew); // a change was made meanwhile and could not be stored
      this.#isReady = true;
      if (this.#wasLost) this.#settle();
      this.#options.onConnected();
    } catch {
      if (!this.#isClosed) this.#options.after(RETRY_MS, () => void this.begin(false));
    }
  }

  #settle(): void {
    this.#wasLost = false;
    this.#unsettled++;
    this.#options.after(SETTLE_MS, () => {
      this.#unsettled--;
    });
  }

  close(): void {
    this.#isClosed = true;
    this.#isReady = false;
  }

  async #syncGeneration(): Promise<void> {
    const cached = this.#mustRenew ? undefined : await this.#client.get(GENERATION_KEY);
    if (cached !== undefined && cached.length === STAMP_SIZE) {
      this.#generation = textOf(cached);
      return;
    }
    this.#mustRenew = false;
    const fresh = this.#options.randomBytes(STAMP_SIZE);
    try {
      await this.#client.set(GENERATION_KEY, fresh, 0);
    } catch (error) {
      this.#mustRenew = true;
      throw error;
    }
    this.#generation = textOf(fresh);
  }

  #onFailure(reason: unknown): void {
    this.#mustRenew = true;
    if (!this.#isReady) return;
    this.#isReady = false;
    this.#wasLost = true;
    this.#options.onLost(reason instanceof Error ? reason.message : String(reason));
    if (!this.#isClosed) this.#options.after(RETRY_MS, () => void this.begin(false));
  }

  async #guarded<T>(fallback: T, work: () => Promise<T>): Promise<T> {
    if (!this.#isReady) return fallback;
    try {
      return await work();
    } catch (error) {
      this.#onFailure(error);
      return fallback;
    }
  }

  /** Makes all results invalid for all pgpools. */
  async clear(): Promise<void> {
    this.#mustRenew = true; // also while `begin` is still connecting
    await this.#guarded(undefined, () => this.#syncGeneration());
  }

  /** On a miss, returns the stamps needed to store a result. */
  fetch(key: string, dependencies: readonly VersionedDependency[]): Promise<Fetched> {
    if (this.#unsettled > 0) return Promise.resolve({ kind: "none" });
    return this.#guarded<Fetched>({ kind: "none" }, async () => {
      const generation = this.#generation;
      const entryKey = this.#keyOf("r", key);
      // The result must be read before the stamps.
      const entry = this.#client.get(entryKey);
      const stamps = this.#stampsOf(dependencies);
      const [value, found] = await Promise.all([entry, stamps]);
      if (found === undefined || generation !== this.#generation) return { kind: "none" };
      const bytes = value && this.#verify(entryKey, value, found);
      return bytes === undefined ? { kind: "miss", stamps: found } : { kind: "hit", bytes };
    });
  }

  /** Stores a result, unless a dependency has changed since. */
  store(
    key: string,
    dependencies: readonly VersionedDependency[],
    stamps: readonly Uint8Array[],
    bytes: Uint8Array,
  ): Promise<void> {
    return this.#guarded(undefined, async () => {
      const found = await this.#stampsOf(dependencies);
      if (found === undefined || !found.every((stamp, i) => isEqual(stamp, stamps[i]))) return;
      const entryKey = this.#keyOf("r", key);
      const signed = this.#sign(entryKey, stamps, bytes);
      await this.#client.set(entryKey, signed, this.#options.expireSeconds);
    });
  }

  delete(key: string): Promise<void> {
    return this.#guarded(undefined, () => this.#client.delete(this.#keyOf("r", key)));
  }

  /**
   * Increments the writer counters and resolves to the targets. Reads `common` first, so that
   * `onChanged` applies remote changes before `targets` is evaluated.
   */
  registerWriter(
    common: readonly VersionedDependency[],
    targets: () => readonly VersionedDependency[],
  ): Promise<readonly VersionedDependency[]> {
    if (!this.#isReady) this.#mustRenew = true;
    return this.#guarded<readonly VersionedDependency[]>([], async () => {
      await this.#stampsOf(common);
      const chosen = targets();
      await Promise.all([
        this.#writers.enter(chosen),
        ...chosen.map((target) => this.#restamp(target)),
      ]);
      this.#renewLater();
      return chosen;
    });
  }

  #renewLater(): void {
    if (this.#isRenewing || this.#writers.isEmpty) return;
    this.#isRenewing = true;
    this.#options.after(RENEW_MS, () => {
      this.#isRenewing = false;
      void this.#guarded(undefined, () => this.#writers.renew()).then(() => this.#renewLater());
    });
  }

  /** Decrements the counters: the change was committed and is visible, or was not committed. */
  unregisterWriter(targets: readonly VersionedDependency[]): Promise<void> {
    const counters = this.#writers.leave(targets);
    return this.#guarded(undefined, async () => {
      await this.#checkGeneration();
      await Promise.all(targets.map((target) => this.#restamp(target)));
      await this.#writers.release(counters);
    });
  }

  /** Current stamps; undefined if there are writers or the generation changed. */
  async #stampsOf(
    dependencies: readonly VersionedDependency[],
  ): Promise<readonly Uint8Array[] | undefined> {
    const generation = this.#checkGeneration();
    const read = dependencies.map(async (each) => {
      // The counter is read first, because a writer changes the stamp before it decrements.
      const [writers, stamp] = await Promise.all([
        this.#client.get(this.#writers.key(each)),
        this.#client.get(this.#keyOf("s", each.path)),
      ]);
      const hasNoWriters = writers === undefined || /^0*\s*$/.test(Buffer.from(writers).toString());
      return { stamp: stamp ?? (await this.#restamp(each)), hasNoWriters };
    });
    const [isSame, found] = await Promise.all([generation, Promise.all(read)]);
    for (const [i, { stamp }] of found.entries()) this.#observe(dependencies[i], stamp);
    if (!isSame || !found.every(({ hasNoWriters }) => hasNoWriters)) return undefined;
    return found.map(({ stamp }) => stamp);
  }

  async #checkGeneration(): Promise<boolean> {
    const found = await this.#client.get(GENERATION_KEY);
    if (found !== undefined && textOf(found) === this.#generation) return true;
    await this.#syncGeneration();
    return false;
  }

  async #restamp(dependency: VersionedDependency): Promise<Uint8Array> {
    const stamp = this.#options.randomBytes(STAMP_SIZE);
    dependency.lastStamp = textOf(stamp);
    await this.#client.set(this.#keyOf("s", dependency.path), stamp, 0);
    return stamp;
  }

  #observe(dependency: VersionedDependency | undefined, stamp: Uint8Array): void {
    if (dependency === undefined) return;
    const text = textOf(stamp);
    if (dependency.lastStamp === text) return;
    dependency.lastStamp = text;
    this.#options.onChanged(dependency);
  }

  /** memcached keys are limited to 250 bytes without whitespace. */
  #keyOf(kind: "r" | "s" | "w", name: string): string {
    const hash = createHash("sha256").update(`${this.#generation}\0${name}`).digest("base64url");
    return `pgpool:${kind}:${hash}`;
  }

  #sign(key: string, stamps: readonly Uint8Array[], bytes: Uint8Array): Uint8Array {
    const body = Buffer.concat([Buffer.of(stamps.length), ...stamps, bytes]);
    return Buffer.concat([MAGIC, this.#macOf(key, body), body]);
  }

  /** Returns the result if its HMAC and stamps match. */
  #verify(key: string, value: Uint8Array, stamps: readonly Uint8Array[]): Uint8Array | undefined {
    const bodyAt = MAGIC.length + MAC_SIZE;
    if (value.length <= bodyAt || !isEqual(value.subarray(0, MAGIC.length), MAGIC))
      return undefined;
    const body = value.subarray(bodyAt);
    if (!isEqual(this.#macOf(key, body), value.subarray(MAGIC.length, bodyAt))) return undefined;
    if (body[0] !== stamps.length) return undefined;
    const isSame = stamps.every((stamp, i) => {
      const at = 1 + i * STAMP_SIZE;
      return isEqual(stamp, body.subarray(at, at + STAMP_SIZE));
    });
    return isSame ? body.subarray(1 + stamps.length * STAMP_SIZE) : undefined;
  }

  #macOf(key: string, body: Uint8Array): Uint8Array {
    return createHmac("sha256", this.#options.secret)
      .update(key)
      .update("\0")
      .update(body)
      .digest();
  }
}

const textOf = (stamp: Uint8Array): string => Buffer.from(stamp).toString("base64");

function isEqual(a: Uint8Array, b: Uint8Array | undefined): boolean {
  return b !== undefined && Buffer.from(a.buffer, a.byteOffset, a.length).equals(b);
}
