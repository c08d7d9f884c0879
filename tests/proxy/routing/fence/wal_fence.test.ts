import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { type Sample, WalFence } from "../../../../proxy/routing/fence/wal_fence.ts";

const [PRIMARY, STANDBY] = [nodeId(0), nodeId(1)];

/** Two servers in virtual time. Each reads its position when a query is sent. */
function simulate(roundTripMs = 1) {
  let now = 0;
  let timers: { at: number; resolve: () => void }[] = [];
  const sleep = (ms: number) =>
    new Promise<void>((resolve) => timers.push({ at: now + ms, resolve }));
  const newServer = () => ({
    lsn: 100,
    flushed: 0,
    timeline: 1,
    xid: 5,
    queries: 0,
    closes: 0,
    roundTripMs,
    isDown: false,
  });
  const [primary, standby] = [newServer(), newServer()];
  const cluster = { primary: PRIMARY as typeof PRIMARY | undefined };
  const fence = new WalFence({
    primary: () => cluster.primary,
    timeoutMs: () => 10,
    clock: () => now,
    sleep,
    connect: (node) => {
      const server = node === PRIMARY ? primary : standby;
      const serverId = `server${node}`;
      const query = async (): Promise<Sample | undefined> => {
        const { lsn, flushed, timeline, xid } = server;
        const position = [`0/${lsn}`, `${timeline}`, `${xid}`];
        const row = node === PRIMARY ? [...position, `0/${flushed || lsn}`] : position;
        const sample = { row, serverId, sentAt: now };
        server.queries++;
        await sleep(server.roundTripMs);
        return server.isDown ? undefined : sample;
      };
      return {
        query,
        serverId,
        isDenied: false,
        isDown: false,
        roundTripMs,
        tick() {},
        close: () => void server.closes++,
      };
    },
  });
  const advance = async (ms: number) => {
    for (const end = now + ms; now < end;) {
      now++;
      const due = timers.filter(({ at }) => at <= now);
      timers = timers.filter(({ at }) => at > now);
      for (const { resolve } of due) resolve();
      await new Promise(setImmediate);
    }
  };
  const read = (openedAt = 0) => {
    const result = { state: "waiting" };
    const onDone = (hasPassed: boolean) => {
      result.state = hasPassed ? "passed" : "expired";
    };
    fence.wait(STANDBY, { point: fence.nextPoint, openedAt, startedAt: now, onDone });
    return result;
  };
  const stateAfter = async (ms: number, openedAt = 0) => {
    const result = read(openedAt);
    await advance(ms);
    return result.state;
  };
  const isBehind = () => fence.isBehind(STANDBY, now);
  return { primary, standby, cluster, fence, advance, read, stateAfter, isBehind };
}

test("a read does not join a query that started before it arrived", async () => {
  const { primary, standby, advance, read } = simulate();
  const first = read();
  primary.lsn = 200;
  const second = read();
  await advance(5);
  expect([first.state, second.state]).toEqual(["passed", "waiting"]);
  standby.lsn = 200;
  await advance(3);
  expect(second.state).toBe("passed");
});

test("concurrent reads share their queries, and none runs without a read", async () => {
  const { primary, standby, advance, read } = simulate();
  const reads = Array.from({ length: 100 }, () => read());
  await advance(500);
  expect(reads.filter(({ state }) => state !== "passed")).toEqual([]);
  expect([primary.queries, standby.queries]).toEqual([2, 1]);
});

test("a lagging standby is skipped until a probe passes", async () => {
  const { primary, standby, advance, stateAfter, isBehind } = simulate();
  primary.lsn = 200;
  expect([await stateAfter(15), isBehind()]).toEqual(["expired", true]);
  await advance(100);
  standby.lsn = 200;
  expect(isBehind()).toBe(true);
  await advance(3);
  expect(isBehind()).toBe(false);
});

test("a round trip longer than the timeout is not lag", async () => {
  expect(await simulate(40).stateAfter(80)).toBe("passed");
});

test.each(["primary", "standby"] as const)("a hung or stopped %s ends the wait", async (name) => {
  const [hung, stopped] = [simulate(), simulate()];
  hung[name].roundTripMs = 60_000;
  stopped[name].isDown = true;
  expect([await hung.stateAfter(400), await stopped.stateAfter(3)]).toEqual(["expired", "expired"]);
});

test("the position of a server that is no longer the primary does not count", async () => {
  const { cluster, advance, read } = simulate();
  const result = read();
  cluster.primary = undefined;
  await advance(5);
  expect(result.state).toBe("expired");
});

test.each([
  ["unflushed WAL without a commit", { lsn: 150, flushed: 100 }, "passed"],
  ["flushed a part of a page image", { lsn: 2500, flushed: 2000 }, "passed"],
  ["flushed a page with a commit", { lsn: 2500, flushed: 2000, xid: 6 }, "expired"],
  ["an asynchronous commit", { lsn: 150, flushed: 100, xid: 6 }, "expired"],
  ["a newer timeline", { lsn: 50, timeline: 2 }, "expired"],
])("the primary has %s", async (_, position, expected) => {
  const { primary, stateAfter } = simulate();
  Object.assign(primary, position);
  expect(await stateAfter(20)).toBe(expected);
});

test("a position from before a crash does not count for a later connection", async () => {
  const { standby, stateAfter } = simulate();
  expect(await stateAfter(10)).toBe("passed");
  standby.lsn = 50;
  expect(await stateAfter(20, 10)).toBe("expired");
});

test("the connection to a standby that stays behind is replaced every five seconds", async () => {
  const { primary, standby, fence, stateAfter } = simulate();
  const tick = (count: number) => {
    for (let i = 0; i < count; i++) fence.tick();
    return standby.closes;
  };
  expect([await stateAfter(20), tick(10)]).toEqual(["passed", 0]);
  Object.assign(primary, { lsn: 200, xid: 6 });
  expect([await stateAfter(20), tick(10)]).toEqual(["expired", 2]);
});
