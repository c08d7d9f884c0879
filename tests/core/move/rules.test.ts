import { expect, test } from "bun:test";
import { copyProblems } from "../../../core/move/checks.ts";
import type { ClusterFacts, DatabaseState } from "../../../core/move/facts.ts";
import { type Phase, phaseOf } from "../../../core/move/phase.ts";

const state = (isFenced: boolean, subscription: DatabaseState["subscription"]): DatabaseState => ({
  isPrepared: true,
  isFenced,
  subscription,
});
const replicating = { source: state(false, "none"), target: state(true, "enabled") };
const reloading = { source: state(true, "disabled"), target: state(true, "enabled") };
const opened = { source: state(true, "disabled"), target: state(false, "none") };
const switched = { source: state(true, "enabled"), target: state(false, "none") };
const exchanged = ({ source, target }: typeof opened) => ({ source: target, target: source });

test.each<[Phase, Parameters<typeof phaseOf>[0]]>([
  ["preparing", [replicating, { ...replicating, target: undefined }]],
  ["replicating", [replicating, reloading]],
  ["replicating", [exchanged(switched)]],
  ["committed", [opened, reloading]],
  ["committed", [opened, switched]],
  ["switched", [switched, switched]],
  // Exchanged URLs must not open the old cluster while the new one may have writes.
  ["preparing", [exchanged(opened), exchanged(reloading)]],
  ["preparing", [exchanged(switched), exchanged(opened)]],
])("the phase is %s: %#", (phase, databases) => {
  expect(phaseOf(databases)).toBe(phase);
});

test("both clusters must be able to publish and to subscribe", () => {
  const cluster = (serverId: string, changes: Partial<ClusterFacts>): ClusterFacts => ({
    ...{ serverId, major: 18, inRecovery: false, walLevel: "logical", synchronousStandbyNames: "" },
    ...{
      synchronousStandbys: 0,
      roles: [],
      properties: [],
      bootstrapSuperuser: "postgres",
      operator: "postgres",
      availableExtensions: [],
      publisherCapacity: [],
      subscriberCapacity: [],
    },
    ...changes,
  });
  const source = {
    ...state(false, "none"),
    ...{ publicationOid: "", subscribedOid: "", properties: [], unshared: undefined, verified: {} },
    ...{ tables: [], objects: [], extensions: [], hasLargeObjects: false, otherSubscriptions: [] },
  };
  const problems = copyProblems({
    source: cluster("a", { subscriberCapacity: [{ parameter: "max_worker_processes", free: 1 }] }),
    target: cluster("b", {
      walLevel: "replica",
      publisherCapacity: [{ parameter: "max_replication_slots", free: 0 }],
    }),
    databases: ["one", "two"].map((name) => ({ name, source, target: undefined, populated: [] })),
    targetOnly: [],
    ignoredDefinitions: [],
  });
  expect(problems).toEqual([
    "Increase max_worker_processes on the source by at least 1.",
    "The target needs wal_level = logical.",
    "Increase max_replication_slots on the target by at least 2.",
  ]);
});
