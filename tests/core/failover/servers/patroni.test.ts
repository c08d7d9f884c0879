import { expect, test } from "bun:test";
import { parsePatroniCluster } from "../../../../core/failover/servers/patroni.ts";

test("members, the leader, delays and the maintenance mode are read", () => {
  const text = JSON.stringify({
    members: [
      { name: "a", role: "replica", state: "running", host: "10.0.0.1", port: 5432, lag: 12 },
      { name: "b", role: "leader", state: "running", host: "10.0.0.2", port: "5433", timeline: 3 },
      {
        name: "c",
        role: "sync_standby",
        state: "running",
        host: "::1",
        port: 5432,
        lag: "unknown",
      },
      { name: "new", role: "replica", state: "creating replica" },
    ],
    pause: true,
    scheduled_switchover: { at: "2030-01-01T00:00:00+00:00" },
  });
  expect(parsePatroniCluster(text)).toEqual({
    members: [
      { name: "a", host: "10.0.0.1", port: 5432 },
      { name: "b", host: "10.0.0.2", port: 5433 },
      { name: "c", host: "::1", port: 5432 },
    ],
    leader: "b",
    exclusions: new Map([["new", 'Patroni reports the state "creating replica"']]),
    lags: new Map([["a", 12]]),
    isPaused: true,
  });
});

test.each([
  ["no JSON", "<html>", /JSON/],
  ["another program's JSON", '{"status":"ok"}', /invalid Patroni response:.*members/s],
  [
    "a port out of range",
    '{"members":[{"name":"a","role":"replica","host":"h","port":0}]}',
    /port/,
  ],
])("%s is rejected with its reason", (_, text, reason) => {
  expect(() => parsePatroniCluster(text)).toThrow(reason);
});

test.each([
  [{ state: "streaming", timeline: 3, tags: { nofailover: true } }, false],
  [{ state: "in archive recovery", tags: { noloadbalance: false } }, false],
  [{ state: "", timeline: null }, false],
  [{ tags: { noloadbalance: true } }, true],
  [{ state: "restarting" }, true],
  [{ state: "running", timeline: 2 }, true],
])("a replica with %j is excluded from load balancing: %p", (fields, isExcluded) => {
  const members = [
    { name: "a", role: "leader", timeline: 3, tags: { noloadbalance: true } },
    { name: "b", role: "replica", ...fields },
  ];
  const { exclusions } = parsePatroniCluster(JSON.stringify({ members }));
  expect([...(exclusions?.keys() ?? [])]).toEqual(isExcluded ? ["b"] : []);
});
