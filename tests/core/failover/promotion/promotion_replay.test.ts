import { expect, test } from "bun:test";
import { standbysToUnblock } from "../../../../core/failover/promotion/promotion_replay.ts";
import { behind, clusterOf, writable } from "../observed.ts";

test.each<[string, object, object, number[]]>([
  ["commits wait for it", {}, {}, [1]],
  ["another standby acknowledges them", { syncCount: 1 }, {}, []],
  ["replication is asynchronous", { syncNames: "" }, {}, []],
  ["it is not listed", { syncNames: "server2" }, {}, []],
  ["it already follows the new primary", {}, { timeline: 2 }, []],
  ["an operator detached it", {}, { isManaged: false }, []],
  ["its replay is not blocked", {}, { isReplayBlocked: false }, []],
])("a standby is unblocked only if that releases commits: %s", (_, primary, standby, expected) => {
  const cluster = clusterOf(
    writable({ syncNames: "ANY 1 (server1, server2)", ...primary }),
    behind(0, { timeline: 1, isReplayBlocked: true, ...standby }),
  );
  expect<readonly number[]>(standbysToUnblock(cluster)).toEqual(expected);
});
