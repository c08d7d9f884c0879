import { describe, expect, test } from "bun:test";
import { type ClusterState, type NodeStatus, nodeId } from "../../../core/base/state.ts";
import type { RequestDetails } from "../../../core/failover/transitions/control.ts";
import type { FailoverRequest } from "../../../core/failover/transitions/failover_request.ts";
import {
  type Call,
  callOf,
  type ForwardedWait,
  forwardedOutcome,
  isApplied,
  isOverdue,
  needsConfirmation,
  requestsOf,
  syncRequestOf,
  viewOf,
} from "../../../watchdog/election/requests.ts";

const order: RequestDetails = { confirmed: true, switchover: false, isRevote: false };
const vote: RequestDetails = { confirmed: false, switchover: false, isRevote: false };
const one = nodeId(1);

describe("requests on the wire", () => {
  test.each<[string, FailoverRequest, RequestDetails, string, number]>([
    [
      "pcp_detach_node",
      detach("x"),
      { ...order, switchover: true },
      "DEGENERATE_BACKEND_REQUEST",
      5,
    ],
    ["a primary's health check", detach("x"), vote, "DEGENERATE_BACKEND_REQUEST", 0],
    ["one more vote", detach("x"), { ...vote, isRevote: true }, "DEGENERATE_BACKEND_REQUEST", 8],
    ["pcp_attach_node", { kind: "attach", node: one }, order, "FAILBACK_REQUEST", 4],
    ["pcp_promote_node", { kind: "promote", node: one }, order, "PROMOTE_BACKEND_REQUEST", 4],
    ["a switchover", { kind: "switchover", node: one }, order, "DEGENERATE_BACKEND_REQUEST", 21],
    [
      "a forced switchover",
      { kind: "switchover", node: one, force: true },
      order,
      "DEGENERATE_BACKEND_REQUEST",
      149,
    ],
  ])("%s round-trips", (_, request, details, name, flags) => {
    const call = callOf(request, details);
    expect(call).toEqual({ name, flags, nodes: [1] } as never);
    if (call === undefined) return;
    const [back, ...more] = requestsOf(call.name, call.nodes, call.flags);
    expect(more).toEqual([]);
    expect(back?.kind).toBe(request.kind);
    if (request.kind === "switchover") expect(back).toEqual(request);
    if (back?.kind === "detach") expect(back.byOperator).toBe(details.confirmed);
  });

  test("local-only information is not sent", () => {
    const own: FailoverRequest[] = [
      { kind: "restore", node: one },
      { kind: "quarantine", nodes: [one], why: "" },
      { kind: "find", lost: undefined },
      { kind: "succeed", primary: undefined },
      { kind: "adopt", statuses: new Map(), primary: undefined },
    ];
    expect(own.map((request) => callOf(request, vote))).toEqual([
      undefined,
      undefined,
      undefined,
      undefined,
    ]);
  });
});

function detach(why: string): FailoverRequest {
  return { kind: "detach", nodes: [one], why };
}

const state = (primary: number | undefined, ...statuses: NodeStatus[]): ClusterState => ({
  version: 1,
  mode: "streaming_replication",
  primary: primary === undefined ? undefined : nodeId(primary),
  nodes: statuses.map((status, id) => ({
    ...{ id: nodeId(id), hostname: "h", port: 5432, status, serverRole: "unknown" as const },
    ...{ weight: 1, delay: 0, delayByTime: false, replicationState: "" },
    ...{ replicationSyncState: "", lastStatusChange: 0 },
  })),
});

describe("requests executed by another node", () => {
  const call = (name: Call["name"], flags = 0): Call => ({ name, flags, nodes: [1] });
  test.each<[string, Call, ClusterState, boolean]>([
    ["a detach, not yet", call("DEGENERATE_BACKEND_REQUEST"), state(0, "up", "up"), false],
    ["a detach", call("DEGENERATE_BACKEND_REQUEST"), state(0, "up", "down"), true],
    [
      "a detach of the primary, while the leader's failover goes on",
      call("DEGENERATE_BACKEND_REQUEST"),
      { ...state(undefined, "up", "down"), ongoing: "failover", lostPrimary: one },
      false,
    ],
    ["an attach, not yet", call("FAILBACK_REQUEST"), state(0, "up", "down"), false],
    ["an attach", call("FAILBACK_REQUEST"), state(0, "up", "waiting"), true],
    ["a promotion, not yet", call("PROMOTE_BACKEND_REQUEST"), state(0, "up", "up"), false],
    ["a promotion", call("PROMOTE_BACKEND_REQUEST"), state(1, "down", "up"), true],
    ["a switchover", call("DEGENERATE_BACKEND_REQUEST", 21), state(1, "down", "up"), true],
    ["a switchover, not yet", call("DEGENERATE_BACKEND_REQUEST", 21), state(0, "up", "up"), false],
    [
      "a switchover in which failover_command has promoted another node",
      call("DEGENERATE_BACKEND_REQUEST", 21),
      state(2, "down", "up", "up"),
      true,
    ],
    [
      "a switchover in which it has promoted none",
      call("DEGENERATE_BACKEND_REQUEST", 21),
      state(undefined, "down", "up"),
      true,
    ],
    ["an attach of no node there is", call("FAILBACK_REQUEST"), state(0, "up"), false],
  ])("%s", (_, requested, observed, done) => {
    expect(isApplied(requested, observed, nodeId(0))).toBe(done);
  });

  test("attach and graceful commands complete only on the leader's confirmation", () => {
    const detach = call("DEGENERATE_BACKEND_REQUEST");
    expect(needsConfirmation(detach, order)).toBe(false);
    expect(needsConfirmation(detach, { ...order, gracefully: true })).toBe(true);
    expect(needsConfirmation(call("FAILBACK_REQUEST"), order)).toBe(true);
  });
});

describe("backend status sent to peers", () => {
  test("one in quarantine counts as waiting", () => {
    const view = viewOf(state(1, "quarantine", "up", "down", "waiting", "unused"), true);
    expect(view.status).toEqual({ statuses: [1, 2, 3, 1, 0], primary: 1 });
    expect(view.quarantined).toEqual([0]);
  });

  test("a missing primary is reported only after a search", () => {
    expect(viewOf(state(undefined, "up"), false).status.primary).toBe(-2);
    expect(viewOf(state(undefined, "up"), true).status.primary).toBe(-1);
  });
});

test("a primary in quarantine stays the primary when the leader knows none, unless it is detached", () => {
  const own = { ...state(undefined, "up", "quarantine"), quarantinedPrimary: one };
  expect(syncRequestOf(own, { statuses: [2, 1], primary: -1 }).primary).toBe(one);
  expect(syncRequestOf(own, { statuses: [2, 3], primary: -1 }).primary).toBeUndefined();
  expect(syncRequestOf(own, { statuses: [2, 1], primary: 0 }).primary).toBe(nodeId(0));
});

describe("a command that no leader accepts", () => {
  const awaited = { ...order, isAwaited: true };

  test("times out before PCP would acknowledge it", () => {
    expect([5000, 8000].map((ms) => isOverdue(awaited, ms))).toEqual([false, true]);
    expect(isOverdue({ ...awaited, gracefully: true }, 8000)).toBe(false);
  });

  test("is tried again when it was acknowledged while a lost leader had it", () => {
    expect(isOverdue(awaited, 30_000)).toBe(false);
  });

  test("has no timeout if it is internal", () => {
    expect([order, vote].map((details) => isOverdue(details, 8000))).toEqual([false, false]);
  });
});

describe("a forwarded command without a visible effect", () => {
  const [attach, detach] = ["FAILBACK_REQUEST", "DEGENERATE_BACKEND_REQUEST"] as const;
  const late = { elapsedMs: 10_000 };
  test.each<[string, typeof attach | typeof detach, Partial<ForwardedWait>, string]>([
    ["waits", detach, late, "waits"],
    ["fails with the leader's reason", attach, { result: { kind: "refused", why: "no" } }, '"no"'],
    ["succeeds on the leader's word", attach, { result: { kind: "done" } }, "done"],
    ["times out", attach, { elapsedMs: 90_000 }, "the leader db1:9999 has not attached"],
    ["fails soon without that leader", detach, { ...late, hasLeaderChanged: true }, "has not"],
    [
      "does not wait for a long failover",
      detach,
      { ...late, state: state(0, "up", "down") },
      "done",
    ],
  ])("%s", (_, name, changes, expected) => {
    const outcome = forwardedOutcome(
      { name, flags: 0, nodes: [1] },
      { ...order, isAwaited: true },
      {
        state: state(0, "up", "up"),
        elapsedMs: 0,
        timeoutMs: 90_000,
        leader: "db1:9999",
        hasLeaderChanged: false,
        result: undefined,
        ...changes,
      },
    );
    expect(JSON.stringify(outcome ?? "waits")).toContain(expected);
  });
});
