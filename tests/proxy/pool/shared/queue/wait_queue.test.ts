import { expect, test } from "bun:test";
import { WaitQueue } from "../../../../../proxy/pool/shared/queue/wait_queue.ts";
import { rngOf } from "../../../../random.ts";

type Waiter = { readonly id: number; position?: number };

test.each([1, 3000])("a waiter is restored to its place after %d others have left", (count) => {
  const queue = new WaitQueue<Waiter>();
  const waiters: Waiter[] = Array.from({ length: count + 3 }, (_, id) => ({ id }));
  for (const waiter of waiters) queue.add(waiter, waiter.id);
  for (const waiter of waiters.slice(0, -1)) queue.remove(waiter);
  for (const id of [0, 1]) queue.restore(waiters[id] as Waiter, id, id);
  expect(queue.leading(4).map(({ id }) => id)).toEqual([0, 1, count + 2]);
  expect(queue.all().map((waiter) => queue.sinceOf(waiter))).toEqual([0, 1, count + 2]);
});

test("behaves like a list under any removals and long use", () => {
  const rng = rngOf(1);
  const queue = new WaitQueue<Waiter>();
  const list: { waiter: Waiter; since: number }[] = [];
  const idle: Waiter[] = Array.from({ length: 50 }, (_, id) => ({ id }));
  for (let now = 0; now < 20_000; now++) {
    const [waiter] = idle.splice(rng(2 * idle.length), 1);
    if (waiter !== undefined) {
      queue.remove(waiter); // it has the position of its last wait, or none
      queue.add(waiter, now);
      list.push({ waiter, since: now });
    } else {
      for (const left of list.splice(rng(4) === 0 ? rng(list.length) : 0, 1)) {
        queue.remove(left.waiter);
        idle.push(left.waiter);
      }
    }
    const [first] = list;
    expect([queue.size, queue.first, queue.since]).toEqual([
      list.length,
      first?.waiter,
      first?.since,
    ]);
  }
  expect(queue.all()).toEqual(list.map(({ waiter }) => waiter));
});
