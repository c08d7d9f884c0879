import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import type { StandbyReport } from "../../../../core/failover/promotion/promotion_input.ts";
import {
  ReplayProgress,
  STUCK_REPLAY_MS,
} from "../../../../core/failover/replication/stuck_replay.ts";

const node = nodeId(1);
const idle: StandbyReport = {
  node,
  systemIdentifier: "1",
  timeline: 1,
  lsn: 100n,
  replayLsn: 100n,
  streaming: false,
  mayPromote: true,
  hasReceiver: false,
};

test.each<[string, Partial<StandbyReport>, boolean]>([
  ["has replayed everything", {}, false],
  ["has a backlog", { lsn: 200n }, true],
  ["may have a partial record", { lsn: 8192n }, false],
  ["waits for a query", { lsn: 200n, isReplayBlocked: true }, false],
  ["waits for its WAL receiver", { awaitsStream: true, hasReceiver: true }, false],
  ["waits for a WAL receiver that has exited", { awaitsStream: true }, true],
  ["does not stop a fenced WAL receiver", { fencedPrimary: nodeId(0), hasReceiver: true }, true],
])("a standby that %s", (_, changes, isStuck) => {
  const progress = new ReplayProgress();
  progress.update([{ ...idle, ...changes }], 0);
  expect([progress.isUndetermined(node), progress.isStuck(node)]).toEqual([isStuck, false]);
  progress.update([{ ...idle, ...changes }], STUCK_REPLAY_MS);
  expect([progress.isUndetermined(node), progress.isStuck(node)]).toEqual([false, isStuck]);
});

test("slow replay is not stuck, and delays no promotion", () => {
  const progress = new ReplayProgress();
  progress.update([{ ...idle, lsn: 300n }], 0);
  progress.update([{ ...idle, lsn: 300n, replayLsn: 200n }], STUCK_REPLAY_MS);
  expect([progress.isUndetermined(node), progress.isStuck(node)]).toEqual([false, false]);
});
