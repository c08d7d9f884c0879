import { expect, test } from "bun:test";
import { isRetryDue } from "../../../core/auth/login_retry.ts";

function attemptsWithin(seconds: number, mayHaveChanged: boolean): number[] {
  const times: number[] = [];
  for (let now = 0; now <= seconds; now++) {
    const failures = { count: times.length, lastAt: (times.at(-1) ?? 0) * 1000 };
    if (isRetryDue(failures, now * 1000, mayHaveChanged)) times.push(now);
  }
  return times;
}

test("a rejected password is retried less and less often", () => {
  expect(attemptsWithin(400, false)).toEqual([0, 10, 30, 70, 150, 270, 390]);
});

test("frequent role changes do not cause frequent attempts", () => {
  expect(attemptsWithin(100, true)).toEqual([0, 1, 3, 7, 15, 31, 61, 91]);
});
