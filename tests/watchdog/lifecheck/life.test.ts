/** The rounds of the life check by queries, on fake timers. */
import { afterEach, expect, jest, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { LifeCheck } from "../../../watchdog/lifecheck/life.ts";

afterEach(() => jest.useRealTimers());

test("a query that fails during a failover costs no point, as logins wait at all pgpools", async () => {
  jest.useFakeTimers();
  const world = { answers: true, isFailingOver: false };
  const reports: boolean[] = [];
  const log: Log = { enabled: () => false, write: () => {}, as: () => log };
  const life = new LifeCheck({
    method: "query",
    intervalMs: 1000,
    deadMs: 0,
    lifePoints: 2,
    nodes: [{ id: 1, hostname: "h", pgpoolPort: 9999 }],
    query: async () => world.answers,
    trustedServers: [],
    reach: async () => undefined,
    inRecovery: () => false,
    isFailingOver: () => world.isFailingOver,
    isSigned: () => false,
    isPlaced: () => true,
    report: ({ alive }) => void reports.push(alive),
    started: () => {},
    cutOff: () => {},
    now: () => 0,
    log,
  });
  const rounds = async (count: number) => {
    for (let round = 0; round < count; round++) {
      jest.advanceTimersByTime(1000);
      while (jest.getTimerCount() === 0) await Promise.resolve();
    }
    return reports;
  };
  life.start();
  await rounds(1);
  Object.assign(world, { answers: false, isFailingOver: true });
  expect(await rounds(5)).toEqual([]);
  world.isFailingOver = false;
  expect(await rounds(1)).toEqual([]);
  expect(await rounds(1)).toEqual([false]);
  life.stop();
});
