/**
 * One worker's shares of the connection limits. The main process moves capacity between workers as
 * loans, so acquiring a connection needs no message.
 */
import type { Clock } from "../../../core/base/ports.ts";
import { isDenied } from "../../server/login_refused.ts";
import type { PoolLimits } from "./pool_limits.ts";
import type { ServerPool } from "./server_pool.ts";

/** `key` identifies the limit in all workers. `base` is this worker's part of `total`. */
export type ShareSpec = { readonly key: string; readonly total: number; readonly base: number };

export type Loan = {
  readonly key: string;
  /** Borrowed connections; negative if lent. */
  readonly count: number;
  /** How many of the lent ones stalled statements hold. */
  readonly stalled: number;
};

/** Numbers of connections under one limit. */
export type ShareUsage = {
  /** The limit for all workers; 0 if unknown. */
  readonly total: number;
  readonly open: number;
  /** Idle for long enough to be closed for another worker. */
  readonly spare: number;
  /** Not expected to be released soon. */
  readonly retained: number;
  readonly stalled: number;
  /** Above the share, and to be closed on release. */
  readonly excess: number;
  /** In use, plus those that waiting clients could use. */
  readonly demand: number;
  readonly isWaiting: boolean;
  readonly waitedMs: number;
};

export const noUsage: ShareUsage = {
  ...{ total: 0, open: 0, spare: 0, retained: 0, stalled: 0, excess: 0, demand: 0 },
  ...{ isWaiting: false, waitedMs: 0 },
};

/** A connection that is idle for less may be between two transactions of a client. */
const MIN_IDLE_MS = 50;
/** The same for a worker that has recently had to borrow. This keeps intermittent load from moving connections. */
const BORROWER_MIN_IDLE_MS = 1000;
const RECENTLY_MS = 60_000;
const RETAINED_MS = 5000;

export class LimitShare {
  readonly key: string;
  readonly pools = new Set<ServerPool>();
  total = 0;
  base = 0;
  loan = 0;
  stalledLoan = 0;
  /** The reserves of a pool come on top of its size. */
  isPoolSize = false;
  borrowedAt = Number.NEGATIVE_INFINITY;
  #cached: { readonly from: PoolLimits; readonly limits: PoolLimits } | undefined;

  constructor(key: string) {
    this.key = key;
  }

  get limit(): number {
    return Math.max(0, this.base + this.loan);
  }

  /** Applies the loan to the limits of a pool whose size this is. */
  apply(from: PoolLimits): PoolLimits {
    if (this.loan === 0) return from;
    const { limit: size, stalledLoan } = this;
    const cached = this.#cached;
    if (cached?.from === from && cached.limits.size === size)
      if (cached.limits.stalledLoan === stalledLoan) return cached.limits;
    this.#cached = { from, limits: { ...from, size, stalledLoan } };
    return this.#cached.limits;
  }
}

type SharesDeps = {
  /** The clock of `ServerConnection.acquiredAt`. */
  readonly clock: Clock;
  /** Tells the main process at which limits clients wait. */
  request(keys: readonly string[]): void;
};

export class LimitShares {
  readonly #deps: SharesDeps;
  readonly #shares = new Map<string, LimitShare>();
  readonly #sharesOf = new Map<ServerPool, LimitShare[]>();
  /** The shares of pools with waiters, since the last request. */
  readonly #awaited = new Set<LimitShare>();

  constructor(deps: SharesDeps) {
    this.#deps = deps;
  }

  join(pool: ServerPool, { key, total, base }: ShareSpec, isPoolSize: boolean): LimitShare {
    const share = Object.assign(this.#shareOf(key), { total, base, isPoolSize });
    share.pools.add(pool);
    this.#sharesOf.set(pool, [...(this.#sharesOf.get(pool) ?? []), share]);
    return share;
  }

  leave(pool: ServerPool): void {
    for (const share of this.#sharesOf.get(pool) ?? []) {
      share.pools.delete(pool);
      this.#forgetIfUnused(share);
    }
    this.#sharesOf.delete(pool);
  }

  #shareOf(key: string): LimitShare {
    const share = this.#shares.get(key) ?? new LimitShare(key);
    this.#shares.set(key, share);
    return share;
  }

  #forgetIfUnused({ key, pools, loan }: LimitShare): void {
    if (pools.size === 0 && loan === 0) this.#shares.delete(key);
  }

  /** Whether other workers have all the capacity of one of the pool's limits. */
  isLentOut(pool: ServerPool): boolean {
    return this.#sharesOf.get(pool)?.some(({ limit }) => limit === 0) === true;
  }

  /** Asks for more of each limit that keeps the pool's clients waiting. */
  request(pool: ServerPool): void {
    if (this.#awaited.size === 0) queueMicrotask(() => this.#sendRequest());
    for (const share of this.#sharesOf.get(pool) ?? []) this.#awaited.add(share);
  }

  #sendRequest(): void {
    const exhausted = [...this.#awaited].filter((share) => {
      const { isWaiting, demand } = this.#usageOf(share);
      return isWaiting && demand > share.limit;
    });
    this.#awaited.clear();
    if (exhausted.length > 0) this.#deps.request(exhausted.map(({ key }) => key));
  }

  /** Applies the loans, and returns the usage of each limit. Undefined if no pool has that limit. */
  exchange(loans: readonly Loan[]): readonly (ShareUsage | undefined)[] {
    const shares = loans.map((loan) => this.#applyLoan(loan));
    return shares.map((share) => (share.pools.size > 0 ? this.#usageOf(share) : undefined));
  }

  #applyLoan({ key, count, stalled }: Loan): LimitShare {
    const share = this.#shareOf(key);
    const change = count - share.loan;
    share.loan = count;
    share.stalledLoan = stalled;
    if (change < 0) shrink(share);
    for (const pool of change > 0 ? [...share.pools] : []) {
      if (pool.waiters.count === 0) continue;
      share.borrowedAt = this.#deps.clock();
      pool.growth.openWanted();
    }
    this.#forgetIfUnused(share);
    return share;
  }

  #usageOf(share: LimitShare): ShareUsage {
    const now = this.#deps.clock();
    const minIdleMs = now - share.borrowedAt < RECENTLY_MS ? BORROWER_MIN_IDLE_MS : MIN_IDLE_MS;
    const usage = { ...noUsage, total: share.total };
    let allowance = 0;
    for (const pool of share.pools) {
      const { connections, waiters } = pool;
      if (connections.size === 0 && waiters.count === 0) continue;
      usage.open += connections.size;
      usage.demand += connections.size - connections.idleCount;
      usage.stalled += pool.stalls.stalledCount;
      if (share.isPoolSize)
        allowance = Math.max(allowance, pool.capacity.reserveAllowance(share.pools.size > 1));
      // Without a valid password, it can neither reopen a connection nor use more capacity.
      if (isDenied(pool.openFailures.refusal?.error)) {
        usage.retained += connections.size;
        continue;
      }
      usage.retained += retainedCount(pool, now);
      usage.spare += connections.idle.filter(
        (each) => pool.now - each.idleSince >= minIdleMs,
      ).length;
      const background = connections.hasOpen ? waiters.backgroundCount : 0;
      const unserved = waiters.count - background - connections.connectingCount;
      const wanted = share.isPoolSize ? unserved : Math.min(unserved, pool.capacity.room);
      if (wanted <= 0) continue;
      usage.demand += wanted;
      usage.isWaiting = true;
      usage.waitedMs = Math.max(usage.waitedMs, pool.now - (waiters.since ?? pool.now));
    }
    return { ...usage, excess: Math.max(0, usage.open - share.limit - allowance) };
  }
}

/** Closes the idle connections above a lowered share. The others are closed on release. */
function shrink({ pools, limit }: LimitShare): void {
  let open = 0;
  for (const pool of pools) {
    open += pool.connections.size;
    pool.capacity.expectExcess();
  }
  const idle = [...pools].flatMap((pool) =>
    pool.connections.idle.map(({ idleSince }) => ({ pool, idleSince })),
  );
  idle.sort((a, b) => a.idleSince - b.idleSince);
  for (const { pool } of idle.slice(0, Math.max(0, open - limit))) pool.closer.closeOneIdle();
}

function retainedCount({ connections }: ServerPool, now: number): number {
  let count = 0;
  for (const [server, holder] of connections.holders) {
    if (holder === undefined || holder.isInternal) continue;
    if (holder.isPinned || now - server.acquiredAt(now) >= RETAINED_MS) count++;
  }
  return count;
}
