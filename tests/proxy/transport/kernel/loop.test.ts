/** When the loop of the sockets lets the runtime work, and when the thread sleeps. */
import { afterEach, beforeEach, expect, spyOn, test } from "bun:test";
import { SocketLoop } from "../../../../proxy/transport/kernel/loop.ts";
import type { Poller } from "../../../../proxy/transport/kernel/poller.ts";

let now = 0;
let clock: ReturnType<typeof spyOn>;
beforeEach(() => {
  now = 0;
  clock = spyOn(performance, "now").mockImplementation(() => now);
});
afterEach(() => clock.mockRestore());

const runtimesTurn = () => new Promise((resolve) => setImmediate(resolve));

/** A loop whose turns take a millisecond each, and have events until the time is `busyUntil`. */
function stage(busyUntil: number, runtimeReadyAt = -1) {
  const waker = { isArmed: false, onWake() {}, arm() {}, disarm() {} };
  waker.arm = () => Object.assign(waker, { isArmed: true });
  waker.disarm = () => Object.assign(waker, { isArmed: false });
  const poller = {
    subjects: 1,
    onWork() {},
    turn: () => (++now <= busyUntil ? 1 : 0),
    runtimeIsReady: () => now === runtimeReadyAt,
  };
  new SocketLoop(poller as unknown as Poller, waker);
  poller.onWork();
  return { poller, waker };
}

test("under full load the runtime has its turn every 20 ms, and at once when it has an event", async () => {
  const { waker } = stage(70, 45);
  const turnsAt: number[] = [];
  while (!waker.isArmed) {
    await runtimesTurn();
    turnsAt.push(now);
  }
  expect(turnsAt).toEqual([20, 40, 45, 65, 71]);
});

test("without traffic the thread sleeps until the waker or a new request ends that", async () => {
  const { poller, waker } = stage(0);
  for (let count = 0; count < 5; count++) await runtimesTurn();
  expect([now, waker.isArmed]).toEqual([1, true]);
  waker.onWake();
  expect(now).toBe(2);
  poller.onWork();
  expect(waker.isArmed).toBe(false);
  await runtimesTurn();
  expect([now, waker.isArmed]).toEqual([3, true]);
});
