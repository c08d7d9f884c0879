import { expect, test } from "bun:test";
import { replicationFaults } from "../../../../core/failover/replication/replication_faults.ts";
import { absent, behind, clusterOf, slot, slotSync, writable } from "../observed.ts";

const faultsOf = (...servers: Parameters<typeof clusterOf>) =>
  replicationFaults(clusterOf(...servers)).map(({ message, detail }) => `${message}: ${detail}`);

const syncNames = "ANY 1 (server0, server1, server2)";

test("blocked commits are reported with the state of each listed standby", () => {
  const others = [absent(), behind(1, { role: "cascade" })];
  expect(faultsOf(writable({ syncNames }), ...others)).toEqual([
    `commits on node 0 wait for a synchronous standby: synchronous_standby_names is ${syncNames}, and 0 of the 1 required standbys are streaming. Node 1 does not respond. Node 2 replicates from another server.`,
  ]);
  for (const syncCount of [1, undefined])
    expect(faultsOf(writable({ syncNames, syncCount }), ...others)).toEqual([]);
});

test("a standby that does not stream is reported, unless it has no upstream", () => {
  const stopped = { isStreaming: false };
  expect(faultsOf(writable(), behind(0, stopped), behind(undefined, stopped))).toEqual([
    expect.stringContaining("node 1 does not stream from node 0"),
  ]);
});

test("only an inactive slot that retains more than max_wal_size is reported", () => {
  const retainedBytes = 2 ** 31;
  const slots = [
    slot("small"),
    slot("used", { retainedBytes, isActive: true }),
    slot("old", { retainedBytes, isSynced: true }),
  ];
  expect(faultsOf(writable({ slots }))).toEqual([
    'inactive replication slot "old" on node 0 retains WAL: It retains 2048 MB, more than max_wal_size.',
  ]);
});

test("a demoted primary's logical slot is reported if it blocks synchronization", () => {
  const cdc = { isPhysical: false, isFailover: true };
  const primary = writable({ slots: [slot("cdc", cdc)] });
  const standby = (isSynced: boolean) =>
    behind(0, {
      slotName: "standby",
      slotSync: slotSync(),
      slots: [slot("cdc", { ...cdc, isSynced })],
    });
  expect(faultsOf(primary, standby(false), standby(true))).toEqual([
    expect.stringContaining('replication slot "cdc" on node 1 blocks slot synchronization'),
  ]);
});
