import { expect, test } from "bun:test";
import { WaitQueue } from "../../../../../proxy/pool/shared/queue/wait_queue.ts";
import { rngOf } from "../../../../random.ts";

type Waiter = { readonly id: number; position?: number };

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
