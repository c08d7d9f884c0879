import { expect, test } from "bun:test";
import type { LoginAttempt } from "../../../../core/auth/failed_logins.ts";
import type { Log } from "../../../../core/base/ports.ts";
import { LoginDelays } from "../../../../proxy/client/login/login_delays.ts";
import { Meters } from "../../../../proxy/stats/meters.ts";
import { eventually } from "../../../cluster/harness/machine.ts";

const ann = { user: "ann", address: "10.0.0.7" };
const wrong = { hasResponded: true, sqlstate: "28P01" };
const right = { hasResponded: true, sqlstate: undefined };

/** The clock stands: whoever waits does so until somebody lets him go on. */
function fixture(login_delay_max = 60_000) {
  const lines: string[] = [];
  const log: Log = {
    enabled: () => true,
    write: (severity, message) => lines.push(`${severity} ${message}`),
    as: () => log,
  };
  const config = { login_delay_after: 2, login_delay_max };
  const meters = new Meters(() => 0);
  const delays = new LoginDelays({ config, meters, steadyClock: () => 0 });
  const begin = (signal = new AbortController().signal) => delays.begin(ann, signal);
  const fail = async (times: number) => {
    for (let i = 0; i < times; i++) delays.end(await begin(), wrong, log);
  };
  return { delays, begin, fail, log, lines, config, meters };
}

/** Twelve failures in a row, at once: the next one waits for a minute. */
async function delayed(): Promise<ReturnType<typeof fixture>> {
  const staged = fixture();
  const attempts = await Promise.all(Array.from({ length: 12 }, () => staged.begin()));
  for (const attempt of attempts) staged.delays.end(attempt, wrong, staged.log);
  return staged;
}

test("a successful login releases waiting clients and is logged", async () => {
  const { delays, begin, log, lines, meters } = await delayed();
  const signal = new AbortController().signal;
  const other = await delays.begin({ ...ann, address: "10.0.0.8" }, signal);
  const waiting = [begin(), begin()];
  expect(delays.view()).toEqual({
    waitingCount: 2,
    origins: [{ ...ann, count: 12, sinceMs: 0, delayMs: 60_000, waiting: 2 }],
  });
  delays.end(other, right, log);
  expect(delays.waitingCount).toBe(2);
  // It began before the others had failed.
  delays.end({ origin: ann, failures: undefined, waitMs: 0, isOverLimit: false }, right, log);
  for (const attempt of await Promise.all(waiting)) delays.end(attempt, right, log);
  expect(meters.process.loginDelays).toBe(2);
  expect(delays.view()).toEqual({ waitingCount: 0, origins: [] });
  expect(lines).toEqual([
    'WARNING logins of user "ann" from 10.0.0.7 are now delayed',
    'LOG user "ann" from 10.0.0.7 has logged in after 12 failures',
  ]);
});

test("a client that disconnects while waiting is removed", async () => {
  const { delays, begin } = await delayed();
  const client = new AbortController();
  const waiting = begin(client.signal);
  client.abort(new Error("gone"));
  expect(waiting).rejects.toThrow("gone");
  expect(begin(client.signal)).rejects.toThrow("gone");
  await Promise.allSettled([waiting]);
  await new Promise((resolve) => setImmediate(resolve));
  expect(delays.view()).toMatchObject({ waitingCount: 0, origins: [{ waiting: 0 }] });
});

test("twenty concurrent attempts proceed, and the rest queue", async () => {
  const { delays, begin, fail, log } = fixture(1);
  await fail(2);
  const came: LoginAttempt[] = [];
  const all = Array.from({ length: 70 }, async () => came.push(await begin()));
  for (const waiting of [50, 30, 10]) {
    await eventually(() => came.length >= 20);
    expect([came.length, delays.waitingCount]).toEqual([20, waiting]);
    for (const attempt of came.splice(0)) delays.end(attempt, wrong, log);
  }
  await Promise.all(all);
  expect([came.length, delays.waitingCount]).toEqual([10, 0]);
});

test("only a wrong secret counts", async () => {
  const { delays, begin, log } = fixture();
  const outcomes = [
    { hasResponded: false, sqlstate: "28P01" },
    { hasResponded: true, sqlstate: "53300" },
    { hasResponded: true, sqlstate: "3D000" },
    { hasResponded: false, sqlstate: undefined },
  ];
  for (const outcome of [...outcomes, ...outcomes]) delays.end(await begin(), outcome, log);
  expect(delays.view().origins).toEqual([]);
});

test("login_delay_max = 0 disables throttling", async () => {
  const { meters, delays, fail, lines } = fixture(0);
  await fail(100);
  expect(meters.process.loginDelays).toBe(0);
  expect(delays.view()).toEqual({ waitingCount: 0, origins: [] });
  expect(lines).toEqual([]);
});

test("failed and successful logins are shared between engines", async () => {
  const staged = fixture();
  const received: unknown[] = [];
  const elsewhere = new LoginDelays({
    meters: new Meters(() => 0),
    config: staged.config,
    steadyClock: () => 0,
    others: {
      loginEnded(origin, isRight) {
        received.push(isRight);
        staged.delays.recordRemoteResult(origin, isRight);
      },
    },
  });
  const signal = new AbortController().signal;
  const first = await Promise.all([1, 2, 3].map(() => elsewhere.begin(ann, signal)));
  for (const attempt of first.slice(1)) elsewhere.end(attempt, wrong, staged.log);
  expect(staged.delays.view().origins).toMatchObject([{ user: "ann", count: 2 }]);
  const waiting = staged.begin();
  for (const attempt of first.slice(0, 1)) elsewhere.end(attempt, right, staged.log);
  await waiting;
  expect(received).toEqual([false, false, true]);
});
