import { expect, test } from "bun:test";
import { SlowdownDetector } from "../../../../proxy/session/statements/slowdown_detector.ts";

/** A statement that took 1 ms unprepared, and a client that executes it without pauses. */
function statement() {
  const detector = new SlowdownDetector();
  let now = 0;
  const record = (isPrepared: boolean, ms: number) => {
    now += ms;
    return detector.record(isPrepared, now - ms, now);
  };
  for (let i = 0; i < 8; i++) record(false, 1);
  const run = (count: number, durationOf: (isPrepared: boolean, n: number) => number) =>
    Array.from({ length: count }, (_, n) => {
      const isPrepared = !detector.takeControlTurn();
      return record(isPrepared, durationOf(isPrepared, n));
    });
  return { detector, run };
}

test("a statement that is much slower prepared is found within 25 executions", () => {
  const { run } = statement();
  expect(run(100, () => 0.5)).not.toContain("slower");
  expect(run(25, (isPrepared) => (isPrepared ? 10 : 1))).toContain("slower");
});

test("so is one whose every other value is slow", () => {
  const { run } = statement();
  expect(run(60, (isPrepared, n) => (isPrepared && n % 2 ? 20 : 1))).toContain("slower");
});

test("a busy server causes one comparison, and no suspension", () => {
  const { detector, run } = statement();
  expect(run(21, () => 10)).not.toContain("slower");
  for (let i = 0; i < 100; i++) {
    run(1, () => 10);
    expect(detector.isComparing).toBe(false);
  }
});

test("one wait for a lock does not decide a comparison", () => {
  const { detector, run } = statement();
  run(5, () => 10);
  expect(detector.isComparing).toBe(true);
  expect(run(16, (_, n) => (n === 1 ? 5000 : 1))).not.toContain("slower");
  expect(detector.isComparing).toBe(false);
});

test("executions that waited for the same lock start no comparison", () => {
  const { detector } = statement();
  for (let i = 0; i < 50; i++) expect(detector.record(true, 100 + i, 2000 + i)).toBe("outlier");
  expect(detector.isComparing).toBe(false);
});
