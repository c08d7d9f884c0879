import { expect, test } from "bun:test";
import type { Lineage } from "../../../../core/base/state.ts";
import { nodeId } from "../../../../core/base/state.ts";
import type { RoleReport } from "../../../../core/failover/primary/primary.ts";
import {
  detachedNodeAction,
  detectPrimaryChange,
  isRoundStale,
  isSecondPrimary,
  stalePrimaries,
} from "../../../../core/failover/primary/primary_change.ts";
import { clusterOf, configOf } from "../../../proxy/routing/rules.ts";

const lineage = (timeline: number, systemIdentifier = "1"): Lineage => ({
  systemIdentifier,
  timeline,
});
const primary = (id: number, of?: Lineage): RoleReport => ({
  node: nodeId(id),
  inRecovery: false,
  lineage: of,
});
const standby = (id: number): RoleReport => ({ node: nodeId(id), inRecovery: true });

/** Node 0 is the present primary, last seen on timeline 1. */
const rows: readonly [string, number | undefined, readonly RoleReport[], object | undefined][] = [
  ["it is the primary still", 0, [primary(0, lineage(1)), standby(1)], undefined],
  [
    "it is a standby, and another the primary",
    1,
    [standby(0), primary(1, lineage(2))],
    { primary: 1 },
  ],
  [
    "it is a standby, and nobody the primary",
    undefined,
    [standby(0), standby(1)],
    { primary: undefined },
  ],
  [
    "another was promoted beside it",
    1,
    [primary(0, lineage(1)), primary(1, lineage(2))],
    { primary: 1, deposed: 0 },
  ],
  [
    "it is silent, and another was promoted",
    1,
    [primary(1, lineage(2))],
    { primary: 1, deposed: 0 },
  ],
  ["it is silent, and another was not promoted since", 1, [primary(1, lineage(1))], undefined],
  ["it is silent, and another cluster has a primary", 1, [primary(1, lineage(2, "2"))], undefined],
  ["it is silent, and so is everybody", undefined, [], undefined],
  ["the other does not say when it was promoted", 1, [primary(1)], undefined],
];

test.each(rows)("the current primary: %s", (_, found, responses, expected) => {
  const succession = detectPrimaryChange({
    current: nodeId(0),
    found: found === undefined ? undefined : nodeId(found),
    reports: responses,
    lineages: new Map([[nodeId(0), lineage(1)]]),
  });
  expect(succession as object | undefined).toEqual(expected);
});

test("one that an operator has named ahead of its promotion keeps its role", () => {
  const present = nodeId(0);
  const info = { current: present, found: undefined, reports: [standby(0)], lineages: new Map() };
  expect(detectPrimaryChange(info)).toBeUndefined();
});

test.each([
  ["ALLOW_TO_FAILOVER", false, [0]],
  ["ALWAYS_PRIMARY", false, []],
  ["ALWAYS_PRIMARY", true, [0]],
])("a new primary with %s, on a later timeline: %p, deposes %j", (flag, isSuperseded, expected) => {
  const { backends } = configOf({ backend_flag1: flag }).config;
  const before = clusterOf([{ serverRole: "primary", isSuperseded }, {}]);
  const deposed = stalePrimaries(before, { ...before, primary: nodeId(1) }, backends);
  expect(deposed.map(({ id }): number => id)).toEqual(expected);
});

test.each([
  [{ isAwaited: true }, lineage(3), {}, "attach"],
  [{ isAwaited: true }, lineage(1), {}, undefined],
  [{ isAwaited: true }, lineage(3, "2"), {}, undefined],
  [{ isAwaited: true }, lineage(3), { backend_flag0: "ALWAYS_PRIMARY" }, "warn"],
  [{ isAwaited: true }, lineage(3), { detach_false_primary: "on" }, "warn"],
  [{}, lineage(3), {}, "warn"],
  [{ isAwaited: true, wasDownAtStartup: true }, lineage(3), {}, "warn"],
  [{ isRetired: true }, lineage(3), {}, undefined],
] as const)("a detached primary %j on %j with %j: %p", (node, found, settings, action) => {
  const state = { ...clusterOf([{}, { status: "down", ...node }]), lineage: lineage(2) };
  expect(detachedNodeAction(nodeId(1), found, state, configOf(settings).config)).toBe(action);
});

test("a detached node is a second primary unless its address leads to the primary", () => {
  const identity = { id: "a", inRecovery: false, address: "", startedAt: 0 };
  const lineage = { systemIdentifier: "1", timeline: 2 };
  const state = { ...clusterOf([{ identity }, { status: "down" }]), primary: nodeId(0), lineage };
  const others = [{ identity: { ...identity, id: "b" } }, { lineage: { ...lineage, timeline: 1 } }];
  expect(others.filter((found) => !isSecondPrimary(found, state))).toEqual([]);
  expect([{}, { identity }, { lineage }].filter((found) => isSecondPrimary(found, state))).toEqual(
    [],
  );
});

test.each([
  [0, 0, undefined, false],
  [0, 0, 1, false],
  [undefined, 1, 1, false],
  [undefined, 1, undefined, true],
  [0, 1, 0, true],
  [0, undefined, 0, true],
])(
  "if the primary goes from %p to %p, a round that finds %p is stale: %p",
  (from, to, found, is) => {
    const idOf = (id: number | undefined) => (id === undefined ? undefined : nodeId(id));
    const stateOf = (id: number | undefined) => ({ ...clusterOf([{}, {}]), primary: idOf(id) });
    expect(isRoundStale(stateOf(from), stateOf(to), idOf(found))).toBe(is);
  },
);
