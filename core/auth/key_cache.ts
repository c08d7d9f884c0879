/**
 * Caches results of PBKDF2, which is the slowest computation of a log-in (2.3 ms) and the same for each
 * log-in of a user. New results are computed off the event loop.
 *
 * The cache key is an HMAC under a random secret of this process, so it does not help to guess a password.
 * The values are as good as the password for servers with the same salt, so they can neither be listed nor
 * printed.
 */
import { encodeText } from "../wire/text.ts";
import { concatBytes, hmacSha256, latin1, sha256 } from "./bytes.ts";
import { type Derivation, deriveScramKeysAsync, type ScramKeys } from "./scram_keys.ts";

/**
 * The most entries, of 1 to 2 kB each; the least recently used is removed. A user with a known password
 * needs two: one for pgpool's own request and one for the server's.
 */
const scramKeyCacheSize = 8192;

export class ScramKeyCache {
  readonly #blindingKey: Uint8Array;
  readonly #sizeMax: number;
  readonly #derive: (work: Derivation) => Promise<ScramKeys>;
  /**
   * In order of use, oldest first. An entry is added when its computation begins, so that the same result
   * is not computed twice.
   */
  readonly #entries = new Map<string, Promise<ScramKeys>>();

  /** `blindingKey`: 32 random bytes drawn at start. */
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

  /** The answer to a `derive` effect. */
  keysOf(work: Derivation): Promise<ScramKeys> {
    const name = this.#nameOf(work);
    const known = this.#entries.get(name);
    if (known !== undefined) {
      this.#entries.delete(name);
      this.#entries.set(name, known);
      return known;
    }
    const keys = this.#derive(work);
    this.#entries.set(name, keys);
    this.#dropOldest();
    // Those who wait get the error, and it is not cached.
    keys.catch(() => this.#entries.delete(name));
    return keys;
  }

  /** Forgets everything, as after a reload that may have changed passwords. */
  clear(): void {
    this.#entries.clear();
  }

  #dropOldest(): void {
    if (this.#entries.size <= this.#sizeMax) return;
    const oldest = this.#entries.keys().next();
    if (!oldest.done) this.#entries.delete(oldest.value);
  }

  /**
   * Each part is hashed first, so that all have the same length and different inputs cannot have the same
   * key.
   */
  #nameOf(work: Derivation): string {
    const parts = concatBytes(
      sha256(work.password),
      sha256(work.salt),
      encodeText(String(work.iterations)),
    );
    return latin1(hmacSha256(this.#blindingKey, parts));
  }
}
