/**
 * Caches PBKDF2 results. Derivation is the slowest step of a login (2.3 ms) and is identical for
 * each login of a user. Misses are computed off the event loop.
 *
 * The cache key is an HMAC under a per-process random secret, so it does not help password
 * guessing. The values are password-equivalent for servers with the same salt, so they cannot be
 * listed or printed.
 */
import { encodeText } from "../wire/text.ts";
import { hmacSha256, latin1, sha256 } from "./bytes.ts";
import { type Derivation, deriveScramKeysAsync, type ScramKeys } from "./scram_keys.ts";

/**
 * LRU capacity; each entry takes 1 to 2 kB. A user with a known password needs two: one for client
 * authentication and one for the server login.
 */
const scramKeyCacheSize = 8192;

export class ScramKeyCache {
  readonly #blindingKey: Uint8Array;
  readonly #sizeMax: number;
  readonly #derive: (work: Derivation) => Promise<ScramKeys>;
  /**
   * In LRU order, oldest first. Stores promises so that concurrent requests share one derivation.
   */
  readonly #entries = new Map<string, Promise<ScramKeys>>();

  /** `blindingKey`: 32 random bytes generated at startup. */
  constructor(options: {
    readonly blindingKey: Uint8Array;
    readonly sizeMax?: number;
    readonly derive?: (work: Derivation) => Promise<ScramKeys>;
  }) {
    this.#blindingKey = options.blindingKey;
    this.#sizeMax = options.sizeMax ?? scramKeyCacheSize;
    this.#derive = options.derive ?? deriveScramKeysAsync;
  }

  get size(): number {
    return this.#entries.size;
  }

  /** Executes a `derive` effect. */
  keysOf(work: Derivation): Promise<ScramKeys> {
    const cacheKey = this.#cacheKey(work);
    const cached = this.#entries.get(cacheKey);
    if (cached !== undefined) {
      this.#entries.delete(cacheKey);
      this.#entries.set(cacheKey, cached);
      return cached;
    }
    const keys = this.#derive(work);
    this.#entries.set(cacheKey, keys);
    this.#evictOldest();
    // Waiters get the error, but it is not cached.
    keys.catch(() => this.#entries.delete(cacheKey));
    return keys;
  }

  /** For use after a reload, which may have changed passwords. */
  clear(): void {
    this.#entries.clear();
  }

  #evictOldest(): void {
    if (this.#entries.size <= this.#sizeMax) return;
    const oldest = this.#entries.keys().next();
    if (!oldest.done) this.#entries.delete(oldest.value);
  }

  /** Hashing gives the parts a fixed length, so the concatenation is unambiguous. */
  #cacheKey(work: Derivation): string {
    const parts = Buffer.concat([
      sha256(work.password),
      sha256(work.salt),
      encodeText(String(work.iterations)),
    ]);
    return latin1(hmacSha256(this.#blindingKey, parts));
  }
}
