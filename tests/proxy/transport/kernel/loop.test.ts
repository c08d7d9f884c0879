/** When the loop of the sockets lets the runtime work, and when it stops. */
import { afterEach, beforeEach, expect, spyOn, test } from "bun:test";
import { scheduleImmediate } from "../../../../proxy/transport/immediate.ts";
import type { EpollPoller } from "../../../../proxy/transport/kernel/epoll.ts";
import { SocketLoop } from "../../../../proxy/transport/kernel/loop.ts";

let now = 0;
let clock: ReturnType<typeof spyOn>;
beforeEach(() => {
  now = 0;
  clock = spyOn(performance, "now").mockImplementation(() => now);
});
afterEach(() => clock.mockRestore());

const runtimesTurn = () => new Promise((resolve) => setImmediate(resolve));

/** A loop whose turns take a millisecond each, and have events until the time is `busyUntil`. */
function fixture(busyUntil: number, runtimeReadyAt = -1) {
  const poller = {
    handleCount: 0,
    onWork() {},
    turn: () => (++now <= busyUntil ? 1 : 0),
    runtimeIsReady: () => now === runtimeReadyAt,
  };
  new SocketLoop(poller as unknown as EpollPoller);
  poller.onWork();
  return poller;
}

test("under full load the runtime runs every 20 ms, and immediately when it has an event", async () => {
  fixture(70, 45);
  const turnsAt: number[] = [];
  while (now <= 70) {
    await runtimesTurn();
    turnsAt.push(now);
  }
  expect(turnsAt).toEqual([20, 40, 45, 65, 71]);
});

test("without sockets the loop stops until one is added", async () => {
  const poller = fixture(0);
  for (let count = 0; count < 5; count++) await runtimesTurn();
  expect(now).toBe(1);
  poller.onWork();
  await runtimesTurn();
  expect(now).toBe(2);
});

test("the loop yields without blocking while an immediate is pending", async () => {
  const turn = spyOn(fixture(1), "turn");
  await new Promise<void>(scheduleImmediate);
  expect(turn).toHaveBeenCalledTimes(1);
  expect(turn).toHaveBeenCalledWith(0);
  await runtimesTurn();
  expect(turn).toHaveBeenLastCalledWith(20);
});
