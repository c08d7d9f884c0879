import { expect, test } from "bun:test";
import { type Waiter, WaitQueue } from "../../../../../proxy/pool/shared/queue/wait_queue.ts";
import { rngOf } from "../../../../random.ts";

type Client = Waiter & { readonly id: number };

test.each([1, 3000])("a waiter returns to its position after %d others have left", (count) => {
  const queue = new WaitQueue<Client>();
  const waiters: Client[] = Array.from({ length: count + 3 }, (_, id) => ({ id }));
  for (const waiter of waiters) queue.add(waiter, waiter.id + 1, 10);
  for (const waiter of waiters.slice(0, -1)) queue.remove(waiter);
  for (const id of [1, 0]) queue.add(waiters[id] as Client, id + 1, 20, 15 * id);
  expect(queue.leading(4).map(({ id }) => id)).toEqual([0, 1, count + 2]);
  expect(queue.all().map((waiter) => queue.sinceOf(waiter))).toEqual([20, 5, 10]);
  expect([queue.since, queue.firstSince(10)?.id]).toEqual([5, 0]);
});

test("behaves like a sorted list under any removals and long use", () => {
  const rng = rngOf(1);
  const queue = new WaitQueue<Client>();
  const list: { waiter: Client; ticket: number; since: number }[] = [];
  const idle: Client[] = Array.from({ length: 50 }, (_, id) => ({ id }));
  for (let now = 1; now < 20_000; now++) {
    const [waiter] = idle.splice(rng(2 * idle.length), 1);
    if (waiter !== undefined) {
      queue.remove(waiter); // it is not queued
      const ticket = rng(4) === 0 ? (waiter.ticket ?? now) : now;
      queue.add(waiter, ticket, now);
      list.push({ waiter, ticket, since: now });
      list.sort((a, b) => a.ticket - b.ticket);
    } else {
      for (const left of list.splice(rng(4) === 0 ? rng(list.length) : 0, 1)) {
        queue.remove(left.waiter);
        idle.push(left.waiter);
      }
    }
    expect([queue.size, queue.first, queue.since ?? Infinity]).toEqual([
      list.length,
      list[0]?.waiter,
      Math.min(...list.map(({ since }) => since)),
    ]);
  }
  expect(queue.all()).toEqual(list.map(({ waiter }) => waiter));
});
