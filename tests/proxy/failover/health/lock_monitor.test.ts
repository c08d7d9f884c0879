import { expect, test } from "bun:test";
import type { ClusterState, NodeId } from "../../../../core/base/state.ts";
import type { LockReport } from "../../../../core/failover/diagnosis/lock_chains.ts";
import { LockMonitor } from "../../../../proxy/failover/health/lock_monitor.ts";
import type { ProbeDeps } from "../../../../proxy/server/connection.ts";

const lock = { mode: "ShareLock", type: "advisory", database: "shop", relationOid: undefined };
const blockedBy = (pid: number): LockReport => ({
  chains: [{ pid, session: undefined, waiting: 1, lock }],
});

function setUp(read: () => LockReport, sr_check_user = "monitor") {
  let seconds = 0;
  const checkedAt: number[] = [];
  const logged: string[] = [];
  const log = { write: (_: string, message: string) => logged.push(message) };
  const nodes = [
    { id: 0, status: "up" },
    { id: 1, status: "down" },
  ];
  const monitor = new LockMonitor({
    deps: { config: () => ({ sr_check_user }), log } as unknown as ProbeDeps,
    state: () => ({ nodes }) as unknown as ClusterState,
    clock: () => 1000 * seconds,
    signal: new AbortController().signal,
    read: async () => {
      checkedAt.push(seconds);
      return read();
    },
  });
  const run = async (count: number, newestSlowMs: (seconds: number) => number | undefined) => {
    for (const end = seconds + count; seconds < end; seconds++) {
      monitor.tick(newestSlowMs(seconds));
      await new Promise((resolve) => setImmediate(resolve));
    }
  };
  return { monitor, run, checkedAt, logged };
}

test.each<[string, (seconds: number) => number | undefined, number[]]>([
  ["no slow statement", () => undefined, []],
  ["one long query", (seconds) => 1000 * seconds, [0, 30]],
  ["a series of slow queries", () => 0, [0, 5, 10, 15, 20, 25, 30]],
])("checks are rate-limited: %s", async (_, slowMs, expected) => {
  const { run, checkedAt } = setUp(() => ({ chains: [] }));
  await run(32, slowMs);
  expect(checkedAt).toEqual(expected);
});

test("each head is logged once, even if its waiters time out and retry", async () => {
  let head = 7;
  const { monitor, run, checkedAt, logged } = setUp(() => blockedBy(head));
  await run(5, () => 0);
  expect(checkedAt).toEqual([0, 2, 4]);
  await run(5, () => undefined);
  expect(monitor.reportOf(0 as NodeId)).toBeUndefined();
  await run(5, () => 0);
  head = 8;
  await run(5, () => 0);
  expect(logged.map((line) => /process \d/.exec(line)?.[0])).toEqual(["process 7", "process 8"]);
});

test("a failure is reported, and logged once", async () => {
  const { monitor, run, logged } = setUp(() => {
    throw new Error("too many clients");
  });
  await run(20, () => 0);
  expect(monitor.reportOf(0 as NodeId)).toEqual({ chains: [], error: "too many clients" });
  expect(logged).toEqual(["could not check for lock waits on node 0"]);
});

test("without sr_check_user, nothing is queried or logged", async () => {
  const { monitor, run, checkedAt, logged } = setUp(() => blockedBy(7), "");
  await run(2, () => 0);
  expect(monitor.reportOf(0 as NodeId)?.error).toBe("sr_check_user is not set");
  expect([checkedAt, logged]).toEqual([[], []]);
});
