/** The ledger of loans, with two model workers that divide a limit of 4. */
import { afterEach, beforeEach, expect, jest, test } from "bun:test";
import { type Loan, noUsage } from "../../../proxy/pool/shared/limit_shares.ts";
import { ShareBalancer } from "../../../proxy/workers/share_balancer.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

class Worker {
  state: "running" | "hung" | "exited" = "running";
  total = 4;
  demand = 0;
  open = 0;
  loan = 0;
  readonly #call = Promise.withResolvers<never>();

  exit(): void {
    this.state = "exited";
    this.#call.reject(new Error("the peer process exited"));
  }

  exchange(loans: readonly Loan[]) {
    if (this.state === "exited") return undefined;
    if (this.state === "hung") return this.#call.promise;
    const usages = loans.map(({ count }) => {
      const { total, demand } = this;
      const share = Math.max(0, total / 2 + count);
      // Transactions keep their connections.
      const open = Math.min(demand, Math.max(share, this.open));
      Object.assign(this, { loan: count, open });
      const excess = Math.max(0, open - share);
      return { ...noUsage, total, open, demand, excess, isWaiting: demand > open };
    });
    return Promise.resolve(usages);
  }
}

/** The first worker has borrowed the whole limit. */
async function fixture() {
  let now = 0;
  const workers = [new Worker(), new Worker()] as const;
  const balancer = new ShareBalancer(
    2,
    (index, loans) => workers[index]?.exchange(loans),
    () => now,
  );
  const run = async (ms: number) => {
    for (const end = now + ms; now < end;) {
      for (const [index, { demand, open }] of workers.entries())
        if (now % 70 === 0 && demand > open) balancer.request(index, ["pool"]);
      now += 10;
      jest.advanceTimersByTime(10);
      for (let i = 0; i < 20; i++) await null;
    }
    return workers.map(({ open }) => open);
  };
  workers[0].demand = 4;
  expect(await run(100)).toEqual([4, 0]);
  return { workers, balancer, run };
}

test("a share moves only after its connections have closed", async () => {
  const { workers, run } = await fixture();
  workers[1].demand = 2;
  expect(await run(2000)).toEqual([4, 0]);
  workers[0].demand = 3;
  expect(await run(300)).toEqual([3, 1]);
});

test("a hung worker keeps its loan, and loses it when it exits", async () => {
  const { workers, balancer, run } = await fixture();
  workers[0].state = "hung";
  workers[1].demand = 4;
  expect((await run(3000))[1]).toBe(0);
  workers[0].exit();
  expect((await run(300))[1]).toBe(4);
  expect(balancer.loansOf(0)).toEqual([{ key: "pool", count: -2, stalled: 0 }]);
});

test("a lowered limit lowers the loans", async () => {
  const { workers, run } = await fixture();
  for (const worker of workers) worker.total = 2;
  await run(2000);
  expect(workers.map(({ loan }) => loan)).toEqual([1, -1]);
});

test("an unused limit is repaid and forgotten", async () => {
  const { workers, balancer, run } = await fixture();
  workers[0].demand = 0;
  await run(4000);
  expect(workers.map(({ loan }) => loan)).toEqual([0, 0]);
  expect(balancer.loansOf(0)).toEqual([]);
});
