import { expect, test } from "bun:test";
import type { ObservedCluster } from "../../../../core/failover/replication/observed_cluster.ts";
import { reconcile } from "../../../../core/failover/replication/reconcile.ts";
import { absent, behind, clusterOf, slot, writable } from "../observed.ts";

function stepsOf(cluster: ObservedCluster): readonly string[] | string {
  const result = reconcile(cluster);
  if (result.kind === "wait") return result.why;
  return result.steps.flat().map((step) => {
    const object =
      "slot" in step ? step.slot : "role" in step ? step.role : "upstream" in step && step.upstream;
    return `${step.node} ${step.kind} ${object}${step.afterMs ? " later" : ""}`;
  });
}

test.each([
  ["follows the primary", behind(0), []],
  ["has no recorded role", behind(0, { role: undefined }), ["2 record_role primary"]],
  ["cannot record its role", behind(0, { role: undefined, mayRecordRole: false }), []],
  ["lacks its slot", behind(0, { slotName: "s" }), ["0 create_slot s"]],
  [
    "is behind a demoted primary",
    behind(1, { role: "primary", slotName: "s" }),
    ["0 create_slot s", "2 follow 0"],
  ],
  ["missed a promotion before its role was recorded", behind(1, { timeline: 1 }), ["2 follow 0"]],
  [
    "was made a cascade",
    behind(1, { slotName: "s" }),
    ["1 create_slot s", "2 record_role cascade"],
  ],
  ["is a cascade during a promotion", behind(1, { role: "cascade", timeline: 1 }), []],
  ["streams through an unknown address", behind(undefined), []],
  ["has an unknown address after a promotion", behind(undefined, { timeline: 1 }), ["2 follow 0"]],
  ["was detached by an operator", behind(1, { role: "primary", isManaged: false }), []],
  ["is fenced", behind(undefined, { fencedPrimary: 1, isManaged: false }), ["2 follow 0"]],
  [
    "is a fenced cascade",
    behind(undefined, { fencedPrimary: 3, cascadeUpstream: 1 }),
    ["2 follow 1"],
  ],
  ["belongs to another cluster", behind(1, { systemIdentifier: "2", timeline: 1 }), []],
  ["is an old primary", writable({ timeline: 1 }), []],
])("a server that %s", (_, server, steps) => {
  expect(stepsOf(clusterOf(writable(), behind(0), server))).toEqual(steps);
});

test("a standby leaves a detached upstream unless it is a deliberate cascade", () => {
  expect(stepsOf(clusterOf(writable(), absent(), behind(1)))).toEqual(["2 follow 0"]);
  expect(stepsOf(clusterOf(writable(), absent(), behind(1, { role: "cascade" })))).toEqual([]);
});

test("a fence that another pgpool may be building is not reverted at once", () => {
  const cluster = clusterOf(writable(), behind(undefined, { fencedPrimary: 0 }));
  expect(stepsOf(cluster)).toEqual(["1 follow 0"]);
  expect(stepsOf({ ...cluster, mayBeContested: true })).toEqual(["1 follow 0 later"]);
});

test.each([
  [absent(), behind(0), /does not respond/],
  [behind(1), behind(0), /no longer a primary/],
  [writable(), writable({ timeline: 3 }), /node 1 is another primary on timeline 3/],
  [writable(), behind(undefined, { isPromoting: true }), /node 1 is being promoted/],
  [writable(), writable(), /node 1 is another primary on timeline 2/],
  [writable(), behind(undefined, { timeline: 3 }), /node 1 is a standby on timeline 3/],
])("nothing changes while the primary is uncertain (%#)", (primary, other, why) => {
  expect(stepsOf(clusterOf(primary, other, behind(1, { role: "primary" })))).toMatch(why);
});

test("only the unused physical slots of members are dropped", () => {
  const slots = [slot("own"), slot("archiver"), slot("former")];
  const primary = writable({ slotName: "former", slots: [slot("own", { isActive: true })] });
  const drops = (...others: ReturnType<typeof behind>[]) =>
    [stepsOf(clusterOf(primary, behind(0, { slots }), ...others))]
      .flat()
      .filter((step) => step.includes("drop"));
  const [own, former] = ["1 drop_slot own later", "1 drop_slot former later"];
  expect(drops(behind(0, { slotName: "own" }))).toEqual([own, former]);
  expect(drops(behind(0, { slotName: "own", isStreaming: false }))).toEqual([former]);
  expect(drops(behind(0, { slotName: "own", isManaged: false }))).toEqual([former]);
  expect(drops(behind(0, { slotName: "own" }), behind(1, { slotName: "own" }))).toEqual([former]);
  expect(drops(behind(0, { slotName: "own" }), absent())).toEqual([]);
});

test("a standby's invalidated slot is recreated", () => {
  const primary = writable({ slots: [slot("s", { invalidationReason: "wal_removed" })] });
  const steps = stepsOf(clusterOf(primary, behind(0, { slotName: "s", isStreaming: false })));
  expect(steps).toEqual(["0 drop_slot s", "0 create_slot s"]);
});

test("a new slot reserves WAL only for a standby that changes its upstream", () => {
  const firstStep = (upstream: number) => {
    const standby = behind(upstream, { role: "primary", slotName: "s", isStreaming: false });
    const result = reconcile(clusterOf(writable(), behind(0), standby));
    return result.kind === "steps" ? result.steps.flat()[0] : undefined;
  };
  expect(firstStep(0)).toMatchObject({ kind: "create_slot", reservesWal: false });
  expect(firstStep(1)).toMatchObject({ kind: "create_slot", reservesWal: true });
});

test("a promoted standby that was refused is left alone, and blocks no repair", () => {
  const refused = writable({ timeline: 3, lacksCommits: true, slots: [slot("s")] });
  const cluster = clusterOf(writable(), refused, behind(0, { slotName: "s" }));
  expect(stepsOf(cluster)).toEqual(["0 create_slot s"]);
});
