import { describe, expect, test } from "bun:test";
import { FailedLogins, type LoginAttempt, loginDelayMs } from "../../../core/auth/failed_logins.ts";

const limits = { after: 3, maxMs: 5000 };
const ann = { user: "ann", address: "10.0.0.7" };

/** So many wrong passwords of ann, at this time. */
function failing(times: number, now = 0, failed = new FailedLogins()): FailedLogins {
  for (let i = 0; i < times; i++) failed.fail(failed.begin(ann, now, limits), now);
  return failed;
}

const waitOf = ({ waitMs, isOverLimit }: LoginAttempt) => (isOverLimit ? "too many" : waitMs);

describe("the delay after failed logins", () => {
  test("grows with each failure beyond the threshold, up to the maximum", () => {
    const delays = [0, 1, 2, 3, 4, 5, 8, 9, 10_000].map((count) => loginDelayMs(count, limits));
    expect(delays).toEqual([0, 0, 0, 100, 200, 400, 3200, 5000, 5000]);
  });

  test("is counted from the last failure", () => {
    const failed = failing(3, 1000);
    expect([1000, 1040, 1100, 9000].map((now) => failed.begin(ann, now, limits).waitMs)).toEqual([
      100, 60, 0, 0,
    ]);
  });

  test("does not affect other clients", () => {
    const failed = failing(9);
    expect(failed.begin({ ...ann, user: "bob" }, 0, limits).waitMs).toBe(0);
    expect(failed.begin({ ...ann, address: "10.0.0.8" }, 0, limits).waitMs).toBe(0);
    expect(failed.begin(ann, 0, limits).waitMs).toBe(5000);
  });

  test("is reset by a successful login", () => {
    const failed = failing(9);
    expect(failed.succeed(failed.begin(ann, 0, limits), 5000)?.count).toBe(9);
    expect(failed.begin(ann, 5000, limits).waitMs).toBe(0);
    expect(failed.all).toEqual([]);
  });

  test("expires after ten minutes", () => {
    const failed = failing(9);
    expect(failed.begin(ann, 599_999, limits).failures?.count).toBe(9);
    expect(failed.begin(ann, 600_000, limits).failures).toBeUndefined();
    expect(failed.all).toEqual([]);
  });

  test("does not grow for clients that disconnect without responding", () => {
    const failed = failing(3);
    for (let i = 0; i < 100; i++) failed.abandon(failed.begin(ann, 0, limits));
    expect(waitOf(failed.begin(ann, 0, limits))).toBe(100);
  });

  test("allows at most twenty concurrent attempts", () => {
    const failed = failing(9);
    const attempts = Array.from({ length: 22 }, () => failed.begin(ann, 5000, limits));
    expect(attempts.map(waitOf)).toEqual([...Array(20).fill(0), "too many", "too many"]);
    for (const attempt of attempts.slice(0, 3)) failed.fail(attempt, 5000);
    const next = Array.from({ length: 4 }, () => waitOf(failed.begin(ann, 5000, limits)));
    expect(next).toEqual([5000, 5000, 5000, "too many"]);
  });

  test("takes a bounded amount of memory, whatever names are tried", () => {
    const failed = new FailedLogins(50);
    for (let i = 0; i < 200; i++) {
      failed.fail(failed.begin({ ...ann, user: `${i}`.padEnd(10_000, "x") }, 0, limits), 0);
    }
    expect(failed.all).toHaveLength(50);
    expect(failed.all.every(({ user }) => user.length === 63)).toBe(true);
    expect(failed.all.at(-1)?.user).toStartWith("199x");
  });

  test("is shared by names that PostgreSQL treats as equal", () => {
    const failed = new FailedLogins();
    const name = "é".repeat(31);
    for (const end of ["x", "xy", "xz"]) {
      failed.fail(failed.begin({ ...ann, user: name + end }, 0, limits), 0);
    }
    expect(failed.all.map(({ user, count }) => [user, count])).toEqual([[`${name}x`, 3]]);
  });
});
