import { describe, expect, test } from "bun:test";
import {
  areHeldIndefinitely,
  type Slot,
  type SlotHolder,
  Slots,
} from "../../../../proxy/pool/slots/slots.ts";

const never = new AbortController().signal;

/** A slot that is free at once. */
function take(slots: Slots, client?: object): Slot {
  const slot = slots.acquire(never, client);
  if (slot instanceof Promise) throw new Error("no slot was free");
  return slot;
}

describe("Slots", () => {
  test("are assigned lowest first, with distinct pids", () => {
    const slots = new Slots({ count: 3, firstPid: 100, now: 5 });
    const given = [take(slots), take(slots)];
    expect(given.map(({ index, pid, startedAt }) => [index, pid, startedAt])).toEqual([
      [0, 100, 5],
      [1, 101, 5],
    ]);
    expect([slots.freeCount, slots.busyCount, slots.waitingCount]).toEqual([1, 2, 0]);
    expect(slots.all.map((slot) => slots.isFree(slot))).toEqual([false, false, true]);
  });

  test("waiting clients are served in FIFO order", async () => {
    const slots = new Slots({ count: 1, firstPid: 1, now: 0 });
    const only = take(slots);
    const served: string[] = [];
    const waits = ["first", "second", "third"].map(async (name) => {
      const slot = await slots.acquire(never);
      served.push(name);
      slots.release(slot, 9);
    });
    expect(slots.waitingCount).toBe(3);
    slots.release(only, 7);
    await Promise.all(waits);
    expect(served).toEqual(["first", "second", "third"]);
    expect([slots.freeCount, slots.waitingCount]).toEqual([1, 0]);
    expect([only.clientCount, only.lastUsedAt]).toEqual([4, 9]);
  });

  test("an aborted waiter gets the reason, leaves the queue and holds nothing", async () => {
    const slots = new Slots({ count: 1, firstPid: 1, now: 0 });
    const only = take(slots);
    const [leaver, stayer] = [new AbortController(), new AbortController()];
    const left = Promise.resolve(slots.acquire(leaver.signal)).then(
      () => "served",
      (error: unknown) => error,
    );
    const stayed = slots.acquire(stayer.signal);
    const reason = new Error("the client is gone");
    leaver.abort(reason);
    expect(await left).toBe(reason);
    expect(slots.waitingCount).toBe(1);
    slots.release(only, 1);
    expect(await stayed).toBe(only);
    stayer.abort(new Error("too late"));
    slots.release(only, 2);
    expect([slots.freeCount, slots.busyCount]).toEqual([1, 0]);
  });

  test("a client is identified by the number of the slot that it will get", () => {
    const slots = new Slots({ count: 3, firstPid: 10, now: 0 });
    const [ann, bob] = [{}, {}];
    expect([slots.reserve(ann), slots.reserve(bob)]).toEqual([10, 11]);
    expect([slots.freeCount, slots.busyCount]).toEqual([3, 0]);
    expect([bob, undefined, ann].map((client) => take(slots, client).pid)).toEqual([11, 12, 10]);
  });

  test("a reserved number is unique and blocks no client", () => {
    const slots = new Slots({ count: 1, firstPid: 10, now: 0 });
    const [silent, late, next] = [{}, {}, {}];
    expect([slots.reserve(silent), slots.reserve(late)]).toEqual([10, 11]);
    const only = take(slots, late);
    expect(only.pid).toBe(10);
    slots.release(only, 1);
    expect(slots.reserve(next)).toBe(10);
    slots.unreserve(silent); // it has lost that number
    expect(slots.isFree(only)).toBe(true);
    expect(slots.reserve({})).toBe(12);
    slots.unreserve(next);
    expect([slots.freeCount, take(slots)]).toEqual([1, only]);
  });

  test("a recycled slot has a new pid and a zero use count", () => {
    const slots = new Slots({ count: 2, firstPid: 10, now: 0 });
    const slot = take(slots);
    slots.release(slot, 50);
    slots.recycle(slot, 60);
    const { pid, startedAt, clientCount, lastUsedAt } = slot;
    expect({ pid, startedAt, clientCount, lastUsedAt }).toEqual({
      pid: 12,
      startedAt: 60,
      clientCount: 0,
      lastUsedAt: 0,
    });
  });

  test("a signal that is aborted already waits for nothing", async () => {
    const slots = new Slots({ count: 1, firstPid: 1, now: 0 });
    take(slots);
    const reason = new Error("shutting down");
    const waiting = Promise.resolve(slots.acquire(AbortSignal.abort(reason)));
    expect(await waiting.catch((error: unknown) => error)).toBe(reason);
    expect(slots.waitingCount).toBe(0);
  }, 1000);

  test("clients queue while admission is closed and enter in order when it opens", async () => {
    const slots = new Slots({ count: 2, firstPid: 1, now: 0 });
    const first = take(slots);
    slots.shut();
    slots.shut();
    const given: number[] = [];
    const waits = [1, 2, 3].map(async (turn) => {
      await slots.acquire(never);
      given.push(turn);
    });
    slots.release(first, 1);
    slots.open();
    expect([slots.busyCount, slots.waitingCount]).toEqual([0, 3]);
    slots.open();
    await Promise.all(waits.slice(0, 2));
    expect(given).toEqual([1, 2]);
    expect([slots.busyCount, slots.waitingCount]).toEqual([2, 1]);
  });
});

test("clients still waiting after a resume are reported, since other engines may have free slots", () => {
  let received = 0;
  const slots = new Slots({ count: 1, firstPid: 10, now: 0, onWait: () => received++ });
  slots.shut();
  for (let i = 0; i < 2; i++) void slots.acquire(never);
  expect(received).toBe(2);
  slots.open();
  expect([slots.waitingCount, received]).toEqual([1, 3]);
});

test("an unused slot goes to a client waiting at another engine", async () => {
  const [one, other] = [[0], [1]].map((indexes) => {
    const given = indexes.map((index) => ({ index, pid: 10 + index, startedAt: 0 }));
    return new Slots({ count: 2, firstPid: 100, now: 0, given });
  });
  if (one === undefined || other === undefined) throw new Error("unreachable");
  await one.acquire(never);
  const second = one.acquire(never);
  expect([one.waitingCount, one.donate(1)]).toEqual([1, []]);
  one.adopt(other.donate(5));
  expect(await second).toMatchObject({ index: 1, pid: 11 });
  expect([one.all.length, other.all.length, other.freeCount]).toEqual([2, 0, 0]);
});

test("another engine gets a slot after the clients that have waited before, and ahead of later ones", async () => {
  const slots = new Slots({ count: 1, firstPid: 10, now: 0 });
  const only = take(slots);
  const first = slots.acquire(never, {}, 5);
  const given = slots.donateWhenFree();
  const later = slots.acquire(never, {}, 6);
  expect([slots.waitingCount, slots.waitingSince]).toEqual([2, 5]);
  slots.release(only, 7);
  slots.release(await first, 8);
  expect(await given).toMatchObject({ index: 0, clientCount: 2 });
  expect([slots.all.length, slots.waitingCount, slots.waitingSince]).toEqual([0, 1, 6]);
  slots.adopt([await given]);
  expect(await later).toMatchObject({ index: 0 });
  expect(slots.waitingSince).toBe(Number.POSITIVE_INFINITY);
});

test("only clients that have waited long enough for a slot may be rejected", () => {
  const slots = new Slots({ count: 1, firstPid: 10, now: 0 });
  take(slots);
  const early = { name: "early" };
  void slots.acquire(never, early, 5);
  void slots.donateWhenFree();
  void slots.acquire(never, { name: "late" }, 6);
  expect([...slots.waitersBefore(6)]).toEqual([early]);
});

test("a slot reserved for a silent client goes to a waiter at another engine", () => {
  const slots = new Slots({ count: 2, firstPid: 10, now: 0 });
  const silent = {};
  slots.reserve(silent);
  expect(slots.donate(1)).toMatchObject([{ pid: 11 }]);
  expect(slots.donate(1)).toMatchObject([{ pid: 10 }]);
  slots.unreserve(silent);
  expect(slots.freeCount).toBe(0);
});

describe("slots are held permanently", () => {
  const pooled = { slotTakenAt: 10, idleSeenAt: 95 };
  const rows: readonly [string, readonly (SlotHolder | undefined)[], boolean][] = [
    ["by connections that stay open", [pooled, pooled], true],
    ["but one that is free", [pooled, undefined], false],
    ["but one that was taken a moment ago", [pooled, { ...pooled, slotTakenAt: 91 }], false],
    ["but one that runs a long statement", [pooled, { ...pooled, idleSeenAt: 0 }], false],
  ];
  test.each(rows)("%s", (_, holders, expected) => {
    expect(areHeldIndefinitely(holders, 90)).toBe(expected);
  });
});
