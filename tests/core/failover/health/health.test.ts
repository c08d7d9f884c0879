import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { type NodeStatus, nodeId } from "../../../../core/base/state.ts";
import {
  type HealthEffect,
  type HealthEvent,
  type HealthInput,
  type HealthState,
  initialHealth,
  markUnreachable,
  scheduleNow,
  stepHealth,
  wakeAt,
} from "../../../../core/failover/health/health.ts";

type Settings = Partial<HealthInput["settings"]> &
  Partial<Pick<HealthInput, "status" | "allowToFailover" | "streamsAgain" | "mayRestore">>;

/** One machine with a clock of its own. */
class HealthCheckFixture {
  state: HealthState = initialHealth;
  now = 1_000_000;
  status: NodeStatus = "up";
  retryTimeoutMs = 0;
  isLeaseExpired = false;
  settings: Settings;

  constructor(settings: Settings = {}) {
    this.settings = settings;
  }

  step(event: HealthEvent): readonly HealthEffect[] {
    const { status, allowToFailover, streamsAgain, mayRestore, ...changes } = this.settings;
    const [state, effects] = stepHealth(this.state, event, {
      node: nodeId(1),
      settings: {
        health_check_period: 10,
        health_check_timeout: 20,
        health_check_max_retries: 0,
        health_check_retry_delay: 1,
        ...changes,
      },
      status: status ?? this.status,
      allowToFailover: allowToFailover ?? true,
      streamsAgain: streamsAgain ?? false,
      mayRestore: mayRestore ?? true,
      isLeaseExpired: this.isLeaseExpired,
      retryTimeoutMs: this.retryTimeoutMs,
      autoFailbackIntervalMs: 60_000,
      now: this.now,
      timeOfDay: this.now,
    });
    this.state = state;
    return effects;
  }

  /** Sleeps as long as the machine wants, and ticks. */
  tick(): readonly HealthEffect[] {
    this.now = Math.max(this.now, wakeAt(this.state) ?? this.now);
    return this.step({ kind: "tick" });
  }

  response(afterMs = 5): readonly HealthEffect[] {
    this.now += afterMs;
    return this.step({ kind: "succeeded" });
  }

  fail(afterMs = 5, timedOut = false): readonly HealthEffect[] {
    this.now += afterMs;
    return this.step({ kind: "failed", why: "refused", timedOut });
  }
}

const messages = (effects: readonly HealthEffect[]) =>
  effects.flatMap((effect) => (effect.kind === "log" ? [effect.message] : []));
const kinds = (effects: readonly HealthEffect[]) => effects.map(({ kind }) => kind).join(" ");

describe("the health check of a node", () => {
  test.each([
    { retryTimeoutMs: 0, attemptMs: 3000, attempts: 6 },
    { retryTimeoutMs: 10_000, attemptMs: 3000, attempts: 3 },
    { retryTimeoutMs: 10_000, attemptMs: 1, attempts: 6 },
    { retryTimeoutMs: 10_000, attemptMs: 60_000, attempts: 2 },
  ])("health_check_retry_timeout limits slow attempts: %j", (expected) => {
    const check = new HealthCheckFixture({
      health_check_max_retries: 5,
      health_check_retry_delay: 2,
    });
    check.retryTimeoutMs = expected.retryTimeoutMs;
    let attempts = 0;
    do {
      check.tick();
      attempts++;
    } while (!kinds(check.fail(expected.attemptMs)).includes("detach"));
    expect(attempts).toBe(expected.attempts);
  });

  test("retries during local resource exhaustion without detaching the node", () => {
    const bench = new HealthCheckFixture();
    const lack = (why: string) => bench.step({ kind: "resource_error", why });
    bench.tick();
    expect(messages(lack("no descriptors"))).toEqual(["could not run the health check of node 1"]);
    for (let round = 0; round < 20; round++) {
      const before = bench.now;
      expect(kinds(bench.tick())).toBe("try");
      expect(bench.now - before).toBe(1000);
      expect(lack("no descriptors")).toEqual([]);
    }
    bench.tick();
    expect(messages(lack("no such name"))).toHaveLength(1); // another reason is told as well
    expect(bench.state.isReachable).toBeUndefined();
    bench.tick();
    expect(kinds(bench.fail())).toBe("log detach"); // what the server itself says counts at once
  });

  test("reports a server that just refused a connection as down", () => {
    const bench = new HealthCheckFixture({ health_check_max_retries: 3 });
    bench.tick();
    bench.response();
    expect(bench.state.isReachable).toBe(true);
    expect(markUnreachable(bench.state).isReachable).toBe(false); // a client was refused
    bench.tick();
    bench.fail();
    expect(bench.state.isReachable).toBe(false); // although it is tried again
  });

  test("runs immediately, then one period after each response", () => {
    const bench = new HealthCheckFixture();
    expect(bench.tick()).toEqual([{ kind: "try", timeoutMs: 20_000 }]);
    expect(wakeAt(bench.state)).toBeUndefined();
    expect(bench.response(40)).toEqual([]);
    expect(wakeAt(bench.state)).toBe(bench.now + 10_000);
    expect(bench.step({ kind: "tick" })).toEqual([]); // not yet
    expect(kinds(bench.tick())).toBe("try");
  });

  test("retries before failing, and logs it", () => {
    const bench = new HealthCheckFixture({
      health_check_max_retries: 2,
      health_check_retry_delay: 3,
    });
    bench.tick();
    expect(messages(bench.fail())).toEqual(["health check retrying on DB node: 1 (round:1)"]);
    expect(wakeAt(bench.state)).toBe(bench.now + 3000);
    expect(kinds(bench.tick())).toBe("try");
    expect(messages(bench.fail())).toEqual(["health check retrying on DB node: 1 (round:2)"]);
    bench.tick();
    const verdict = bench.fail();
    expect(messages(verdict)).toEqual(["health check failed on node 1 (timeout:0)"]);
    expect(verdict.at(-1)).toEqual({ kind: "detach", switchover: true, why: "refused" });
    expect(bench.state.stats).toMatchObject({ total: 1, fail: 1, retry: 2, maxRetry: 2 });
  });

  test("a successful retry marks the node healthy", () => {
    const bench = new HealthCheckFixture({ health_check_max_retries: 2 });
    bench.tick();
    bench.fail();
    bench.tick();
    expect(messages(bench.response())).toEqual(["health check retrying on DB node: 1 succeeded"]);
    expect(bench.state.stats).toMatchObject({ total: 1, success: 1, fail: 0, retry: 1 });
    expect(bench.state.isReachable).toBe(true);
  });

  test("distinguishes timeouts, which affect sessions differently", () => {
    const bench = new HealthCheckFixture();
    bench.tick();
    const verdict = bench.fail(20_000, true);
    expect(messages(verdict)).toEqual(["health check failed on node 1 (timeout:1)"]);
    expect(verdict.at(-1)).toMatchObject({ kind: "detach", switchover: false });
  });

  test("only logs for a node that disallows failover", () => {
    const bench = new HealthCheckFixture({ allowToFailover: false });
    bench.tick();
    const verdict = bench.fail();
    expect(kinds(verdict)).toBe("log");
    expect(messages(verdict)).toEqual([
      "health check failed on node 1 but failover is disallowed for the node",
    ]);
  });

  test("a down node is counted as skipped but still probed", () => {
    const bench = new HealthCheckFixture({ status: "down", health_check_max_retries: 2 });
    expect(bench.tick().map(({ kind }) => kind)).toEqual(["try"]);
    expect(bench.fail()).toEqual([]);
    expect(bench.state.isReachable).toBe(false);
    bench.tick();
    expect(bench.response()).toEqual([]);
    expect(bench.state.stats).toMatchObject({ total: 2, skip: 2, success: 0, fail: 0, retry: 0 });
    expect(bench.state.isReachable).toBe(true);
  });

  test("a probe has a timeout even if checks have none", () => {
    const bench = new HealthCheckFixture({ status: "down", health_check_timeout: 0 });
    expect(bench.tick()).toEqual([{ kind: "try", timeoutMs: 10_000 }]);
    expect(new HealthCheckFixture({ health_check_timeout: 0 }).tick()).toEqual([
      { kind: "try", timeoutMs: 0 },
    ]);
  });

  test("a node that is attached while it is probed is checked immediately", () => {
    const bench = new HealthCheckFixture();
    bench.status = "down";
    bench.tick();
    bench.status = "waiting";
    expect(bench.fail()).toEqual([]);
    const { phase } = bench.state;
    expect(phase.name === "idle" && phase.wakeAt).toBe(bench.now);
  });

  test("a node that was detached while it was checked is not detached again", () => {
    const bench = new HealthCheckFixture();
    bench.tick();
    bench.status = "down";
    expect(bench.fail()).toEqual([]);
  });

  test("a response ends a quarantine, a failure does not", () => {
    const bench = new HealthCheckFixture({ status: "quarantine" });
    bench.tick();
    expect(bench.fail()).toEqual([]);
    bench.tick();
    expect(bench.response()).toEqual([{ kind: "attach", restore: true }]);
  });

  test("a failure requests the failover of a primary that was quarantined without a vote", () => {
    const bench = new HealthCheckFixture({ status: "quarantine" });
    bench.isLeaseExpired = true;
    bench.tick();
    expect(bench.fail().at(-1)).toMatchObject({ kind: "detach" });
  });

  test("without health checks a quarantine is checked silently, and that detaches no node", () => {
    const bench = new HealthCheckFixture({ health_check_period: 0, health_check_max_retries: 1 });
    bench.status = "quarantine";
    expect(kinds(bench.tick())).toBe("try");
    expect(bench.fail()).toEqual([]);
    expect(kinds(bench.tick())).toBe("try");
    bench.status = "waiting"; // an operator has attached the node during the try
    expect(bench.fail()).toEqual([]);
    expect(bench.tick()).toEqual([]);
  });

  test("without health checks a quarantine that no response would end is not checked", () => {
    const bench = new HealthCheckFixture({
      health_check_period: 0,
      status: "quarantine",
      mayRestore: false,
    });
    expect(bench.tick()).toEqual([]);
  });

  test("a node that streams again is checked once, attached, and then left alone for a while", () => {
    const bench = new HealthCheckFixture({ status: "down", streamsAgain: true });
    expect(kinds(bench.tick())).toBe("try");
    const requested = bench.response();
    expect(messages(requested)).toEqual(["request auto failback, node id:1"]);
    expect(requested.at(-1)).toEqual({ kind: "attach", restore: false });
    expect(bench.state.stats).toMatchObject({ total: 1, skip: 1, success: 0 });
    bench.tick();
    expect(bench.response()).toEqual([]); // 10 seconds later: the interval is a minute
    bench.now += 60_000;
    expect(kinds(bench.tick())).toBe("try");
  });

  test("a node that is lost and streams again while it is checked is attached immediately", () => {
    const bench = new HealthCheckFixture({ health_check_max_retries: 3 });
    bench.tick();
    bench.fail();
    bench.status = "down";
    bench.settings = { ...bench.settings, streamsAgain: true };
    bench.tick();
    bench.response();
    expect(wakeAt(bench.state)).toBe(bench.now);
    bench.tick();
    expect(messages(bench.response())).toEqual(["request auto failback, node id:1"]);
    expect(wakeAt(bench.state)).toBe(bench.now + 10_000);
  });

  test("a node that streams again but does not respond stays down silently", () => {
    const bench = new HealthCheckFixture({ status: "down", streamsAgain: true });
    bench.tick();
    expect(bench.fail()).toEqual([]);
    expect(bench.state.stats).toMatchObject({ skip: 1, fail: 0 });
  });

  test("is idle when disabled, and a reload enables it", () => {
    const bench = new HealthCheckFixture({ health_check_period: 0 });
    expect(bench.tick()).toEqual([]);
    expect(wakeAt(bench.state)).toBe(bench.now + 30_000);
    expect(bench.state).toMatchObject({ isReachable: undefined, stats: { total: 0 } });
    bench.settings = { health_check_period: 5 };
    bench.state = scheduleNow(bench.state);
    expect(kinds(bench.step({ kind: "tick" }))).toBe("try");
    expect(scheduleNow(bench.state)).toBe(bench.state); // a try under way is not repeated
  });

  test("durations cover a round with its retries", () => {
    const bench = new HealthCheckFixture({
      health_check_max_retries: 1,
      health_check_retry_delay: 2,
    });
    bench.tick();
    bench.response(10);
    bench.tick();
    bench.fail(100);
    bench.tick();
    bench.response(100);
    expect(bench.state.stats).toMatchObject({
      minDurationMs: 10,
      maxDurationMs: 2200,
      totalDurationMs: 2210,
    });
  });

  test("counters always add up, and only nodes in use are detached", async () => {
    const status = fc.constantFrom<NodeStatus>("up", "waiting", "down", "quarantine", "unused");
    const action = fc.record({
      what: fc.constantFrom("tick", "answer", "fail", "late", "hurry"),
      status,
      period: fc.constantFrom(0, 1, 10),
      retries: fc.nat(3),
      streams: fc.boolean(),
    });
    await fc.assert(
      fc.property(fc.array(action, { maxLength: 60, size: "max" }), (actions) => {
        const bench = new HealthCheckFixture();
        for (const { what, status, period, retries, streams } of actions) {
          bench.settings = {
            status,
            health_check_period: period,
            health_check_max_retries: retries,
            streamsAgain: streams,
          };
          const trying = bench.state.phase.name === "trying";
          if (what === "hurry") bench.state = scheduleNow(bench.state);
          let effects: readonly HealthEffect[] = [];
          if (what === "tick" || what === "hurry") effects = bench.tick();
          else if (what === "answer") effects = bench.response();
          else effects = bench.fail(5, what === "late");
          const tries = effects.filter(({ kind }) => kind === "try").length;
          expect(tries).toBeLessThanOrEqual(trying ? 0 : 1);
          const detached = effects.some(({ kind }) => kind === "detach");
          if (detached) expect(["up", "waiting"]).toContain(status);
          const { total, success, fail, skip, maxRetry, retry } = bench.state.stats;
          const underWay = bench.state.phase.name === "idle" ? 0 : 1;
          expect(total).toBeGreaterThanOrEqual(success + fail + skip);
          expect(total - success - fail - skip).toBeLessThanOrEqual(underWay);
          expect(maxRetry).toBeLessThanOrEqual(retry);
        }
      }),
    );
  });
});
