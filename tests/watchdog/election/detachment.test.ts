/** How the other pgpools learn of a detached primary before the leader's failover has ended. */
import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { unconfirmedNodes } from "../../../watchdog/election/detachment.ts";
import {
  type RemoteFailover,
  requestAfterLeaderLoss,
} from "../../../watchdog/election/remote_failover.ts";
import {
  detachmentOf,
  summaryOf,
  syncRequestOf,
  viewOf,
} from "../../../watchdog/election/requests.ts";
import { decodeBackendStatus, encodeBackendStatus } from "../../../watchdog/protocol/bodies.ts";
import { clusterOf } from "../../proxy/routing/rules.ts";
import { nodeIn, TestNode } from "../node.ts";

const detached = { node: 0, byOperator: true };
const status = { statuses: [3, 2], primary: -1, nodeName: "n", detached };
const view = { status, quarantined: [], quarantinedPrimary: undefined };

test("the status names a detached primary, which must be down", () => {
  expect(decodeBackendStatus(encodeBackendStatus(status))).toEqual(status);
  for (const node of [-1, 1, 2]) {
    const wrong = { ...status, detached: { ...detached, node } };
    expect(decodeBackendStatus(encodeBackendStatus(wrong))).toBeUndefined();
  }
});

test("a failover that has ended without a primary lets writes wait, and is not in progress any more", () => {
  const lost = { primary: undefined, lostPrimary: nodeId(0) };
  const searching = clusterOf([{ status: "down" }, {}], lost);
  const shown = viewOf(searching, true, detachmentOf(searching, detached)).status;
  const received = decodeBackendStatus(encodeBackendStatus({ ...shown, nodeName: "n" }));
  expect([received?.detached, received?.unreplaced]).toEqual([undefined, detached]);
  const adoption = syncRequestOf(clusterOf([{}, {}]), shown);
  expect(adoption).toMatchObject({ isSearching: true, lostPrimary: 0 });
  expect(adoption.ongoing).toBeUndefined();
  expect(summaryOf({ ...searching, lostPrimary: undefined })).not.toBe(summaryOf(searching));
});

test("the leader notifies each node once and tracks acknowledgments", () => {
  const testNode = new TestNode(nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2] }));
  expect(testNode.on({ kind: "backends", view })).toEqual(["0<backend_status", "2<backend_status"]);
  expect(testNode.on({ kind: "backends", view })).toEqual([]);
  testNode.reply(0, { kind: "accept" });
  expect(unconfirmedNodes(testNode.node)).toEqual(["h2:9999 Linux n2"]);
  testNode.reply(2, { kind: "accept" });
  expect(unconfirmedNodes(testNode.node)).toEqual([]);
});

test("a standby accepts only its leader's notice and acknowledges once it stops using the primary", () => {
  const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
  expect(testNode.packet(2, { kind: "backend_status", status })).toEqual([]);
  expect(testNode.packet(0, { kind: "backend_status", status })).toEqual(["sync_backends"]);
  expect(testNode.on({ kind: "backends", view })).toEqual(["0<accept"]);
  expect(testNode.on({ kind: "backends", view })).toEqual([]);
});

test.each<[string, RemoteFailover["begun"], boolean, number, string | undefined]>([
  ["a standby waits for the election", undefined, false, 9000, undefined],
  ["a pgpool without a leader searches by itself", undefined, false, 10_000, "find"],
  ["it begins one search", "find", false, 20_000, undefined],
  ["the next leader resumes the failover", undefined, true, 0, "resume"],
  ["so does one that gets its quorum late", "find", true, 20_000, "resume"],
  ["it resumes it once", "resume", true, 20_000, undefined],
])("when the leader is silent: %s", (_, begun, isLeader, now, kind) => {
  const failover = { detached, lastStatus: "", receivedAt: 0, ...(begun && { begun }) };
  expect<unknown>(requestAfterLeaderLoss(failover, isLeader, now)?.kind).toBe(kind);
});
