/** Dividing a connection limit among workers. Each has a base share of 2. */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { noUsage, type ShareUsage } from "../../../proxy/pool/shared/limit_shares.ts";
import { planShares, stalledLoans, type WorkerHolding } from "../../../proxy/workers/share_plan.ts";

const holding = (held: number, usage: Partial<ShareUsage> = {}): WorkerHolding => ({
  base: 2,
  held,
  usage: { ...noUsage, ...usage },
});
const idle = (held: number, spare = held) => holding(held, { open: held, spare });
const busy = (held: number, waiting = 0, more: Partial<ShareUsage> = {}) =>
  holding(held, { open: held, demand: held + waiting, isWaiting: waiting > 0, ...more });
const hung = (held: number): WorkerHolding => ({ base: 2, held, usage: undefined });

test.each([
  ["an unused share goes before an idle connection", [busy(2, 1), idle(2), holding(2)], [2, 2, 1]],
  ["idle connections are given up", [busy(2, 3), idle(2), idle(2)], [2, 0, 1]],
  ["a briefly idle connection is kept", [busy(2, 3), idle(2, 0)], [2, 2]],
  ["capacity is granted once it is free", [busy(2, 3), idle(0), idle(1)], [5, 0, 1]],
  ["full load moves nothing", [busy(2, 50, { waitedMs: 900 }), busy(2, 1)], [2, 2]],
  ["a busy borrower returns its loan", [busy(4, 9), busy(0, 9)], [2, 0]],
  ["the returned loan goes to the lender", [busy(2, 9, { waitedMs: 50 }), busy(0, 9)], [2, 2]],
  ["a loan that nobody needs back stays", [busy(4, 9), idle(0)], [4, 0]],
  ["an unused loan is repaid", [holding(4), idle(0)], [2, 0]],
  ["pinned connections serve no waiter", [busy(2, 1, { retained: 2 }), busy(2, 9)], [2, 1]],
  ["a stalled worker keeps its connections", [busy(4, 9, { stalled: 4 }), busy(0, 1)], [4, 0]],
  ["the only free connection stays for a turn", [busy(4, 1, { retained: 3 }), busy(0, 1)], [4, 0]],
  ["and then moves", [busy(4, 1, { retained: 3 }), busy(0, 1, { waitedMs: 200 })], [3, 0]],
  ["a hung worker keeps what it holds", [hung(4), busy(0, 1)], [4, 0]],
  ["a lowered limit shrinks the loans", [busy(7, 1), idle(0)], [4, 0]],
])("%s", (_, workers, shares) => {
  expect(planShares(workers)).toEqual(shares);
});

test("stalled statements on borrowed connections count for the lenders", () => {
  expect(stalledLoans([busy(5, 0, { stalled: 5 }), idle(0), idle(1)])).toEqual([0, 2, 1]);
  expect(stalledLoans([busy(4, 0, { stalled: 2 }), idle(0)])).toEqual([0, 0]);
});

test("any steady demand is met within the limit, and then nothing moves", async () => {
  const demands = fc.array(fc.nat(8), { minLength: 4, maxLength: 4 });
  await fc.assert(
    fc.property(fc.array(demands, { minLength: 1, maxLength: 4 }), (phases) => {
      let workers = [2, 2, 2, 2].map((held) => holding(held));
      const sum = (numbers: readonly number[]) => numbers.reduce((a, b) => a + b);
      for (const phase of phases) {
        const withShare = (held: number, at: number) => {
          const demand = phase[at] ?? 0;
          const open = Math.min(held, Math.max(demand, workers[at]?.usage?.open ?? 0));
          const spare = Math.max(0, open - demand);
          return holding(held, { open, spare, demand, isWaiting: demand > held });
        };
        workers = workers.map(({ held }, at) => withShare(held, at));
        for (let round = 0; round < 4; round++) {
          const shares = planShares(workers);
          const during = shares.map((share, at) => Math.max(share, workers[at]?.held ?? 0));
          expect(sum(during)).toBeLessThanOrEqual(8);
          workers = shares.map(withShare);
        }
        const served = workers.map(({ held }, at) => Math.min(held, phase[at] ?? 0));
        expect(sum(served)).toBe(Math.min(8, sum(phase)));
        expect(planShares(workers)).toEqual(workers.map(({ held }) => held));
      }
    }),
  );
});
