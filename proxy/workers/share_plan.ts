/**
 * Decides how the workers divide one connection limit.
 *
 * A waiting worker first gets capacity that no client needs. If there is none, waiting workers get
 * equal numbers of connections. That division is stable, so steady load moves no connections.
 */
import type { ShareUsage } from "../pool/shared/limit_shares.ts";

export type WorkerHolding = {
  /** Its share without loans. The sum of these is the limit. */
  readonly base: number;
  /** Its share, plus the connections that it has yet to close since the share was lowered. */
  readonly held: number;
  /** Undefined if the worker does not respond, so that what it holds cannot change. */
  readonly usage: ShareUsage | undefined;
};

/** With fewer connections than waiting workers, they take turns of about this length. */
const TIME_SLICE_MS = 100;

type Party = WorkerHolding & {
  readonly usage: ShareUsage;
  /** Its share once all transfers are complete. */
  target: number;
  /** The part of those transfers that no other worker holds any more. */
  granted: number;
};

/**
 * Returns each worker's next share. Capacity moves in two plans: one lowers a share, and a later one,
 * in which the worker holds less, raises another. So the workers never hold more than the limit.
 */
export function planShares(workers: readonly WorkerHolding[]): readonly number[] {
  const all = workers.map((each) => ({ ...each, target: each.held, granted: 0 }));
  const parties = all.filter((each): each is Party => each.usage !== undefined);
  let free = workers.reduce((sum, { base, held }) => sum + base - held, 0);
  // A reload has lowered the limit.
  for (; free < 0; free++) {
    const borrower = maxBy(parties.filter(isBorrower), loanOf);
    if (borrower !== undefined) borrower.target--;
  }
  for (let next = neediest(parties); next !== undefined; next = neediest(parties)) {
    const donor = free > 0 ? undefined : donorFor(next, parties);
    if (donor !== undefined) donor.target--;
    else if (free-- > 0) next.granted++;
    else break;
    next.target++;
  }
  repayLoans(parties, free);
  return all.map(({ target, held, granted }) => Math.min(target, held + granted));
}

/** Unused capacity returns to its owner, whose clients can then use it without delay. */
function repayLoans(parties: readonly Party[], free: number): void {
  for (const party of parties) {
    if (isBorrower(party) && unusedOf(party) > 0)
      party.target -= Math.min(loanOf(party), unusedOf(party));
    const repaid = Math.max(0, Math.min(free, -loanOf(party)));
    party.target += repaid;
    party.granted += repaid;
    free -= repaid;
  }
}

function neediest(parties: readonly Party[]): Party | undefined {
  const waiting = parties.filter(({ usage, target }) => usage.isWaiting && usage.demand > target);
  const fewest = Math.min(...waiting.map(circulatingOf));
  return maxBy(
    waiting.filter((each) => circulatingOf(each) === fewest),
    ({ usage }) => usage.waitedMs,
  );
}

/** The cheapest source comes first: no connection, an idle one, then the next one that is released. */
function donorFor(needy: Party, parties: readonly Party[]): Party | undefined {
  const richest = (test: (party: Party) => boolean) => maxBy(parties.filter(test), circulatingOf);
  const own = circulatingOf(needy);
  const mustYield = (other: Party) =>
    circulatingOf(other) > own + 1 ||
    (own === 0 &&
      circulatingOf(other) === 1 &&
      needy.usage.waitedMs > other.usage.waitedMs + TIME_SLICE_MS);
  return (
    richest((each) => unusedOf(each) > 0) ??
    richest(({ target, usage }) => target > Math.max(usage.demand, usage.open - usage.spare)) ??
    richest(mustYield)
  );
}

/** How many of each worker's lent connections are held by stalled statements in other workers. */
export function stalledLoans(workers: readonly WorkerHolding[]): readonly number[] {
  const stalled = workers.reduce(
    (sum, { base, held, usage }) => sum + Math.max(0, Math.min(held, usage?.stalled ?? 0) - base),
    0,
  );
  return workers.map(({ base, held }) => Math.max(0, Math.min(stalled, base - held)));
}

const loanOf = ({ target, base }: Party): number => target - base;
const isBorrower = (party: Party): boolean => loanOf(party) > 0;
const unusedOf = ({ target, usage }: Party): number => target - Math.max(usage.open, usage.demand);

/** The connections that can serve its waiting clients. */
const circulatingOf = ({ target, held, usage }: Party): number =>
  Math.max(0, target - Math.min(held, Math.max(usage.retained, usage.stalled)));

function maxBy<T>(items: readonly T[], value: (item: T) => number): T | undefined {
  let best: T | undefined;
  for (const item of items) if (best === undefined || value(item) > value(best)) best = item;
  return best;
}
