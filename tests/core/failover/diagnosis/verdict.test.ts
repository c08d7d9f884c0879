import { expect, test } from "bun:test";
import {
  type BackendNode,
  type ClusterState,
  nodeId,
  withNode,
} from "../../../../core/base/state.ts";
import { clusterFindings, verdictOf } from "../../../../core/failover/diagnosis/verdict.ts";
import { summarize } from "../../../../core/reports/view/summary.ts";
import { load } from "../../config/files.ts";
import { AT, cluster, view } from "../../reports/views.ts";

const servers = `backend_hostname0 = 'a' backend_port0 = 5432 backend_hostname1 = 'b' backend_port1 = 5432
  health_check_period = 10 health_check_user = 'pgpool' sr_check_user = 'pgpool'`;

function judge(state: ClusterState, settings = "failover_command = 'true'"): string {
  const { config } = load(`${servers} ${settings}`);
  const findings = clusterFindings(state, config, ({ isRetired }) => isRetired === true);
  return [verdictOf(findings), ...findings.map(({ kind }) => kind)].join(" ");
}

const changed = (id: number, change: Partial<BackendNode>, state = cluster) =>
  withNode(state, nodeId(id), change, AT);
const identity = { id: "other", inRecovery: false, address: "", startedAt: AT };
const leaderless = { ...cluster, primary: undefined };

test.each<[string, ClusterState, string]>([
  ["a healthy cluster", cluster, "ok"],
  [
    "a standby that does not stream",
    changed(1, { checkFault: "not_streaming" }),
    "warning not_streaming",
  ],
  ["paused replay", changed(1, { replayPause: "unknown" }), "warning replay_paused"],
  ["a foreign server", changed(1, { isForeign: true }), "critical foreign"],
  ["a second primary", changed(1, { serverRole: "primary", identity }), "critical split_brain"],
  ["a second address of the primary", changed(1, { serverRole: "primary" }), "ok"],
  [
    "an attached standby that fails",
    changed(1, { checkFault: "check_failed" }),
    "critical check_failed",
  ],
  ["a failed standby", changed(1, { status: "down" }), "warning detached"],
  ["a standby in maintenance", changed(1, { status: "down", isRetired: true }), "ok detached"],
  [
    "an unhealthy primary",
    changed(0, { isUnhealthy: true }),
    "critical no_writable_node check_failed",
  ],
  [
    "a lost primary",
    changed(0, { status: "down" }, leaderless),
    "critical no_writable_node detached",
  ],
  [
    "a detached former primary that accepts writes",
    changed(1, { status: "down", checkFault: "second_primary" }),
    "critical split_brain detached",
  ],
  [
    "a refused promotion",
    changed(0, { status: "down" }, { ...leaderless, promotionWaitReason: "it lags" }),
    "critical no_writable_node not_promoted detached",
  ],
  ["only standbys", changed(0, { serverRole: "standby" }, leaderless), "critical no_writable_node"],
  ["unknown roles", changed(0, { serverRole: "unknown" }, leaderless), "ok"],
])("the verdict on %s", (_, state, expected) => {
  expect(judge(state)).toBe(expected);
});

test("a configuration that fails doctor is a warning", () => {
  expect(judge(cluster, "")).toBe("warning configuration");
});

test("standalone servers are named once, and are not part of an outage", () => {
  const { config } = load("pools_file = 'p.ini' backend_hostname0 = 'a' backend_port0 = 5432", {
    "/etc/p.ini": "[databases]\nx = host=a\ny = host=c\nz = host=c",
  });
  const messages = (state: ClusterState) =>
    clusterFindings(state, config, () => false).map(({ message }) => message);
  expect(messages(cluster)).toEqual(["standalone servers are not monitored: c:5432"]);
  expect(messages(changed(0, { isUnreachable: true }))[0]).toContain(
    "except in databases on standalone",
  );
});

test.each<[string, ClusterState, string]>([
  ["a detected primary", cluster, "primary standby"],
  [
    "failed role checks",
    changed(1, { serverRole: "unknown" }, changed(0, { serverRole: "unknown" }, leaderless)),
    "main unknown",
  ],
  ["only standbys", changed(0, { serverRole: "standby" }, leaderless), "standby standby"],
])("the roles with %s", (_, state, expected) => {
  const { nodes } = summarize({ ...view, cluster: state }, AT, []);
  expect(
    nodes
      .slice(0, 2)
      .map(({ role }) => role)
      .join(" "),
  ).toBe(expected);
});

test("a lost watchdog quorum is a warning", () => {
  const { config } = load(`${servers} failover_command = 'true'`);
  const findings = clusterFindings(cluster, config, () => false, false);
  expect([verdictOf(findings), findings[0]?.kind]).toEqual(["warning", "no_quorum"]);
});
