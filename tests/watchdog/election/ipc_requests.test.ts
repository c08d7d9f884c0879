import { describe, expect, test } from "bun:test";
import { STRICT_LEASE } from "../../../watchdog/election/node.ts";
import { NO_SECRETS, REQUEST_FLAGS } from "../../../watchdog/protocol/bodies.ts";
import type { IpcCommand } from "../../../watchdog/protocol/ipc.ts";
import type { StateName } from "../../../watchdog/protocol/states.ts";
import { infoOf, nodeIn, START, TestNode } from "../node.ts";
import { poolConfigOf } from "../simulation/config.ts";

const leading = (more = {}) =>
  new TestNode(nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2], ...more }));
const standby = (more = {}) => new TestNode(nodeIn({ state: "STANDBY", leader: 0, ...more }));
const call = (name: string, flags = 1, nodes: readonly number[] = [1]) => ({
  ...NO_SECRETS,
  name,
  flags,
  nodes,
});
const down = call("DEGENERATE_BACKEND_REQUEST");
const ask = (command: IpcCommand) => ({ kind: "ask", client: 9, command }) as const;
const failover = (flags = 1) =>
  ask({ kind: "failover", call: call("DEGENERATE_BACKEND_REQUEST", flags) });

describe("a request about a backend", () => {
  test("from two nodes is executed by the leader, which notifies the second", () => {
    const testNode = leading();
    expect(testNode.packet(0, { kind: "failover_function", call: down })).toEqual([
      "0<waiting_for_consensus",
      "2<waiting_for_consensus",
      "revote_quarantined",
      "0<BUILDING_CONSENSUS",
    ]);
    expect(testNode.packet(2, { kind: "failover_function", call: down })).toEqual([
      "failover DEGENERATE_BACKEND_REQUEST 1 flags 3",
      "2<WILL_BE_DONE",
    ]);
  });

  test("that gets its deciding vote from the leader is executed by the requester", () => {
    const testNode = leading();
    testNode.packet(0, { kind: "failover_function", call: down });
    expect(testNode.on(failover())).toEqual(["#9 PROCEED"]);
  });

  test("needs a quorum, and an operator's does not", () => {
    const testNode = new TestNode(nodeIn({ state: "LEADER", leader: 1, node: { quorum: -1 } }));
    expect(testNode.on(failover())).toEqual(["#9 NO_QUORUM"]);
    expect(testNode.on(failover(REQUEST_FLAGS.confirmed))).toEqual(["#9 PROCEED"]);
  });

  test("goes from a standby to its leader, without the secrets of this host", () => {
    const testNode = standby();
    const secret = { ...down, sharedKey: 12345, authKey: "secret" };
    expect(testNode.on(ask({ kind: "failover", call: secret }))).toEqual(["0<failover_function"]);
    expect(testNode.reply(0, { kind: "failover_result", result: "WILL_BE_DONE" })).toEqual([
      "#9 WILL_BE_DONE",
    ]);
  });

  test.each([
    [
      "a leader that has gone",
      (testNode: TestNode) => testNode.packet(0, { kind: "going_down" }),
      "#9 bad",
    ],
    [
      "a node that leads no more",
      (testNode: TestNode) => testNode.reply(0, { kind: "error" }),
      "#9 LEADER_REJECTED",
    ],
  ])("to %s fails", (_, happen, word) => {
    const testNode = standby();
    testNode.on(failover());
    expect(happen(testNode)).toContain(word);
  });

  test("fails if the leader does not respond in five seconds, and the leader is marked lost", () => {
    const testNode = standby();
    testNode.on(failover());
    expect(testNode.wait(5)).toContain("#9 bad");
    expect(testNode.node.remotes[0]?.lostReason).toBe("RECEIVE TIMEOUT");
  });

  test.each(["LOST", "SHUTDOWN"] as const)("to a leader that reports %s fails", (state) => {
    const testNode = standby();
    testNode.on(failover());
    expect(testNode.info(0, state)).toContain("#9 bad");
    expect(testNode.node.remotes[0]?.state).toBe(state);
  });

  test("whose response is lost fails, although the leader is still alive", () => {
    const testNode = standby();
    testNode.on(failover());
    const observed = [1, 2, 3, 4, 5].flatMap(() => [
      ...testNode.wait(1),
      ...testNode.info(0, "LEADER"),
    ]);
    expect(observed).toContain("#9 bad");
  });

  test("to a non-leader is an error", () => {
    const message = { kind: "failover_function", call: down } as const;
    expect(standby().packet(2, message)).toEqual(["2<error"]);
  });

  test("of an unknown kind is invalid, locally and remotely", () => {
    const nope = call("NOPE");
    expect(leading().on(ask({ kind: "failover", call: nope }))).toEqual(["#9 INVALID_FUNCTION"]);
    expect(leading().packet(0, { kind: "failover_function", call: nope })).toEqual([
      "0<INVALID_FUNCTION",
    ]);
  });

  test("from a disconnected client gets no response", () => {
    const testNode = standby();
    testNode.on(failover());
    const id = testNode.node.commands[0]?.id;
    testNode.on({ kind: "client_gone", client: 9 });
    const message = { kind: "failover_result", result: "PROCEED" } as const;
    expect(testNode.packet(0, message, id)).toEqual([]);
  });
});

describe("a leader whose primary only it cannot reach", () => {
  const view = {
    status: { statuses: [1, 2], primary: -1 },
    quarantined: [0],
    quarantinedPrimary: 0,
  };
  const voted = (backends: typeof view) => {
    const testNode = leading();
    testNode.on({ kind: "backends", view: backends });
    testNode.on(ask({ kind: "failover", call: call("DEGENERATE_BACKEND_REQUEST", 1, [0]) }));
    testNode.now += 14_000;
    return testNode;
  };

  test("resigns if consensus times out, and has the lowest priority in the next election", () => {
    const testNode = voted(view);
    expect(testNode.wait(1)).toContain("0<#resigning");
    expect([testNode.node.state, testNode.node.priority]).toEqual(["JOINING", -1]);
  });

  test("stays if it has another primary by then", () => {
    const testNode = voted({ ...view, status: { statuses: [1, 2], primary: 1 } });
    testNode.wait(1);
    expect([testNode.node.state, testNode.node.votes.length]).toEqual(["LEADER", 0]);
  });

  test("waits longer where a standby's health check is slower", () => {
    const slow = poolConfigOf(0, 3, 2);
    const config = { ...slow, items: { ...slow.items, health_check_period: 40 } };
    const testNode = leading();
    testNode.packet(0, { kind: "config", config });
    expect(testNode.node.voteTimeoutMs).toBe(40_000);
  });
});

describe("the leader's backend status", () => {
  const request = { ...NO_SECRETS, type: "BackendStatus" };

  test("is requested by a standby and local on the leader", () => {
    const command = { kind: "leader_data", request } as const;
    expect(leading().on(ask(command))).toEqual(["#9 ok"]);
    expect(new TestNode(nodeIn({ state: "JOINING" })).on(ask(command))).toEqual([
      "#9 in_transition",
    ]);
    const testNode = standby();
    expect(testNode.on(ask(command))).toEqual(["0<data_request"]);
    const status = { statuses: [2, 3], primary: 0, nodeName: "n" };
    expect(testNode.reply(0, { kind: "backend_status", status })).toEqual(["#9 backend_status"]);
  });

  test("is requested again if there is no response", () => {
    const testNode = standby();
    testNode.on(ask({ kind: "leader_data", request }));
    expect(testNode.wait(5)).toEqual(["sync_backends", "#9 bad"]);
  });

  test("is reported in every state, and nothing else is", () => {
    for (const state of ["LOADING", "STANDBY", "LEADER"] as const satisfies readonly StateName[]) {
      const testNode = new TestNode(nodeIn({ state, leader: 0 }));
      expect(testNode.packet(2, { kind: "data_request", request })).toContain("2<backend_status");
      const other = { ...request, type: "Passwords" };
      expect(testNode.packet(2, { kind: "data_request", request: other })).toContain("2<error");
    }
  });
});

describe("variables and nodes", () => {
  test.each([
    ["state", leading(), "4"],
    ["quorum", leading(), "1"],
    ["escalated", leading(), "true"],
    ["state", standby(), "7"],
    ["quorum", new TestNode(nodeIn({ state: "JOINING" })), "-2"],
  ] as const)("%s", (variable, testNode, value) => {
    expect(testNode.on(ask({ kind: "variable", variable }))).toEqual([`#9 ${value}`]);
  });

  test("the local node comes first, then the others as they are configured", () => {
    const testNode = leading();
    const [effect] = testNode.effects(ask({ kind: "node_list", node: -1 }));
    expect(effect).toMatchObject({
      answer: {
        list: {
          remoteCount: 2,
          memberRemoteCount: 2,
          votesNeeded: 2,
          quorumStatus: 1,
          aliveNodeCount: 2,
          escalated: true,
          leader: { nodeName: "h1:9999 Linux one", hostName: "h1" },
          nodes: [
            { id: 1, state: "LEADER", hostName: "h1", priority: 2 },
            { id: 0, state: "STANDBY", hostName: "h0", priority: 3 },
            { id: 2, state: "STANDBY", hostName: "h2", priority: 1 },
          ],
        },
      },
    });
  });

  test("a nonexistent node has no entry", () => {
    const [effect] = leading().effects(ask({ kind: "node_list", node: 7 }));
    expect(effect).toHaveProperty("answer.list.nodes", undefined);
  });
});

describe("a life check's report over the socket", () => {
  test.each([
    [2, "DEAD", "#9 silence"],
    [2, "ALIVE", "#9 silence"],
    [2, undefined, "#9 silence"],
    [7, "DEAD", "#9 bad"],
  ] as const)("of node %d as %s", (node, status, word) => {
    const words = leading().on(ask({ kind: "node_status", node, status, text: "" }));
    expect(words).toContain(word);
  });
});

describe("cluster-wide commands", () => {
  const command = (name: string, args: Record<string, string> = {}) => ({
    ...NO_SECRETS,
    name,
    args: Object.entries(args).map(([key, value]) => ({ name: key, value })),
  });
  const lock = (operation: string) =>
    command("APPLY_LOCK_ON_STANDBY", { StandbyLockType: "1", LockingOperation: operation });

  test.each([
    [command("SHUTDOWN_CLUSTER", { mode: "f" }), ["stop_pgpool fast"]],
    [command("SHUTDOWN_CLUSTER"), ["stop_pgpool smart"]],
    [command("SHUTDOWN_CLUSTER", { mode: "x" }), []],
    [command("RELOAD_CONFIG_CLUSTER"), ["reload"]],
    [command("LOGROTATE_CLUSTER"), ["rotate_log"]],
    [command("REELECT_LEADER"), []],
  ])("%o is executed", (order, words) => {
    expect(standby().packet(2, { kind: "cluster_command", command: order })).toEqual(words);
  });

  test("are forwarded unless unknown", () => {
    const passOn = (name: string) => ask({ kind: "cluster_command", command: command(name) });
    expect(standby().on(passOn("RELOAD_CONFIG_CLUSTER"))).toEqual([
      "0<cluster_command",
      "2<cluster_command",
      "#9 ok",
    ]);
    expect(standby().on(passOn("NOSUCH"))).toEqual(["#9 unknown_command"]);
    expect(standby().on(passOn("APPLY_LOCK_ON_STANDBY"))).toEqual(["#9 bad"]);
  });

  test("the leader's lock waits for the local holder and is released if the leader is lost", () => {
    const testNode = standby();
    const wish = (wanted: boolean) => testNode.on({ kind: "follow_lock", wanted, client: 5 });
    expect(wish(true)).toEqual(["#5 granted"]);
    testNode.packet(0, { kind: "cluster_command", command: lock("acquire") });
    expect(testNode.node.followLock).toEqual({ holder: "local", pending: true });
    wish(false);
    expect(testNode.node.followLock.holder).toBe("leader");
    expect(wish(true)).toEqual(["#5 not granted"]);
    testNode.packet(0, { kind: "service", service: "reload_state" });
    testNode.reply(0, { kind: "accept" });
    expect(wish(true)).toEqual(["#5 granted"]);
  });

  test("a new leader releases its predecessor's lock", () => {
    const testNode = standby();
    testNode.packet(0, { kind: "cluster_command", command: lock("acquire") });
    expect(testNode.node.followLock.holder).toBe("leader");
    testNode.packet(0, { kind: "going_down" });
    testNode.info(2, "JOINING", { priority: 1 });
    testNode.wait(1);
    testNode.reply(2, { kind: "node_info", info: infoOf(2, "JOINING") });
    testNode.wait(1);
    expect(testNode.node.state).toBe("STANDING FOR LEADER");
    testNode.reply(2, { kind: "accept" });
    testNode.reply(2, { kind: "accept" });
    expect([testNode.node.state, testNode.node.leader]).toEqual(["LEADER", 1]);
    expect(testNode.node.followLock.holder).toBe("nobody");
  });

  test("a node that joins during follow-primary is notified of the lock", () => {
    const testNode = leading();
    const join = () => testNode.packet(2, { kind: "join_coordinator" });
    expect(join()).toEqual(["2<accept", "2<ask_config"]);
    testNode.on({ kind: "follow_lock", wanted: true, client: 5 });
    expect(join()).toEqual(["2<accept", "2<ask_config", "2<cluster_command"]);
  });

  test("a stopped watchdog grants no lock", () => {
    const testNode = new TestNode(nodeIn({ state: "SHUTDOWN" }));
    expect(testNode.on({ kind: "follow_lock", wanted: true, client: 5 })).toEqual(["#5 bad"]);
  });

  test("only the leader can request a lock", () => {
    const testNode = standby();
    testNode.packet(2, { kind: "cluster_command", command: lock("acquire") });
    expect(testNode.node.followLock.holder).toBe("nobody");
  });
});

describe("with a lease", () => {
  const beacon = {
    kind: "beacon",
    beacon: {
      state: "LEADER",
      startupAge: 9,
      stateAge: 9,
      quorumStatus: 1,
      aliveNodeCount: 2,
      escalated: true,
    },
  } as const;
  const strict = (node: Parameters<typeof nodeIn>[0]) =>
    new TestNode(nodeIn(node), { lease: STRICT_LEASE });

  test("a standby acknowledges no other leader until its promise expires", () => {
    const testNode = strict({ state: "STANDBY", leader: 0 });
    expect(testNode.packet(0, beacon)).toEqual(["0<info STANDBY"]);
    testNode.node = { ...testNode.node, leader: 2 };
    testNode.now += STRICT_LEASE.promiseMs - 1;
    expect(testNode.packet(2, beacon)).toEqual([]);
    testNode.now += 1;
    expect(testNode.packet(2, beacon)).toEqual(["2<info STANDBY"]);
  });

  test("a node that has just started acknowledges no leader: it may have promised before", () => {
    const testNode = strict({ state: "STANDBY", leader: 0, node: { startedAt: START - 1000 } });
    expect(testNode.packet(0, beacon)).toEqual([]);
  });

  test("a leader counts acknowledgments until they expire", () => {
    const testNode = strict({ state: "LEADER", leader: 1, node: { quorum: -1 } });
    testNode.packet(2, { kind: "join_coordinator" });
    expect(testNode.node.quorum).toBe(-1);
    expect(testNode.reply(2, { kind: "node_info", info: infoOf(2, "STANDBY") })).toContain(
      "escalate",
    );
    testNode.now += STRICT_LEASE.leaseMs;
    expect(testNode.on({ kind: "backends", view: testNode.node.backends })).toContain(
      "de_escalate",
    );
  });

  test("neither half of the nodes nor a reduced membership is a majority, under any settings", () => {
    const changed = {
      lease: STRICT_LEASE,
      halfVotes: true,
      remotes: [{ id: 2, hostname: "h2", wdPort: 1, pgpoolPort: 1 }],
    };
    const node = nodeIn({ state: "LEADER", leader: 1, node: { quorum: -1 } });
    const two = { ...node, remotes: node.remotes.slice(1) };
    const revoked = two.remotes.map(
      (remote) => ({ ...remote, membership: "REVOKED-LOST" }) as const,
    );
    const testNode = new TestNode({ ...two, remotes: revoked }, changed);
    testNode.on({ kind: "backends", view: node.backends });
    expect([testNode.node.quorum, testNode.node.escalated]).toEqual([-1, false]);
    const real = new TestNode({ ...two, remotes: revoked }, { ...changed, lease: undefined });
    expect(real.on({ kind: "backends", view: node.backends })).toContain("escalate");
  });

  test("a leader does not act on stale state after a long pause", () => {
    const testNode = strict({ state: "LEADER", leader: 1, node: { quorum: -1 } });
    testNode.packet(2, { kind: "join_coordinator" });
    testNode.reply(2, { kind: "node_info", info: infoOf(2, "STANDBY") });
    testNode.packet(2, { kind: "failover_function", call: down });
    testNode.now += 60_000;
    expect(testNode.packet(0, { kind: "failover_function", call: down })).toContain("0<NO_QUORUM");
  });
});
