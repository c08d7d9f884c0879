/**
 * Which backend status a pgpool applies during a smart stop, and which observers the leader waits
 * for.
 */
import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { isPreferredLeader, observerSyncRequest } from "../../../watchdog/election/observation.ts";
import {
  type Observed,
  observeStore,
  unconfirmedMembers,
} from "../../../watchdog/etcd/detachment.ts";
import { initialMember } from "../../../watchdog/etcd/member.ts";
import { KEYS, storeOf } from "../../../watchdog/etcd/store.ts";
import type { Beacon } from "../../../watchdog/protocol/bodies.ts";
import { clusterOf } from "../../proxy/routing/rules.ts";

const beacon: Beacon = {
  state: "LEADER",
  startupAge: 100,
  stateAge: 50,
  quorumStatus: 1,
  aliveNodeCount: 1,
  escalated: true,
};

test.each<[string, Partial<Beacon>, Partial<Beacon>, number, boolean]>([
  ["a leader without a quorum is followed", { quorumStatus: -1 }, { state: "STANDBY" }, 0, true],
  ["but not beside one that has it", { quorumStatus: -1, stateAge: 1 }, {}, 0, false],
  ["unless that is silent", { quorumStatus: -1 }, {}, 3000, true],
  ["a leader is not followed beside its successor", {}, { stateAge: 1 }, 0, false],
  ["the successor is", { stateAge: 1 }, {}, 0, true],
])("%s", (_, own, other, now, expected) => {
  const leader = { beacon: { ...beacon, ...own }, at: now };
  const all = [leader, { beacon: { ...beacon, ...other }, at: 0 }];
  expect(isPreferredLeader(leader, all, now)).toBe(expected);
});

test("a node stays in quarantine, unless it is detached or the primary", () => {
  const state = clusterOf([{}, ...Array(3).fill({ status: "quarantine" })]);
  const received = { statuses: [3, 2, 2, 3], primary: 1, nodeName: "n" };
  expect(observerSyncRequest(state, received)).toEqual({
    kind: "adopt",
    primary: nodeId(1),
    statuses: new Map([
      [nodeId(0), "down"],
      [nodeId(1), "waiting"],
      [nodeId(3), "down"],
    ]),
  });
});

/** The record of the backends has the revision 5. */
function storeWith(records: { readonly [key: string]: object }) {
  const detached = { node: 0, byOperator: false };
  const all = {
    [KEYS.backends]: { statuses: [3, 2], primary: -1, detached, nodeName: "n0" },
    ...records,
  };
  const entries = Object.entries(all).map(([key, record]) => {
    return { key, value: JSON.stringify(record), modified: 5 };
  });
  return storeOf({ revision: 9, entries });
}

test.each<[string, Partial<Observed>, number, boolean]>([
  ["a new record is taken over", { adopted: 4 }, 1, true],
  ["a known one is not", {}, 1, false],
  ["nor one of an etcd that has lost data", { adopted: 4, revision: 20 }, 1, false],
  ["a former leader keeps its own status", { hasLed: true }, 0, false],
  ["until another one leads", { hasLed: true }, 1, true],
])("in etcd %s", (_, before, leader, expected) => {
  const store = storeWith({ [KEYS.leader]: { node: leader, delegateIp: "", place: 1 } });
  const start = { adopted: 5, revision: 8, hasLed: false, ...before };
  const [after, status] = observeStore(start, store, 0);
  expect([status !== undefined, observeStore(after, store, 0)[1]]).toEqual([expected, undefined]);
});

test("in etcd the leader waits for the observers that have not applied its record", () => {
  const store = storeWith({
    [KEYS.observer("1")]: { nodeName: "late", revision: 4 },
    [KEYS.observer("2")]: { nodeName: "informed", revision: 5 },
  });
  expect(unconfirmedMembers({ ...initialMember(0), store }, 0)).toEqual(["late"]);
});
