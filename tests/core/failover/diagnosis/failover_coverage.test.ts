import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { applicationNames } from "../../../../core/failover/diagnosis/application_names.ts";
import { assessFailover } from "../../../../core/failover/diagnosis/failover_coverage.ts";
import type { FailoverServer } from "../../../../core/failover/diagnosis/failover_server.ts";
import { load } from "../../config/files.ts";

type Scenario = {
  readonly conf?: string;
  readonly syncNames?: string;
  readonly asyncCommit?: string;
  readonly standby?: Partial<FailoverServer>;
  /** Applies only to node 2. */
  readonly last?: Partial<FailoverServer>;
  readonly reachable?: readonly number[];
};

function serversOf({
  syncNames = "ANY 1 (s0, s1, s2)",
  asyncCommit,
  standby,
  last,
  reachable = [0, 1, 2],
}: Scenario): readonly FailoverServer[] {
  const common = { systemIdentifier: "1", timeline: 1, lsn: 9_000_000n, syncNames };
  const syncStates = new Map(["s1", "s2"].map((name) => [name, syncNames ? "quorum" : "async"]));
  const settings = new Map([
    ["is_superuser", "on"],
    ["server_version_num", "170000"],
    ["restart_after_crash", "on"],
    ["hot_standby", "on"],
    ["recovery_target_timeline", "latest"],
    ["synchronous_standby_names", syncNames],
  ]);
  return reachable.map(nodeId).map((node) => ({
    ...common,
    node,
    applicationName: `s${node}`,
    mayPromote: true,
    mayDisconnect: true,
    switchover: {
      ...common,
      node,
      role: node === 0 ? "primary" : "standby",
      isStreaming: node > 0,
      settings,
      journal: undefined,
    },
    canRewind: true,
    primaryInfo: node === 0 ? { ...common, node, syncStates, asyncCommit } : undefined,
    ...(node > 0 && standby),
    ...(node === 2 && last),
  }));
}

function assess(scenario: Scenario): readonly string[] {
  const backends = [0, 1, 2].map(
    (id) =>
      `backend_hostname${id} = 'h${id}' backend_port${id} = 5432 backend_application_name${id} = 's${id}'`,
  );
  const { config } = load(`${backends.join("\n")}
    failover_method = promote synchronous_fencing = on recovery_user = 'admin' promote_at_startup = on
    health_check_period = 1 health_check_max_retries = 7 ${scenario.conf ?? ""}`);
  return assessFailover(config, serversOf(scenario)).map(
    ({ impact, message }) => `${impact}: ${message}`,
  );
}

test("three synchronous servers are fully covered", () => {
  expect(assess({})).toEqual([
    "note: primary crash or shutdown: a standby is promoted, unless the primary restarts within 7 s",
    "note: primary host or network failure: a standby is promoted after synchronous fencing",
    "note: primary failure while pgpool is stopped: a standby is promoted at startup if all standbys respond",
    "note: data loss in a failover: none, except in sessions that lower synchronous_commit",
    "note: switchover: available, but it needs --force with unlogged data and can strand slots and standbys",
    'note: old primary: "pgpool rejoin" makes it a standby with pg_rewind',
  ]);
});

test.each<[string, Scenario]>([
  ['user "admin" may not run pg_promote', { standby: { mayPromote: false } }],
  ["DISALLOW_TO_FAILOVER", { conf: "backend_flag0 = 'DISALLOW_TO_FAILOVER'" }],
  ['standby "s2" does not respond', { reachable: [0, 1] }],
  ["must be a primary", { reachable: [1, 2] }],
  ["automatic failover is suspended", { conf: "auto_promote = off" }],
  [
    "node 1 may not be promoted",
    { conf: "backend_failover_priority1 = 0 backend_failover_priority2 = 0" },
  ],
  ["another cluster", { standby: { systemIdentifier: "2" } }],
])("no coverage is reported if promotion is blocked: %s", (text, scenario) => {
  expect(assess(scenario)).toEqual([expect.stringMatching(new RegExp(`^failover: .*${text}`))]);
});

test.each<[string, Scenario]>([
  ["not covered (replication is asynchronous)", { syncNames: "" }],
  ["not covered (synchronous_standby_names contains *", { syncNames: "*" }],
  ["not covered (synchronous_fencing is off)", { conf: "synchronous_fencing = off" }],
  ["not covered (health checks are disabled)", { conf: "health_check_period = 0" }],
  ["if fence_command succeeds", { syncNames: "", conf: "fence_command = 'off.sh'" }],
  ["even during a restart", { conf: "health_check_max_retries = 0" }],
  ["up to 1048576 bytes", { asyncCommit: "synchronous_commit is local" }],
  ["failover: unlimited", { syncNames: "", conf: "failover_max_lag = -1" }],
  ["lag would prevent a promotion", { syncNames: "", standby: { lsn: 1n } }],
  ["node 1, commits would wait", { syncNames: "ANY 2 (s0, s1, s2)" }],
  ["node 1, replication would be asynchronous", { standby: { syncNames: "" } }],
  ['node 1 replicates as "s1"', { syncNames: "", conf: "backend_application_name1 = 'x'" }],
  ["switchover to node 1: not available (commits would block", { syncNames: "s1" }],
  ["may not follow", { standby: { mayDisconnect: false } }],
  ["no standby could follow node 1", { standby: { rejectsReplication: true } }],
  ["node 1 could not be repointed to a new primary: why", { standby: { repointBlocker: "why" } }],
  ["not covered (node 1 cannot be disconnected: why)", { standby: { repointBlocker: "why" } }],
  ["node 2, commits would wait", { standby: { repointBlocker: "why" } }],
  ["node 1 cannot reload its configuration: typo", { standby: { configError: "typo" } }],
  [
    "node 2 is never promoted, because it belongs to another cluster",
    { syncNames: "", last: { systemIdentifier: "2" } },
  ],
  ["node 1 has delayed or paused replay", { standby: { isDelayed: true } }],
  ["is 0), and blocks a failover", { conf: "backend_failover_priority2 = 0" }],
  [
    "note: node 2 is never promoted",
    { syncNames: "s0, s1", conf: "backend_failover_priority2 = 0" },
  ],
  ["not covered (promote_at_startup is off)", { conf: "promote_at_startup = off" }],
  ["not covered (the replication lag would be unknown)", { syncNames: "" }],
  ["full copy", { standby: { canRewind: false } }],
])("a gap is reported without failing doctor: %s", (text, scenario) => {
  const findings = assess(scenario).join("\n");
  expect(findings).toContain(text);
  expect(findings).not.toMatch(/^(outage|data|failover):/m);
});

test("application names are unique", () => {
  const namesOf = (scenario: Scenario) => Object.values(applicationNames(serversOf(scenario)));
  const standby = { applicationName: "S0" };
  expect(namesOf({})).toEqual(["s0", "s1", "s2"]);
  expect(namesOf({ standby, reachable: [0, 1] })).toEqual(["server0", "S0"]);
  expect(() => namesOf({ standby })).toThrow('nodes 1 and 2 both replicate as "S0"');
});

test.each<[string, string, Scenario]>([
  ["on", "note: data loss in a failover: none", { reachable: [0, 1] }],
  ["on", "promoted after synchronous fencing", { reachable: [0, 1] }],
  ["on", "synchronous_mode is not in effect yet", {}],
  ["strict", "commits would wait", { reachable: [0, 1] }],
  ["on", "promoted: no standby can be synchronous", { standby: { isDelayed: true } }],
  ["on", "promoted: no standby can be synchronous", { standby: { applicationName: "other" } }],
  ["on", "cannot be changed on node 1: why", { standby: { syncBlocker: "why" } }],
])("synchronous_mode = %s: %s", (mode, expected, scenario) => {
  const advice = assess({ ...scenario, syncNames: "", conf: `synchronous_mode = ${mode}` }).join(
    "\n",
  );
  expect(advice).toContain(expected);
  expect(advice).not.toContain("asynchronous");
});

test.each([
  ["failover_method = command", "requires failover_method = promote"],
  ["backend_application_name2 = 'S1'", "requires a unique backend_application_name2"],
])("synchronous_mode is rejected with %s", (line, message) => {
  expect(() => assess({ conf: `synchronous_mode = on ${line}` })).toThrow(message);
});
