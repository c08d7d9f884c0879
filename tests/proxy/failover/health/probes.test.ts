import { expect, test } from "bun:test";
import { lagOf } from "../../../../proxy/failover/health/probes.ts";

test.each([
  ["streaming", 0, 0],
  ["streaming", 700, 700],
  ["catchup", 700, 700],
  ["catchup", 0, undefined],
  ["startup", 0, undefined],
  [undefined, 0, undefined],
])("a standby in the state %p with a replay_lag of %p lags by %p", (state, lag, expected) => {
  expect(lagOf({ state, syncState: "async", replayLagMicroseconds: lag })).toBe(expected);
});
