import { expect, test } from "bun:test";
import {
  type LockWaiter,
  lockAdvice,
  lockChainsOf,
} from "../../../../core/failover/diagnosis/lock_chains.ts";

const lock = { mode: "ShareLock", type: "advisory", database: "shop", relationOid: undefined };
const waiter = (pid: number, ...blockers: number[]): LockWaiter => {
  return { pid, transaction: `${pid}/1`, lock, blockers };
};
const headsOf = (earlier: readonly LockWaiter[], later = earlier) =>
  lockChainsOf(earlier, later, new Map()).map(({ pid, waiting }) => [pid, waiting]);

test("counts indirect waiters once, and lists the longest chain first", () => {
  expect(headsOf([waiter(9, 8), waiter(2, 1), waiter(3, 2), waiter(4, 2, 3)])).toEqual([
    [1, 3],
    [8, 1],
  ]);
});

test("ignores short waits, a queue that advances, and deadlocks", () => {
  expect(headsOf([waiter(2, 1)], [{ ...waiter(2, 1), transaction: "2/2" }])).toEqual([]);
  expect(headsOf([waiter(2, 1)], [waiter(2, 5)])).toEqual([]);
  expect(headsOf([waiter(2, 1), waiter(1, 2)])).toEqual([]);
});

test("a prepared transaction has no process to terminate", () => {
  const chains = lockChainsOf([waiter(2, 0)], [waiter(2, 0)], new Map());
  expect(lockAdvice("node 0", { chains })).toEqual([
    {
      impact: "load",
      message:
        "on node 0, 1 statement waits behind a prepared transaction, which blocks ShareLock of type advisory",
      fix: "Find it in pg_prepared_xacts, and run COMMIT PREPARED or ROLLBACK PREPARED.",
    },
  ]);
});
