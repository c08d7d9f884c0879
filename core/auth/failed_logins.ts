/**
 * Throttles logins after failures by the same user from the same address. The delay is measured
 * from the last failure, so a person retyping a password does not notice it. A successful login
 * resets it.
 */
import { decodeText, encodeText } from "../wire/text.ts";

export type LoginDelayLimits = {
  /** Consecutive failures before logins are delayed. */
  readonly after: number;
  /** Maximum delay; 0 disables throttling. */
  readonly maxMs: number;
};

/** The key by which failures are counted. */
export type LoginOrigin = { readonly user: string; readonly address: string };

/** Failure history of one origin. */
export type LoginFailures = LoginOrigin & {
  /** Consecutive failures. */
  readonly count: number;
  /** Monotonic time in milliseconds. */
  readonly lastAt: number;
  /** Logins in progress, including delayed ones. */
  readonly inProgress: number;
};

/** A login in progress. Call exactly one of `fail`, `succeed` or `abandon`. */
export type LoginAttempt = {
  readonly origin: LoginOrigin;
  /** The earlier failures; undefined when there are none. */
  readonly failures: LoginFailures | undefined;
  readonly waitMs: number;
  /** Too many concurrent logins: call `begin` again after the delay. */
  readonly isOverLimit: boolean;
};

const FIRST_DELAY_MS = 100;
/** Entries expire this long after the last failure. */
const EXPIRY_MS = 600_000;
/** Each entry takes about 300 bytes. */
const ENTRIES_MAX = 10_000;
/**
 * Limits concurrent logins per origin, so that parallel connections do not speed up guessing. High
 * enough for an application's connection pool.
 */
const IN_PROGRESS_MAX = 20;
/** PostgreSQL's limit on user names. */
const NAME_BYTES_MAX = 63;

/** The delay doubles with each failure. */
export const loginDelayMs = (failures: number, { after, maxMs }: LoginDelayLimits): number =>
  failures < after ? 0 : Math.min(maxMs, FIRST_DELAY_MS * 2 ** (failures - after));

type Entry = { -readonly [K in keyof LoginFailures]: LoginFailures[K] };

export class FailedLogins {
  readonly #sizeMax: number;
  /** Ordered by the time of the last failure. */
  readonly #entries = new Map<string, Entry>();

  constructor(sizeMax = ENTRIES_MAX) {
    this.#sizeMax = sizeMax;
  }

  /** All entries; the one with the latest failure is last. */
  get all(): readonly LoginFailures[] {
    return [...this.#entries.values()];
  }

  begin(origin: LoginOrigin, now: number, limits: LoginDelayLimits): LoginAttempt {
    const failures = this.#find(origin, now);
    const delayMs = failures === undefined ? 0 : loginDelayMs(failures.count, limits);
    if (failures === undefined || delayMs === 0) {
      return { origin, failures: undefined, waitMs: 0, isOverLimit: false };
    }
    const isOverLimit = failures.inProgress >= IN_PROGRESS_MAX;
    const waitMs = isOverLimit ? delayMs : Math.max(0, failures.lastAt + delayMs - now);
    if (!isOverLimit) failures.inProgress++;
    return { origin, failures, waitMs, isOverLimit };
  }

  /** Records a wrong password. */
  fail(attempt: LoginAttempt, now: number): LoginFailures {
    this.abandon(attempt);
    const { origin } = attempt;
    const key = keyOf(origin);
    const entry = this.#find(origin, now) ?? {
      ...{ user: truncateName(origin.user), address: origin.address },
      ...{ count: 0, lastAt: now, inProgress: 0 },
    };
    entry.count++;
    entry.lastAt = now;
    this.#entries.delete(key);
    this.#entries.set(key, entry);
    this.#evictOldest();
    return entry;
  }

  /** Records a success. Clears and returns the previous failures. */
  succeed(attempt: LoginAttempt, now: number): LoginFailures | undefined {
    this.abandon(attempt);
    const failures = this.#find(attempt.origin, now);
    if (failures !== undefined) this.#entries.delete(keyOf(attempt.origin));
    return failures;
  }

  /** The client disconnected without responding, as psql does before prompting for a password. */
  abandon({ failures, isOverLimit }: LoginAttempt): void {
    if (failures !== undefined && !isOverLimit) (failures as Entry).inProgress--;
  }

  #find(origin: LoginOrigin, now: number): Entry | undefined {
    if (this.#entries.size === 0) return undefined;
    const key = keyOf(origin);
    const existing = this.#entries.get(key);
    if (existing === undefined || now - existing.lastAt < EXPIRY_MS) return existing;
    this.#entries.delete(key);
    return undefined;
  }

  #evictOldest(): void {
    if (this.#entries.size <= this.#sizeMax) return;
    const oldest = this.#entries.keys().next();
    if (!oldest.done) this.#entries.delete(oldest.value);
  }
}

const keyOf = ({ user, address }: LoginOrigin): string => `${address}\0${truncateName(user)}`;

/** Copies, because a slice would retain the full string. */
const truncateName = (user: string): string =>
  decodeText(encodeText(user).subarray(0, NAME_BYTES_MAX));
