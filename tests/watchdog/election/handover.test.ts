/** Handover of a node to another process. See simulation/ for cluster tests. */
import { describe, expect, setSystemTime, test } from "bun:test";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import {
  changedIdentity,
  createHandover,
  handoverBlocker,
  restoreFromHandover,
} from "../../../watchdog/election/handover.ts";
import type { Watchdog, WatchdogRules } from "../../../watchdog/election/node.ts";
import { type WatchdogOptions, WatchdogService } from "../../../watchdog/watchdog.ts";
import { nodeIn, rules, START } from "../node.ts";

const times = { now: START, movedAt: 0 };
const leader = nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2] });
const hold = {
  by: 0,
  number: 5,
  former: undefined,
  leftMs: 9000,
  seenAt: START,
  answer: undefined,
  isRenewed: false,
  isOver: false,
};

describe("handover preconditions", () => {
  const seeking = "it is joining the watchdog cluster";
  test.each<[string, Watchdog, string | undefined]>([
    ["a leader", leader, undefined],
    ["a standby", nodeIn({ state: "STANDBY", leader: 0 }), undefined],
    ["not a leader whom nobody has accepted yet", nodeIn({ state: "LEADER" }), seeking],
    ["not a candidate", nodeIn({ state: "STANDING FOR LEADER" }), seeking],
    ["not in a recovery", { ...leader, hold }, "a server is being recovered"],
    ["one that has seen a recovery", { ...leader, hold: { ...hold, isOver: true } }, undefined],
    [
      "not while standbys follow",
      { ...leader, followLock: { holder: "local", pending: false } },
      "standbys are switching to a new primary",
    ],
  ])("%s", (_, node, why) => expect(handoverBlocker(rules, node)).toBe(why));
});

test.each<[string, Partial<WatchdogRules["self"]>]>([
  ["hostname1", { hostname: "other" }],
  ["wd_port1", { wdPort: 9001 }],
  ["pgpool_port1", { pgpoolPort: 1 }],
  ["delegate_ip", { delegateIp: "10.0.0.1" }],
  ["pgpool_node_id", { id: 3 }],
])("a configuration with a different %s belongs to another node", (parameter, self) => {
  const changed = { ...rules, self: { ...rules.self, ...self } };
  expect(changedIdentity(changed, createHandover(rules, leader, times))).toBe(parameter);
  expect(changedIdentity(rules, createHandover(rules, leader, times))).toBeUndefined();
});

test("a different state store means a different cluster", () => {
  const inEtcd = createHandover(rules, leader, times, "/pgpool/");
  expect(changedIdentity(rules, inEtcd, "/pgpool/")).toBeUndefined();
  expect(changedIdentity(rules, inEtcd, "/other/")).toBe("wd_etcd_prefix");
  expect(changedIdentity(rules, inEtcd)).toBe("wd_store");
  expect(changedIdentity(rules, createHandover(rules, leader, times), "/pgpool/")).toBe("wd_store");
});

test("state is restored with the new configuration's nodes and no connections", () => {
  const remotes = leader.remotes.map((remote) => ({
    ...remote,
    state: "LOST" as const,
    lostReason: "REPORTED BY LIFECHECK" as const,
  }));
  const [kept, dropped] = rules.remotes;
  if (kept === undefined || dropped === undefined) throw new Error("there are two others");
  const changed = {
    ...rules,
    self: { ...rules.self, priority: 7 },
    remotes: [kept, { ...dropped, id: 3 }],
  };
  const node = { ...leader, remotes, hold: { ...hold, isOver: true } };
  const received = JSON.parse(JSON.stringify(createHandover(rules, node, times)));
  const moved = restoreFromHandover(changed, received);
  const { state, startedAt, escalated } = leader;
  expect(moved).toMatchObject({ state, startedAt, escalated, priority: 7, standbys: [0] });
  expect(moved.hold).toMatchObject({ by: 0, number: 5, isOver: true });
  // The life check that had reported it is no more, and cannot take its word back.
  expect(moved.remotes).toMatchObject([
    { id: 0, state: "LOST", lostReason: "NOT REACHABLE", outbound: "closed" },
    { id: 3, state: "DEAD" },
  ]);
});

test("heartbeats do not grow older by a handover after the clock was set back", async () => {
  const dir = mkdtempSync(join(tmpdir(), "moving-"));
  const options = {
    rules: () => ({ ...rules, remotes: [] }),
    listen: { host: "127.0.0.1", port: 0 },
    ipcPath: join(dir, "ipc"),
    monitored: [],
    now: () => performance.now(),
    escalation: () => ({ delegate_ip: "" }),
    pgpool: { notify() {} },
    log: { write() {} },
  } as unknown as WatchdogOptions;
  const old = new WatchdogService(options);
  const last = old.heartbeatTime;
  setSystemTime(Date.now() - 86_400_000);
  const next = new WatchdogService(options);
  try {
    await next.resume(JSON.parse(JSON.stringify(old.handOver())));
    expect(next.heartbeatTime).toBeGreaterThan(last);
  } finally {
    setSystemTime();
    await next.stop();
    rmSync(dir, { recursive: true });
  }
});
