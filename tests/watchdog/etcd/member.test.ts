/** Behavior of a cluster member under unusual etcd failures. */
import { describe, expect, test } from "bun:test";
import { createMemberHandover, handoverBlocker } from "../../../watchdog/etcd/handover.ts";
import {
  initialMember,
  type Member,
  type MemberEffect,
  type MemberEvent,
} from "../../../watchdog/etcd/member.ts";
import { stepMember } from "../../../watchdog/etcd/steps.ts";
import { KEYS, type StoreRequest, type StoreResponse } from "../../../watchdog/etcd/store.ts";
import { NO_SECRETS, REQUEST_FLAGS } from "../../../watchdog/protocol/bodies.ts";
import type { IpcCommand } from "../../../watchdog/protocol/ipc.ts";
import { VirtualTime } from "../simulation/time.ts";
import { MockEtcd } from "./mock_etcd.ts";
import { EtcdSimulator, rulesOf } from "./simulator.ts";

const failed = { kind: "failed", why: "etcdserver: permission denied" } as const;

/** The first of three pgpools, while the others are down. */
class SingleMemberFixture {
  readonly time = new VirtualTime();
  readonly etcd = new MockEtcd(this.time, () => {});
  readonly effects: MemberEffect[] = [];
  member: Member = initialMember(0);
  delayMs = 1;
  rules = rulesOf(0, 3);
  response = (request: StoreRequest): StoreResponse => this.etcd.responseTo(request) ?? failed;

  on(event: MemberEvent): void {
    const [member, effects] = stepMember(this.rules, this.member, event, this.time.now);
    this.member = member;
    for (const effect of effects) {
      if (effect.kind === "request") {
        const { id, request } = effect;
        const response = this.response(request);
        this.time.after(this.delayMs, () => this.on({ kind: "answer", id, answer: response }));
      } else this.effects.push(effect);
    }
  }

  wait(seconds: number): this {
    const until = this.time.now + seconds * 1000;
    while (this.time.now < until) {
      this.time.run(this.time.now + 250, () => {});
      this.on({ kind: "tick" });
    }
    return this;
  }

  of<K extends MemberEffect["kind"]>(kind: K): Extract<MemberEffect, { kind: K }>[] {
    const isOfKind = (effect: MemberEffect): effect is Extract<MemberEffect, { kind: K }> =>
      effect.kind === kind;
    return this.effects.filter(isOfKind);
  }
}

describe("an etcd that has lost its data", () => {
  const statesOf = (sim: EtcdSimulator) => sim.hosts.map(({ member }) => member?.state).sort();
  const agreed = ["LEADER", "STANDBY", "STANDBY"] as const;

  function playing(): EtcdSimulator {
    const sim = new EtcdSimulator({ seed: 1, nodes: 3, drift: 0 });
    for (const { id } of sim.hosts) sim.start(id);
    sim.time.run(10_000, () => {});
    expect(statesOf(sim)).toEqual([...agreed]);
    return sim;
  }

  test("is repopulated by live nodes", () => {
    const sim = playing();
    sim.backendsUp[1] = false;
    sim.time.run(40_000, () => {});
    sim.etcd.setBack({ revision: 1, entries: [] });
    sim.time.run(60_000, () => {});
    expect(statesOf(sim)).toEqual([...agreed]);
    expect(sim.hosts.map(({ statuses }) => statuses[1])).toEqual([3, 3, 3]);
    expect(sim.etcd.has("backends")).toBe(true);
  });

  test("and is restored from an old backup does not revert backend status", () => {
    const sim = playing();
    const copy = sim.etcd.contents;
    sim.backendsUp[0] = false;
    sim.time.run(40_000, () => {});
    expect(sim.hosts.map(({ primary }) => primary)).toEqual([1, 1, 1]);
    sim.backendsUp[0] = true; // as a server that was primary once, and is started by mistake
    sim.etcd.setBack(copy);
    sim.time.run(60_000, () => {});
    expect(statesOf(sim)).toEqual([...agreed]);
    expect(sim.hosts.map(({ primary }) => primary)).toEqual([1, 1, 1]);
    sim.crash(2, true);
    sim.start(2);
    sim.time.run(80_000, () => {});
    expect(sim.hosts.map(({ primary }) => primary)).toEqual([1, 1, 1]);
  });
});

describe("a pgpool that starts alone", () => {
  /** It has read in its pgpool_status that both backends are up. */
  function startedAfter(
    statuses: readonly number[],
    discardsStatus = false,
    more = {},
  ): SingleMemberFixture {
    const fixture = new SingleMemberFixture();
    fixture.rules = { ...fixture.rules, discardsStatus };
    const value = JSON.stringify({
      statuses,
      primary: 1,
      nodeName: "the last leader",
      changes: [1, 0],
      ...more,
    });
    const put = { kind: "put", key: "backends", value, lease: undefined } as const;
    fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [put] });
    fixture.on(seeing([1, 1], -2));
    fixture.wait(5);
    expect(fixture.member.state).toBe("LEADER");
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    fixture.on({ kind: "ask", client: 9, command: { kind: "leader_data", request } });
    return fixture.wait(5);
  }

  test("restores which backends the last leader had detached, and searches for the primary itself", () => {
    const fixture = startedAfter([3, 2]);
    expect(fixture.of("answer").at(-1)?.answer).toMatchObject({
      kind: "backend_status",
      status: { statuses: [3, 2], primary: -1 },
    });
    expect(fixture.member.store?.backends).toMatchObject({ nodeName: "the last leader" });
  });

  test("does not repeat the failover during which the last leader ended", () => {
    const more = { primary: -1, detached: { node: 0, byOperator: false } };
    expect(startedAfter([3, 2], false, more).of("answer").at(-1)?.answer).toMatchObject({
      status: { statuses: [3, 2], detached: { node: 0, byOperator: true } },
    });
  });

  test.each([
    ["when it is started with -D", [3, 2], true],
    ["when that one had no backend left", [3, 3], false],
  ])("begins with its own %s", (_, statuses, discardsStatus) => {
    const fixture = startedAfter(statuses, discardsStatus);
    expect(fixture.of("answer").at(-1)?.answer).toEqual({ kind: "ok" });
    expect(fixture.member.store?.backends).toMatchObject({ statuses: [1, 1] });
  });
});

test("reports why it cannot register, and backs off", () => {
  const fixture = new SingleMemberFixture();
  let requested = 0;
  fixture.response = () => {
    requested++;
    return failed;
  };
  fixture.wait(50);
  expect(requested).toBeLessThan(150);
  expect(fixture.of("log")).toEqual([
    {
      kind: "log",
      severity: "WARNING",
      message: "this pgpool is not registered in etcd",
      detail: "etcdserver: permission denied",
    },
  ]);
});

test.each([0, 0.25, 0.5, 0.75])(
  "keeps its membership when etcd is down for two and a half seconds, from %d s after a renewal",
  (seconds) => {
    const fixture = new SingleMemberFixture().wait(5);
    const { response } = fixture;
    const { lease } = fixture.member;
    while (fixture.member.lease?.askedAt === lease?.askedAt) fixture.wait(0.25);
    fixture.wait(seconds);
    fixture.response = () => failed;
    fixture.wait(2.5);
    fixture.response = response;
    fixture.wait(5);
    expect(fixture.member.lease?.id).toBe(lease?.id ?? "");
    expect(fixture.of("de_escalate")).toEqual([]);
  },
);

test("renews its lease once a second while etcd answers", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const { response } = fixture;
  let renewals = 0;
  fixture.response = (request) => {
    if (request.kind === "renew") renewals++;
    return response(request);
  };
  fixture.wait(10);
  expect(renewals).toBe(10);
});

test("a recovery that has begun when etcd is lost is rejected, and its clients continue", () => {
  const fixture = new SingleMemberFixture().wait(5);
  expect(fixture.member.state).toBe("LEADER");
  const call = { ...NO_SECRETS, name: "START_RECOVERY", flags: 7, nodes: [] };
  fixture.response = () => failed;
  fixture.on({ kind: "ask", client: 9, command: { kind: "recovery", call } });
  fixture.wait(10);
  expect(fixture.member.state).toBe("NETWORK ISOLATION");
  expect(fixture.of("answer")).toEqual([{ kind: "answer", client: 9, answer: { kind: "bad" } }]);
});

test("the leader executes a command once, even if etcd's response was lost", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const order = {
    question: "DEGENERATE_BACKEND_REQUEST:1",
    name: "DEGENERATE_BACKEND_REQUEST",
    nodes: [1],
    flags: 0,
    requestedBy: 2,
  } as const;
  const put = { kind: "put", key: "orders/2", value: JSON.stringify(order), lease: undefined };
  fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [put as never] });
  let lost = 0;
  fixture.response = (request) => {
    const response = fixture.etcd.responseTo(request) ?? failed;
    const isTaking =
      request.kind === "write" && request.changes.some(({ key }) => key === "orders/2");
    return isTaking && lost++ === 0 ? failed : response;
  };
  fixture.wait(20);
  expect(lost).toBeGreaterThan(0);
  expect(fixture.of("failover").map(({ nodes }) => nodes)).toEqual([[1]]);
});

test("the leader does not execute a command with expired votes", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const name = "DEGENERATE_BACKEND_REQUEST";
  const order = { question: `${name}:1`, name, nodes: [1], flags: 0, requestedBy: 2 };
  const key = KEYS.order("2");
  const put = { kind: "put", key, value: JSON.stringify(order), lease: undefined } as const;
  fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [put] });
  const until = fixture.time.now + 20_000;
  fixture.response = (request) => {
    const isTaking = request.kind === "write" && request.changes.some((each) => each.key === key);
    const isRefused = isTaking && fixture.time.now < until;
    return isRefused ? failed : (fixture.etcd.responseTo(request) ?? failed);
  };
  fixture.wait(40);
  expect(fixture.etcd.has(key)).toBe(false);
  expect(fixture.of("failover")).toEqual([]);
});

test("follow-primary does not stay active if etcd was down when it ended", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const lock = (LockingOperation: string) => {
    const args = Object.entries({ StandbyLockType: "1", LockingOperation });
    const command = {
      ...NO_SECRETS,
      name: "APPLY_LOCK_ON_STANDBY",
      args: args.map(([name, value]) => ({ name, value })),
    };
    fixture.on({ kind: "ask", client: 9, command: { kind: "cluster_command", command } });
  };
  lock("acquire");
  fixture.wait(20);
  expect(fixture.etcd.has("following")).toBe(true);
  const { response } = fixture;
  fixture.response = () => failed;
  lock("release");
  fixture.wait(1);
  fixture.response = response;
  fixture.wait(2);
  expect(fixture.member.state).toBe("LEADER");
  expect(fixture.etcd.has("following")).toBe(false);
});

const seeing = (statuses: readonly number[], primary = 0): MemberEvent => ({
  kind: "backends",
  view: { status: { statuses, primary }, quarantined: [], quarantinedPrimary: undefined },
});

/** The leader of three detaches a backend, and an operator attaches it again. */
function attachingAgain() {
  const fixture = new SingleMemberFixture();
  fixture.on(seeing([2, 2]));
  fixture.wait(5);
  const attach = () => {
    fixture.on(seeing([2, 3]));
    fixture.on(seeing([2, 1]));
  };
  return { fixture, attach };
}

test("a majority vote from before a backend was reattached does not detach it", () => {
  const { fixture, attach } = attachingAgain();
  const leave = (name: string, question: string) => {
    const order = { name: "DEGENERATE_BACKEND_REQUEST", nodes: [1], flags: 0, requestedBy: 2 };
    const value = JSON.stringify({ ...order, question });
    const change = { kind: "put", key: `orders/${name}`, value, lease: undefined } as const;
    fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [change] });
    fixture.wait(5);
    expect(fixture.etcd.has(`orders/${name}`)).toBe(false);
    return fixture.of("failover").length;
  };
  attach();
  expect(leave("before", "DEGENERATE_BACKEND_REQUEST:1")).toBe(0);
  expect(leave("since", "DEGENERATE_BACKEND_REQUEST:1.2")).toBe(1);
});

test("nor does the leader's own earlier request", () => {
  const { fixture, attach } = attachingAgain();
  const flags = REQUEST_FLAGS.confirmed;
  const call = { ...NO_SECRETS, name: "DEGENERATE_BACKEND_REQUEST", flags, nodes: [1] };
  fixture.on({ kind: "ask", client: 9, command: { kind: "failover", call } });
  attach();
  const response = { kind: "failover_result", result: "LEADER_REJECTED" } as const;
  expect(fixture.wait(1).of("answer")).toEqual([{ kind: "answer", client: 9, answer: response }]);
});

test("backend changes made by the leader during an etcd outage are persisted", () => {
  const fixture = new SingleMemberFixture();
  fixture.on(seeing([2, 2]));
  fixture.wait(5);
  const { response } = fixture;
  fixture.on({ kind: "ask", client: 8, command: { kind: "failover_indication", begins: true } });
  fixture.response = () => failed;
  fixture.wait(10);
  expect(fixture.member.state).toBe("NETWORK ISOLATION");
  fixture.on(seeing([2, 3]));
  fixture.response = response;
  fixture.wait(5);
  expect(fixture.member.state).toBe("LEADER");
  const request = { ...NO_SECRETS, type: "BackendStatus" };
  fixture.on({ kind: "ask", client: 9, command: { kind: "leader_data", request } });
  fixture.wait(1);
  expect(fixture.member.store?.backends).toMatchObject({ statuses: [2, 3], changes: [0, 1] });
});

/** Another pgpool is in the cluster, which leads when the test says so. */
function joinedBy(fixture: SingleMemberFixture) {
  const life = fixture.etcd.responseTo({ kind: "grant", seconds: 600 });
  const lease = life?.kind === "granted" ? life.lease : "";
  const put = (key: string, value: object, of?: string) => {
    const change = { kind: "put", key, value: JSON.stringify(value), lease: of } as const;
    fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [change] });
  };
  put("nodes/1", { id: 1, nodeName: "n1", delegateIp: "", priority: 9, lease }, lease);
  const lead = () => {
    put("leader", { node: 1, delegateIp: "", place: 1 }, lease);
    fixture.wait(4);
    expect(fixture.member.state).toBe("STANDBY");
  };
  return { put, lease, lead };
}

function following() {
  const fixture = new SingleMemberFixture();
  const { put, lease, lead } = joinedBy(fixture);
  lead();
  return { fixture, put, lease };
}

/** What etcd has of the backends is not to be had at first, and then taken over once. */
function expectTakeOver(fixture: SingleMemberFixture): void {
  const ask = () => {
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    fixture.on({ kind: "ask", client: 9, command: { kind: "leader_data", request } });
    return fixture.wait(1).of("answer").at(-1)?.answer.kind;
  };
  const { response } = fixture;
  fixture.response = () => failed;
  expect(ask()).toBe("in_transition");
  fixture.response = response;
  fixture.effects.length = 0;
  fixture.wait(4);
  expect(fixture.of("notify")).toContainEqual({ kind: "notify", notice: "sync_backends" });
  expect(ask()).toBe("backend_status");
  fixture.effects.length = 0;
  expect(fixture.wait(10).of("notify")).toEqual([]);
}

test("a standby votes on a backend once it has the leader's status for it", () => {
  const { fixture, put } = following();
  const call = { ...NO_SECRETS, name: "DEGENERATE_BACKEND_REQUEST", flags: 0, nodes: [1] };
  const request = { ...NO_SECRETS, type: "BackendStatus" };
  const ask = (command: IpcCommand) => {
    fixture.on({ kind: "ask", client: 9, command });
    return fixture.wait(1).of("answer").at(-1)?.answer;
  };
  put("backends", { statuses: [2, 3], primary: 0, nodeName: "n1", changes: [0, 1] });
  fixture.wait(3);
  expect(ask({ kind: "failover", call })).toMatchObject({ result: "TRANSITION" });
  expect(ask({ kind: "leader_data", request })?.kind).toBe("backend_status");
  expect(ask({ kind: "failover", call })).toMatchObject({ result: "BUILDING_CONSENSUS" });
});

test("a leader applies its predecessor's last status, even if initially unavailable", () => {
  const { fixture, put, lease } = following();
  put("backends", { statuses: [2, 3], primary: 0, nodeName: "n1", changes: [0, 1] });
  fixture.etcd.revoke(lease);
  fixture.wait(4);
  expect(fixture.member.state).toBe("LEADER");
  expectTakeOver(fixture);
});

test("a leader does not overwrite that status before applying it", () => {
  const { fixture, put, lease } = following();
  put("backends", { statuses: [2, 3], primary: 0, nodeName: "n1", changes: [0, 1] });
  fixture.etcd.revoke(lease);
  fixture.wait(4);
  fixture.on(seeing([2, 2]));
  fixture.on({ kind: "ask", client: 9, command: { kind: "failover_indication", begins: false } });
  fixture.wait(4);
  expect(fixture.member.store?.backends).toMatchObject({ statuses: [2, 3] });
  expectTakeOver(fixture);
});

test.each([
  [
    "it has lost etcd",
    (fixture: SingleMemberFixture) => {
      const { response } = fixture;
      fixture.response = () => failed;
      fixture.wait(10);
      fixture.response = response;
    },
  ],
  [
    "its record was removed",
    ({ etcd }: SingleMemberFixture) => {
      const changes = [{ kind: "delete", key: "leader" }] as const;
      etcd.responseTo({ kind: "write", conditions: [], changes });
    },
  ],
])("so does a leader that follows another one because %s", (_, lose) => {
  const fixture = new SingleMemberFixture();
  fixture.on(seeing([2, 2]));
  fixture.wait(5);
  expect(fixture.member.store?.backends).toMatchObject({ statuses: [2, 2] });
  lose(fixture);
  const { lead } = joinedBy(fixture);
  fixture.on({ kind: "changed" });
  fixture.wait(0.25);
  expect(fixture.member.state).not.toBe("LEADER");
  fixture.on(seeing([2, 3]));
  lead();
  expectTakeOver(fixture);
});

test("a leader retries writes that failed during an etcd outage", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const { response } = fixture;
  fixture.response = () => failed;
  const status = { statuses: [2, 3], primary: 0 };
  fixture.on({
    kind: "backends",
    view: { status, quarantined: [], quarantinedPrimary: undefined },
  });
  const command = { kind: "failover_indication", begins: false } as const;
  fixture.on({ kind: "ask", client: 9, command });
  fixture.wait(10);
  expect(fixture.member.state).toBe("NETWORK ISOLATION");
  fixture.response = response;
  fixture.wait(10);
  expect(fixture.member.state).toBe("LEADER");
  expect(fixture.member.store?.backends).toMatchObject(status);
});

test("but not when another one has led since, whose status it has applied", () => {
  const fixture = new SingleMemberFixture();
  fixture.on(seeing([2, 2]));
  fixture.wait(5);
  const { response } = fixture;
  fixture.response = () => failed;
  fixture.on(seeing([2, 3]));
  fixture.on({ kind: "ask", client: 8, command: { kind: "failover_indication", begins: false } });
  fixture.wait(10);
  const { put } = joinedBy(fixture);
  put("backends", { statuses: [3, 2], primary: 1, nodeName: "n1", changes: [1, 0] });
  fixture.response = response;
  while (fixture.member.place === undefined) fixture.wait(0.25);
  expect(fixture.member.state).toBe("NETWORK ISOLATION");
  const request = { ...NO_SECRETS, type: "BackendStatus" };
  fixture.on({ kind: "ask", client: 9, command: { kind: "leader_data", request } });
  fixture.wait(2);
  expect(fixture.member.state).toBe("LEADER");
  expect(fixture.member.store?.backends).toMatchObject({ statuses: [3, 2] });
});

test("a leader does not run a failover agreed before it was paused", () => {
  const fixture = new SingleMemberFixture().wait(5);
  const flags = REQUEST_FLAGS.confirmed;
  const call = { ...NO_SECRETS, name: "DEGENERATE_BACKEND_REQUEST", flags, nodes: [1] };
  fixture.delayMs = 45_000;
  fixture.on({ kind: "ask", client: 9, command: { kind: "failover", call } });
  fixture.time.run(fixture.time.now + 45_000, () => {});
  const response = { kind: "failover_result", result: "TRANSITION" } as const;
  expect(fixture.of("answer")).toEqual([{ kind: "answer", client: 9, answer: response }]);
});

test("a leader continues from a stored status without change counters", () => {
  const over = { kind: "failover_indication", begins: false } as const;
  const { fixture, put, lease } = following();
  put("backends", { statuses: [2, 3], primary: 0, nodeName: "n1" });
  fixture.wait(3);
  const request = { ...NO_SECRETS, type: "BackendStatus" };
  fixture.on({ kind: "ask", client: 9, command: { kind: "leader_data", request } });
  fixture.wait(1).on(seeing([2, 3]));
  fixture.etcd.revoke(lease);
  expect(fixture.wait(4).member.state).toBe("LEADER");
  fixture.on({ kind: "ask", client: 9, command: over });
  fixture.wait(1).on(seeing([2, 1]));
  fixture.on({ kind: "ask", client: 9, command: over });
  const { backends } = fixture.wait(1).member.store ?? {};
  expect(backends).toMatchObject({ statuses: [2, 1], changes: [0, 1] });
});

describe("handover to another process", () => {
  const lead = () => {
    const fixture = new SingleMemberFixture();
    fixture.on(seeing([2, 2]));
    return fixture.wait(5);
  };
  const moved = ({ member, time }: SingleMemberFixture): Member =>
    JSON.parse(
      JSON.stringify(
        createMemberHandover(rulesOf(0, 3), "/p/", member, { now: time.now, movedAt: 0 }),
      ),
    ).node;

  test("keeps the lease and membership, and resends pending requests", () => {
    const fixture = lead();
    const { lease, place } = fixture.member;
    fixture.on(seeing([2, 3]));
    fixture.on({
      kind: "ask",
      client: 9,
      command: { kind: "failover_indication", begins: false },
    });
    expect(fixture.member.store?.backends).toMatchObject({ statuses: [2, 2] });
    fixture.member = moved(fixture);
    fixture.effects.length = 0;
    fixture.wait(20);
    expect(fixture.member).toMatchObject({ state: "LEADER", place, lease: { id: lease?.id } });
    expect(fixture.member.store?.backends).toMatchObject({ statuses: [2, 3] });
    expect(fixture.of("de_escalate")).toEqual([]);
  });

  test("is rejected without membership, during recovery, or during follow-primary", () => {
    const { member } = lead();
    expect(handoverBlocker(member)).toBeUndefined();
    expect(handoverBlocker(initialMember(0))).toContain("joining the cluster");
    expect(handoverBlocker({ ...member, follows: true })).toContain("new primary");
    const hold = { number: 1, deadline: 0, isCounted: true, isNew: false };
    expect(handoverBlocker({ ...member, hold })).toContain("recovered");
  });
});

describe("a vote of the leader alone", () => {
  function resultOf(fixture: SingleMemberFixture) {
    const call = { ...NO_SECRETS, name: "DEGENERATE_BACKEND_REQUEST", flags: 0, nodes: [0] };
    fixture.on({ kind: "ask", client: 9, command: { kind: "failover", call } });
    const answer = fixture.wait(1).of("answer").at(-1)?.answer;
    return answer?.kind === "failover_result" ? answer.result : undefined;
  }

  function leaderOf(nodes: number, breaksTies: boolean): SingleMemberFixture {
    const fixture = new SingleMemberFixture();
    fixture.rules = { ...rulesOf(0, nodes), breaksTies };
    return fixture.wait(5);
  }

  test.each([
    [2, true, "PROCEED"],
    [2, false, "NO_QUORUM"],
    [3, true, "NO_QUORUM"],
    [4, true, "NO_QUORUM"],
  ] as const)("of %d pgpools, with breaksTies = %p: %s", (nodes, breaksTies, result) => {
    expect(resultOf(leaderOf(nodes, breaksTies))).toBe(result);
  });

  test("is not enough until the record of the second pgpool expires", () => {
    const fixture = leaderOf(2, true);
    const key = KEYS.node(1);
    const value = JSON.stringify({ ...rulesOf(1, 2).self, lease: "1" });
    const put = { kind: "put", key, value, lease: undefined } as const;
    fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [put] });
    expect(resultOf(fixture.wait(3))).toBe("BUILDING_CONSENSUS");
    expect(resultOf(fixture)).toBe("CONSENSUS_MAY_FAIL");
    fixture.etcd.responseTo({ kind: "write", conditions: [], changes: [{ kind: "delete", key }] });
    expect(resultOf(fixture.wait(3))).toBe("PROCEED");
  });

  test("is not enough without etcd", () => {
    const fixture = leaderOf(2, true);
    fixture.response = () => failed;
    expect(resultOf(fixture.wait(10))).toBe("NO_QUORUM");
  });
});
