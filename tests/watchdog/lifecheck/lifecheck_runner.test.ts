/** The rounds of the life check by queries, on fake timers. */
import { afterEach, expect, jest, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { LifecheckRunner } from "../../../watchdog/lifecheck/lifecheck_runner.ts";

afterEach(() => jest.useRealTimers());

test("a query that fails during a failover costs no point, as logins wait at all pgpools", async () => {
  jest.useFakeTimers();
  const deps = { responses: true, isFailingOver: false };
  const reports: boolean[] = [];
  const log: Log = { enabled: () => false, write: () => {}, as: () => log };
  const life = new LifecheckRunner({
    method: "query",
    intervalMs: 1000,
    deadMs: 0,
    lifePoints: 2,
    nodes: [{ id: 1, hostname: "h", pgpoolPort: 9999 }],
    query: async () => deps.responses,
    trustedServers: [],
    ping: async () => undefined,
    inRecovery: () => false,
    isFailingOver: () => deps.isFailingOver,
    isSigned: () => false,
    hasJoined: () => true,
    report: ({ alive }) => void reports.push(alive),
    started: () => {},
    onIsolated: () => {},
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
  Object.assign(deps, { responses: false, isFailingOver: true });
  expect(await rounds(5)).toEqual([]);
  deps.isFailingOver = false;
  expect(await rounds(1)).toEqual([]);
  expect(await rounds(1)).toEqual([false]);
  life.stop();
});
