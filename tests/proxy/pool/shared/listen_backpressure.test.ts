import { expect, test } from "bun:test";
import { Backpressure } from "../../../../proxy/pool/shared/listen/backpressure.ts";

function setUp() {
  const calls: string[] = [];
  const conn = { pause: () => calls.push("pause"), resume: () => calls.push("resume") };
  return { calls, backpressure: new Backpressure<string>(conn) };
}

test("reading resumes when the last full queue drains", () => {
  const { calls, backpressure } = setUp();
  for (const reader of ["a", "a", "b"]) backpressure.onFull(reader);
  for (const reader of ["a", "c"]) backpressure.onDrain(reader);
  expect(calls).toEqual(["pause"]);
  backpressure.onDrain("b");
  expect(calls).toEqual(["pause", "resume"]);
});

test("the timeout runs only while others wait", () => {
  const { backpressure } = setUp();
  backpressure.onFull("a");
  for (const now of [0, 60_000]) expect(backpressure.tick(now, false)).toEqual([]);
  for (const now of [61_000, 70_000]) expect(backpressure.tick(now, true)).toEqual([]);
  expect(backpressure.tick(71_000, true)).toEqual(["a"]);
});

test("draining restarts the timeout", () => {
  const { backpressure } = setUp();
  for (const now of [0, 9000, 18_000]) {
    backpressure.onFull("a");
    expect(backpressure.tick(now, true)).toEqual([]);
    backpressure.onDrain("a");
  }
});
