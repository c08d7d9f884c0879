import { expect, test } from "bun:test";
import {
  HOT_STANDBY_LIMITS,
  type ReplayState,
  replayPause,
} from "../../../../core/failover/replication/paused_replay.ts";

const state = (limits: Record<string, number> = {}, isPaused = true): ReplayState => ({
  isPaused,
  hasTarget: false,
  limits: new Map(HOT_STANDBY_LIMITS.map((name) => [name, limits[name] ?? 10])),
});

test.each([...HOT_STANDBY_LIMITS])("a lower %s is named with both values", (name) => {
  expect(replayPause(state(), state({ [name]: 20 }))?.cause).toBe(
    `${name} = 10 is lower than 20 on the primary`,
  );
});

test("only a plain pause gets the advice to resume", () => {
  const advice = /run SELECT pg_wal_replay_resume/;
  expect(replayPause(state({ max_connections: 20 }), state())?.hint).toMatch(advice);
  expect(replayPause(state(), state({ max_connections: 20 }))?.hint).not.toMatch(advice);
  expect(replayPause({ ...state(), hasTarget: true }, state())?.hint).not.toMatch(advice);
  expect(replayPause(state(), undefined)?.hint).not.toMatch(advice);
});

test("a standby that replays is not reported", () => {
  expect(replayPause(state({}, false), state({ max_connections: 20 }))).toBeUndefined();
});
