import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import type { SwitchoverServer } from "../../../../core/failover/promotion/switchover.ts";
import {
  type FutureStandby,
  type SwitchoverObservations,
  switchoverWarnings,
} from "../../../../core/failover/promotion/switchover_warnings.ts";
import { slotServer } from "../observed.ts";

const defaults = {
  recovery_target_timeline: "latest",
  max_connections: "100",
  max_replication_slots: "10",
};
const server = (node: number, settings: Record<string, string> = {}): SwitchoverServer => ({
  node: nodeId(node),
  role: "standby",
  systemIdentifier: "1",
  timeline: 1,
  isStreaming: true,
  journal: undefined,
  settings: new Map(Object.entries({ ...defaults, ...settings })),
});

const standby = (node: number, overrides: Partial<FutureStandby> = {}): FutureStandby => ({
  node: nodeId(node),
  isAttached: true,
  server: server(node),
  followError: undefined,
  ...overrides,
});

const warningsOf = (overrides: Partial<SwitchoverObservations>) =>
  switchoverWarnings({
    primary: server(0),
    target: server(1),
    standbys: [standby(0)],
    slots: { primary: slotServer(0), target: slotServer(1), others: [], isManaged: false },
    unlogged: [{ database: "shop", tables: [] }],
    ...overrides,
  });

test.each<[string, Partial<FutureStandby>]>([
  ["node 2 cannot replicate from node 1: no password", { followError: "no password" }],
  ["node 1 has a higher max_connections", { server: server(2, { max_connections: "50" }) }],
  ["allow_alter_system is off", { server: server(2, { allow_alter_system: "off" }) }],
  ["recovery_target_timeline", { server: server(2, { recovery_target_timeline: "current" }) }],
  ["node 2 is detached", { isAttached: false, server: undefined }],
])("a stranded standby: %s", (text, overrides) => {
  expect(warningsOf({ standbys: [standby(0), standby(2, overrides)] })).toEqual([
    expect.stringContaining(text),
  ]);
});

test("a target that does not archive WAL is reported", () => {
  const warningsWith = (archive_mode: string) =>
    warningsOf({ primary: server(0, { archive_mode: "on" }), target: server(1, { archive_mode }) });
  expect(warningsWith("on")).toEqual([]);
  expect(warningsWith("off")).toEqual([expect.stringContaining("WAL archiving stops")]);
});

test("unlogged tables are listed by database, up to a limit", () => {
  const many = Array.from({ length: 25 }, (_, i) => `t${i}`);
  const unlogged = [
    { database: "shop", tables: ["public.cart", "public.visit"] },
    { database: "etl", tables: many },
  ];
  expect(warningsOf({ unlogged })).toEqual([
    'unlogged tables in database "shop" lose their rows: public.cart, public.visit',
    expect.stringMatching(/"etl" .*, t19 and 5 more$/),
  ]);
});

test("a failed check is a warning", () => {
  const error = "timeout";
  expect(warningsOf({ slots: { error }, unlogged: { error } })).toEqual([
    "could not check for unlogged tables: timeout",
    "could not check the replication slots: timeout",
  ]);
  expect(warningsOf({ unlogged: ["a", "b"].map((database) => ({ database, error })) })).toEqual([
    'could not check for unlogged tables in database "a", database "b": timeout',
  ]);
});
