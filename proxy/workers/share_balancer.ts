/**
 * Moves shares of the connection limits between workers. Each round sends the workers their loans,
 * collects their usage, and plans the next loans. Only this ledger outlives a worker.
 */
import { withTimeoutOr } from "../../core/base/timer.ts";
import { limitShareOf } from "../../core/config/workers.ts";
import { type Loan, noUsage, type ShareUsage } from "../pool/shared/limit_shares.ts";
import { planShares, stalledLoans, type WorkerHolding } from "./share_plan.ts";

/** Undefined while the worker is being replaced. */
type Exchange = (
  index: number,
  loans: readonly Loan[],
) => Promise<readonly (ShareUsage | undefined)[]> | undefined;

/** Relative to the worker's own share, so that it stays valid when a reload changes the limit. */
type Account = { loan: number; held: number; stalled: number; requestedAt: number };
type Limit = {
  readonly key: string;
  total: number;
  changedAt: number;
  readonly accounts: readonly Account[];
};

/** The interval between rounds while a transfer is under way, for at most `TRANSFER_MS`. */
const TRANSFER_ROUND_MS = 5;
const TRANSFER_MS = 50;
/** The interval while clients keep waiting. */
const WAITING_ROUND_MS = 100;
/** The interval for all outstanding loans. */
const SWEEP_MS = 1000;
const RESPONSE_TIMEOUT_MS = 1000;

export class ShareBalancer {
  readonly #count: number;
  readonly #exchange: Exchange;
  readonly #clock: () => number;
  readonly #limits = new Map<string, Limit>();
  /** The limits of the next round. */
  readonly #due = new Set<Limit>();
  /** Workers that have yet to respond to an earlier round. */
  readonly #unresponsive = new Set<number>();
  #nextRoundAt = Number.POSITIVE_INFINITY;
  #sweptAt = 0;
  #isRunning = false;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(count: number, exchange: Exchange, clock: () => number) {
    this.#count = count;
    this.#exchange = exchange;
    this.#clock = clock;
  }

  /** A new worker must get these before its first client. */
  loansOf(index: number, limits: Iterable<Limit> = this.#limits.values()): readonly Loan[] {
    return [...limits].map(({ key, accounts }) => {
      const { loan: count = 0, stalled = 0 } = accounts[index] ?? {};
      return { key, count, stalled };
    });
  }

  /** The clients of a worker wait at these limits. It repeats the request while they do. */
  request(index: number, keys: readonly string[]): void {
    const now = this.#clock();
    let isNew = false;
    for (const key of keys) {
      const limit = this.#limitOf(key);
      const account = limit.accounts[index] as Account;
      isNew ||= now - account.requestedAt > 2 * WAITING_ROUND_MS;
      account.requestedAt = now;
      this.#due.add(limit);
    }
    this.#schedule(isNew ? 0 : WAITING_ROUND_MS);
  }

  #limitOf(key: string): Limit {
    const never = Number.NEGATIVE_INFINITY;
    const newAccount = () => ({ loan: 0, held: 0, stalled: 0, requestedAt: never });
    const limit = this.#limits.get(key) ?? {
      key,
      total: 0,
      changedAt: never,
      accounts: Array.from({ length: this.#count }, newAccount),
    };
    this.#limits.set(key, limit);
    return limit;
  }

  #schedule(delayMs: number): void {
    const now = this.#clock();
    this.#nextRoundAt = Math.min(this.#nextRoundAt, now + delayMs);
    if (this.#isRunning) return;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => void this.#round(), Math.max(0, this.#nextRoundAt - now));
    this.#timer.unref();
  }

  async #round(): Promise<void> {
    const isSweep = this.#clock() - this.#sweptAt >= SWEEP_MS;
    if (isSweep) this.#sweptAt = this.#clock();
    const limits = [...(isSweep ? this.#limits.values() : this.#due)];
    this.#due.clear();
    this.#nextRoundAt = Number.POSITIVE_INFINITY;
    this.#isRunning = true;
    const reports = await Promise.all(
      Array.from({ length: this.#count }, (_, index) => this.#usageOf(index, limits)),
    );
    for (const [at, limit] of limits.entries())
      this.#settle(
        limit,
        reports.map((report) => report && (report[at] ?? noUsage)),
      );
    this.#isRunning = false;
    if (this.#limits.size > 0) this.#schedule(SWEEP_MS);
  }

  /** Undefined if the worker does not respond. One that has exited has no connections. */
  async #usageOf(index: number, limits: readonly Limit[]) {
    if (this.#unresponsive.has(index)) return undefined;
    const response = this.#exchange(index, this.loansOf(index, limits));
    if (response === undefined) return [];
    this.#unresponsive.add(index);
    const ended = response.catch(() => undefined).finally(() => this.#unresponsive.delete(index));
    return await withTimeoutOr(ended, RESPONSE_TIMEOUT_MS, undefined);
  }

  #settle(limit: Limit, usages: readonly (ShareUsage | undefined)[]): void {
    const now = this.#clock();
    const hasChanged = this.#replan(limit, usages);
    if (hasChanged) limit.changedAt = now;
    const isIdle = ({ loan, held, requestedAt }: Account) =>
      loan === 0 && held === 0 && now - requestedAt >= SWEEP_MS;
    if (now - limit.changedAt < TRANSFER_MS) {
      this.#due.add(limit);
      this.#schedule(hasChanged ? 0 : TRANSFER_ROUND_MS);
    } else if (limit.accounts.every(isIdle) && !usages.includes(undefined))
      this.#limits.delete(limit.key);
  }

  /** Returns whether a worker needs to be told of a change. */
  #replan(limit: Limit, usages: readonly (ShareUsage | undefined)[]): boolean {
    limit.total = usages.find((usage) => usage?.total)?.total ?? limit.total;
    const holdings = limit.accounts.map((account, index): WorkerHolding => {
      const usage = usages[index];
      const base = limitShareOf(limit.total, { index, count: this.#count });
      if (usage !== undefined) account.held = Math.min(account.held, account.loan + usage.excess);
      account.held = Math.max(account.held, -base);
      return { base, held: base + account.held, usage };
    });
    const shares = planShares(holdings);
    const stalls = stalledLoans(holdings);
    let hasChanged = false;
    for (const [index, { base, usage }] of holdings.entries()) {
      if (usage === undefined) continue;
      const account = limit.accounts[index] as Account;
      const loan = (shares[index] ?? base) - base;
      const stalled = stalls[index] ?? 0;
      hasChanged ||= loan !== account.loan || stalled !== account.stalled;
      Object.assign(account, { loan, stalled, held: Math.max(account.held, loan) });
    }
    return hasChanged;
  }
}
