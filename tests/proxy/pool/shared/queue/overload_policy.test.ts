/** Simulates ten connections, statements of 100 ms and a client timeout of one second. */
import { expect, test } from "bun:test";
import { OverloadPolicy } from "../../../../../proxy/pool/shared/queue/overload_policy.ts";
import { type Waiter, WaitQueue } from "../../../../../proxy/pool/shared/queue/wait_queue.ts";

type Statement = Waiter & { readonly at: number; readonly timeoutMs: number; latencyMs?: number };

/** The load is three times the capacity for 20 s, and then half of it. */
function simulate(policy: OverloadPolicy | undefined, waitMaxMs = 0): readonly Statement[] {
  const queue = new WaitQueue<Statement>();
  const all: Statement[] = [];
  for (let now = 0; now < 30_000; now += 10) {
    for (let count = now < 20_000 ? 3 : Number(now % 20 === 0); count > 0; count--) {
      const statement = { at: now, timeoutMs: all.length % 100 === 0 ? Infinity : 1000 };
      all.push(statement);
      queue.add(statement, all.length, now);
    }
    for (const statement of queue.all().filter(({ at, timeoutMs }) => now - at >= timeoutMs)) {
      policy?.onWaitCanceled(now - statement.at, now);
      queue.remove(statement);
    }
    const next = policy?.next(queue, now, waitMaxMs) ?? queue.first;
    if (next === undefined) continue;
    queue.remove(next);
    next.latencyMs = now + 100 - next.at;
  }
  return all;
}

const goodput = (all: readonly Statement[]) =>
  all.filter(({ at, latencyMs = Infinity, timeoutMs }) => at < 20_000 && latencyMs < timeoutMs)
    .length / 2000;
const maxLatency = (all: readonly Statement[]) =>
  Math.max(...all.map(({ latencyMs = Infinity }) => latencyMs));
const statements = simulate(new OverloadPolicy());

test("statements complete under overload, unlike in FIFO order", () => {
  expect(goodput(simulate(undefined))).toBeLessThan(0.2);
  expect(goodput(statements)).toBeGreaterThan(0.95);
});

test("clients without a timeout do not starve", () => {
  expect(maxLatency(statements.filter(({ timeoutMs }) => timeoutMs === Infinity))).toBeLessThan(
    2200,
  );
});

test("clients without a timeout run before query_wait_timeout", () => {
  const all = simulate(new OverloadPolicy(), 1500);
  expect(maxLatency(all.filter(({ timeoutMs }) => timeoutMs === Infinity))).toBeLessThan(1500);
  expect(goodput(all)).toBeGreaterThan(0.95);
});

test("latency returns to normal after the overload", () => {
  expect(maxLatency(statements.filter(({ at }) => at > 23_000))).toBe(100);
});

test("occasional cancel requests keep FIFO order", () => {
  const policy = new OverloadPolicy();
  const queue = new WaitQueue<Waiter>();
  for (let now = 0; now <= 100_000; now += 5000) policy.onWaitCanceled(1000, now);
  for (const at of [99_100, 100_000]) queue.add({}, at, at);
  expect(policy.next(queue, 100_000, 0)).toBeUndefined();
});
