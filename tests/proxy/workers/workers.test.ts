import { expect, mock, test } from "bun:test";
import type { Log } from "../../../core/base/ports.ts";
import { Reports } from "../../../proxy/workers/reports.ts";
import type { MainApi } from "../../../proxy/workers/rpc_api.ts";
import { Workers } from "../../../proxy/workers/workers.ts";
import { engineFixture } from "../engine_fixture.ts";

const silent: Log = { enabled: () => false, write() {}, as: () => silent };

async function started() {
  const { engine } = engineFixture();
  const workers = new Workers({
    ...{ count: 1, engine, processSecret: new Uint8Array(), log: silent },
    program: { file: process.execPath, args: [`${import.meta.dir}/mock_worker.ts`] },
    handlers: {} as MainApi,
    poolKey: () => undefined,
    builtInPasswords: () => undefined,
    readsAllStats: () => false,
    cancelElsewhere: async () => false,
    onPoolEffects() {},
    onDdl() {},
  });
  await workers.start();
  return { engine, workers };
}

test.skipIf(process.platform !== "linux")(
  "the workers' reports decide when clients have left, not cached state",
  async () => {
    const { engine, workers } = await started();
    const quiet = workers.quiesce(60_000);
    expect(workers.busyCount).toBe(1);
    workers.rejectWaiting();
    const { empty, release } = await quiet;
    expect([empty, workers.busyCount]).toEqual([true, 0]);
    release();
    await workers.close();
    await engine.untilEmpty();
  },
);

test.skipIf(process.platform !== "linux")(
  "a drain ends although a worker does not respond",
  async () => {
    const { engine, workers } = await started();
    const { empty, release } = await workers.drain([], 0);
    expect(empty).toBe(false);
    release();
    await workers.close();
    await engine.untilEmpty();
  },
);

test("a worker with an overdue report is not polled again until it arrives", async () => {
  const report = Promise.withResolvers();
  const worker = { calls: { call: mock(() => report.promise) } };
  const reports = new Reports(() => [worker as never]);
  for (const _ of [1, 2]) await reports.refresh();
  expect(worker.calls.call).toHaveBeenCalledTimes(1);
  report.resolve({});
  await report.promise;
  await reports.refresh();
  expect(worker.calls.call).toHaveBeenCalledTimes(2);
});

test("a worker that needs no list of clients gets none, and does not wait for one that does", async () => {
  const reportWith = (...pooledClients: string[]) => ({ pooledClients }) as never;
  const [brief, full] = [0, 1].map(() => {
    const response = Promise.withResolvers();
    return { response, calls: { call: mock(() => response.promise) } };
  });
  const reports = new Reports(() => [brief, full] as never);
  const toBrief = reports.collectFor(brief as never, { report: reportWith(), detail: "brief" });
  const toFull = reports.collectFor(full as never, { report: reportWith("ann"), detail: "full" });
  expect((await toBrief).reports).toMatchObject([{ pooledClients: [] }, { pooledClients: [] }]);
  expect(full?.calls.call).toHaveBeenCalledWith("report", ["brief"]);
  brief?.response.resolve(reportWith("bob"));
  expect((await toFull).reports.flatMap(({ pooledClients }) => pooledClients).join()).toBe(
    "ann,bob",
  );
});
