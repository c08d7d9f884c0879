import { expect, test } from "bun:test";
import { nodeId, withNode, withPrimary } from "../../../../core/base/state.ts";
import { EventHistory, eventsBetween } from "../../../../core/reports/view/events.ts";
import { AT, cluster } from "../views.ts";

const one = nodeId(1);

test("status and primary changes create events, but lag does not", () => {
  const lagging = withNode(cluster, one, { delay: 9 }, AT);
  expect(eventsBetween(cluster, lagging, AT)).toEqual([]);
  const down = withPrimary(withNode(cluster, one, { status: "down" }, AT), one);
  expect(eventsBetween(cluster, down, AT)).toEqual([
    { at: AT, node: one, text: "node 1 (127.0.0.1:25002) is down, was up" },
    { at: AT, node: one, text: "node 1 (127.0.0.1:25002) is the primary" },
  ]);
  const lost = withPrimary(cluster, undefined);
  expect(eventsBetween(cluster, lost, AT).map(({ text }) => text)).toEqual(["no primary"]);
});

test("a node added by a reload is reported", () => {
  const smaller = { ...cluster, nodes: cluster.nodes.slice(0, 1) };
  expect(eventsBetween(smaller, cluster, AT).map(({ text }) => text)).toEqual([
    "node 1 (127.0.0.1:25002) is up",
  ]);
});

test("the last fifty are kept", () => {
  const history = new EventHistory(cluster);
  for (let at = 0; at < 120; at++) {
    const status = at % 2 === 0 ? "down" : "up";
    history.record(withNode(cluster, one, { status }, at), at);
  }
  expect(history.events.length).toBe(50);
  expect(history.events.at(-1)?.at).toBe(119);
  expect(history.events[0]?.at).toBe(70);
});

test("neither the first primary nor one that comes back counts as a change", () => {
  const history = new EventHistory(withPrimary(cluster, undefined));
  const counts = [nodeId(0), undefined, nodeId(0), undefined, one, nodeId(0)].map((primary) => {
    history.record(withPrimary(cluster, primary), AT);
    return history.changes.primaries;
  });
  expect(counts).toEqual([0, 0, 0, 0, 1, 2]);
});

test("a detached node and a new primary are failovers, but an attached node is not", () => {
  const history = new EventHistory(cluster);
  history.record(withNode(cluster, one, { status: "down" }, AT), AT);
  history.record(cluster, AT);
  history.record(withPrimary(cluster, one), AT);
  expect(history.events.map(({ isFailover }) => isFailover)).toEqual([true, false, true]);
});

test("an operator's detach is a failover only for the primary", () => {
  const marks = [one, nodeId(0)].map((id) => {
    const history = new EventHistory(cluster);
    history.record(withNode(cluster, id, { status: "down", isRetired: true }, AT), AT);
    return history.events.map(({ isFailover }) => isFailover);
  });
  expect(marks).toEqual([[false], [true]]);
});

test("a fault is reported when it begins and when it ends", () => {
  const history = new EventHistory(cluster);
  const faulty = withNode(cluster, one, { checkFault: "not_streaming" }, AT);
  for (const state of [faulty, withNode(faulty, one, { delay: 9 }, AT), cluster])
    history.record(state, AT);
  expect(history.events.map(({ text }) => text)).toEqual([
    "node 1 (127.0.0.1:25002) is a standby that is not streaming WAL",
    "node 1 (127.0.0.1:25002) is healthy again",
  ]);
});
