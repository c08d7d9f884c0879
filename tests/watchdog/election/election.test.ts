import { describe, expect, test } from "bun:test";
import type { StateName } from "../../../watchdog/protocol/states.ts";
import type { ReceivedMessage } from "../../../watchdog/protocol/wire.ts";
import { infoOf, nodeIn, START, TestNode } from "../node.ts";

const bare = (
  kind: "stand_for_coordinator" | "declare_coordinator" | "join_coordinator" | "reject",
) => ({ kind }) as const satisfies ReceivedMessage;
const stand = bare("stand_for_coordinator");
const declare = bare("declare_coordinator");

/** Node 1 has priority 2, node 0 has 3, node 2 has 1. */
describe("a candidacy message", () => {
  test.each<[StateName, number, ReceivedMessage, string | undefined, StateName]>([
    ["LOADING", 0, stand, "0<accept", "PARTICIPATING IN ELECTION"],
    ["LOADING", 2, stand, "2<reject", "STANDING FOR LEADER"],
    ["JOINING", 0, stand, "0<accept", "PARTICIPATING IN ELECTION"],
    ["JOINING", 2, stand, "2<reject", "STANDING FOR LEADER"],
    ["INITIALIZING", 0, stand, undefined, "INITIALIZING"],
    ["INITIALIZING", 0, declare, undefined, "INITIALIZING"],
    ["STANDING FOR LEADER", 0, stand, "0<accept", "PARTICIPATING IN ELECTION"],
    ["STANDING FOR LEADER", 2, stand, "2<reject", "STANDING FOR LEADER"],
    ["STANDING FOR LEADER", 0, declare, "0<accept", "JOINING"],
    ["STANDING FOR LEADER", 2, declare, "2<reject", "STANDING FOR LEADER"],
    ["PARTICIPATING IN ELECTION", 0, stand, "0<accept", "PARTICIPATING IN ELECTION"],
    ["PARTICIPATING IN ELECTION", 2, stand, "2<reject", "STANDING FOR LEADER"],
    ["PARTICIPATING IN ELECTION", 0, declare, "0<accept", "INITIALIZING"],
    ["PARTICIPATING IN ELECTION", 2, declare, "2<reject", "STANDING FOR LEADER"],
    ["LEADER", 0, stand, "0<reject", "LEADER"],
    ["LEADER", 0, declare, "0<error", "LEADER"],
    ["STANDBY", 2, stand, "2<error", "STANDBY"],
    ["STANDBY", 2, declare, "2<error", "STANDBY"],
    ["STANDBY", 0, declare, "0<accept", "STANDBY"],
    ["NETWORK ISOLATION", 0, stand, undefined, "NETWORK ISOLATION"],
  ])("%s receives it from node %d %o", (state, from, message, reply, next) => {
    const leader = state === "STANDBY" ? 0 : state === "LEADER" ? 1 : undefined;
    const testNode = new TestNode(nodeIn({ state, ...(leader === undefined ? {} : { leader }) }));
    const words = testNode.packet(from, message);
    const responses = words.filter((word) => /<(accept|reject|error)$/.test(word));
    expect(responses).toEqual(reply === undefined ? [] : [reply]);
    expect(testNode.node.state).toBe(next);
  });

  test.each<[string, number, string]>([
    ["who started later gives way", -5000, "0<accept"],
    ["who started earlier stays", 5000, "0<reject"],
    ["in the same second both stay", 0, "0<reject"],
  ])("on a tie, %s", (_, laterMs, reply) => {
    const node = nodeIn({ state: "STANDING FOR LEADER" });
    const remotes = node.remotes.map((remote) => ({
      ...remote,
      priority: 2,
      startedAt: node.startedAt + laterMs,
    }));
    expect(new TestNode({ ...node, remotes }).packet(0, stand)).toContain(reply);
  });
});

describe("a leader is lost", () => {
  test.each<[string, boolean, boolean, boolean]>([
    ["whose host refuses our calls", true, true, true],
    ["that is only out of sight", false, true, false],
    ["whose host refuses, but which was given up for its silence", true, false, false],
  ])("%s", (_, refused, closes, isAnswered) => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
    testNode.wait(20);
    testNode.packet(2, { kind: "request_info" });
    if (closes) testNode.on({ kind: "outbound_closed", node: 0 });
    else testNode.on({ kind: "lifecheck", node: 0, alive: false });
    testNode.on({ kind: "outbound_failed", node: 0, refused });
    testNode.packet(2, { kind: "node_info", info: infoOf(2, "JOINING") });
    testNode.wait(4);
    expect(testNode.node.state).toBe("INITIALIZING");
    testNode.packet(2, { kind: "node_info", info: infoOf(2, "STANDING FOR LEADER") });
    testNode.packet(2, stand);
    // What it will say is theirs to see who wait for it; a leader out of sight gains four seconds.
    expect(testNode.wait(1).includes("2<reject")).toBe(isAnswered);
  });
});

describe("a candidacy message during initialization", () => {
  test.each<[number, ReceivedMessage, string]>([
    [0, stand, "0<accept"],
    [2, stand, "2<reject"],
    [0, declare, "0<accept"],
  ])("node %d %o is answered when it is done", (from, message, reply) => {
    const testNode = new TestNode(nodeIn({ state: "INITIALIZING", node: { timerAt: START } }));
    const remotes = testNode.node.remotes.map((remote) =>
      remote.id === from ? { ...remote, state: "STANDING FOR LEADER" as const } : remote,
    );
    testNode.node = { ...testNode.node, remotes };
    expect(testNode.packet(from, message)).not.toContain(reply);
    expect(testNode.wait(1)).toContain(reply);
  });
});

describe("becoming leader", () => {
  test("alone it takes fifteen seconds, and there is no quorum", () => {
    const remotes = { state: "DEAD", outbound: "closed" } as const;
    const testNode = new TestNode(nodeIn({ state: "DEAD", remotes }));
    expect(testNode.on({ kind: "start" })).toEqual(["dial 0", "dial 2"]);
    for (const node of [0, 2]) testNode.on({ kind: "outbound_failed", node, refused: true });
    testNode.wait(5);
    expect(testNode.node.state).toBe("JOINING");
    testNode.wait(4);
    expect(testNode.node.state).toBe("INITIALIZING");
    testNode.wait(1);
    expect([testNode.node.state, testNode.node.leader]).toEqual(["LEADER", undefined]);
    const words = testNode.wait(4);
    expect(words).toContain("state_changed");
    expect(words).not.toContain("escalate");
    expect([testNode.node.leader, testNode.node.quorum]).toEqual([1, -1]);
  });

  test("a standby completes the quorum, and the delegate IP is acquired", () => {
    const testNode = new TestNode(nodeIn({ state: "LEADER", leader: 1, node: { quorum: -1 } }));
    expect(testNode.packet(2, bare("join_coordinator"))).toEqual([
      "2<accept",
      "2<ask_config",
      "escalate",
      "0<info LEADER",
      "2<info LEADER",
      "quorum_changed",
    ]);
  });

  test("a candidate declares itself when all accept, and leads when all accept the declaration", () => {
    const testNode = new TestNode(
      nodeIn({ state: "INITIALIZING", node: { timerAt: START + 1000 } }),
    );
    expect(testNode.wait(1)).toEqual([
      "0<stand_for_coordinator",
      "2<stand_for_coordinator",
      "0<info STANDING FOR LEADER",
      "2<info STANDING FOR LEADER",
    ]);
    expect(testNode.reply(0, { kind: "accept" })).toEqual([]);
    expect(testNode.reply(2, { kind: "accept" })[0]).toBe("0<declare_coordinator");
    testNode.reply(0, { kind: "accept" });
    expect(testNode.reply(2, { kind: "accept" })).toContain("state_changed");
    expect([testNode.node.state, testNode.node.leader]).toEqual(["LEADER", 1]);
  });

  test.each<[string, "accept" | "reject" | "error", StateName]>([
    ["a reject sends it to take part", "reject", "PARTICIPATING IN ELECTION"],
    ["an error shows that there is a leader", "error", "NETWORK ISOLATION"],
  ])("%s", (_, kind, next) => {
    const testNode = new TestNode(
      nodeIn({ state: "INITIALIZING", node: { timerAt: START + 1000 } }),
    );
    testNode.wait(1);
    testNode.reply(0, { kind });
    expect(testNode.node.state).toBe(next);
  });

  test("no response for four seconds counts as acceptance", () => {
    const testNode = new TestNode(
      nodeIn({ state: "INITIALIZING", node: { timerAt: START + 1000 } }),
    );
    testNode.wait(5);
    expect(testNode.node.state).toBe("LEADER");
  });

  test.each<[string, StateName, StateName]>([
    ["a leader is joined", "LEADER", "STANDBY"],
    ["a candidate is waited for", "STANDING FOR LEADER", "PARTICIPATING IN ELECTION"],
    ["nobody better is there", "INITIALIZING", "STANDING FOR LEADER"],
  ])("after INITIALIZING %s", (_, other, next) => {
    const testNode = new TestNode(
      nodeIn({ state: "INITIALIZING", node: { timerAt: START + 1000 } }),
    );
    testNode.info(0, other);
    testNode.wait(1);
    expect(testNode.node.state).toBe(next);
  });
});

describe("a standby", () => {
  const standby = () => new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));

  test("probes a silent leader after twenty seconds and marks it lost after thirty", () => {
    const testNode = standby();
    expect(testNode.wait(19)).not.toContain("0<request_info");
    expect(testNode.wait(1)).toEqual(["0<request_info"]);
    expect(testNode.wait(10)).toContain("0<#appears_lost");
    expect([testNode.node.state, testNode.node.remotes[0]?.state]).toEqual(["JOINING", "LOST"]);
  });

  test("acknowledges its leader's beacon and reports another leader's to all", () => {
    const beacon = {
      state: "LEADER",
      startupAge: 9,
      stateAge: 5,
      quorumStatus: 1,
      aliveNodeCount: 2,
      escalated: true,
    } as const;
    const testNode = standby();
    expect(testNode.packet(0, { kind: "beacon", beacon })).toEqual(["0<info STANDBY"]);
    expect(testNode.packet(2, { kind: "beacon", beacon })).toEqual([
      "0<#split_brain",
      "2<#split_brain",
    ]);
    // The same word not twice within five seconds.
    expect(testNode.packet(2, { kind: "beacon", beacon })).toEqual([]);
  });

  test.each<[string, (testNode: TestNode) => void]>([
    ["its leader leaves", (testNode) => testNode.packet(0, { kind: "going_down" })],
    ["its leader follows another", (testNode) => testNode.info(0, "STANDBY")],
    [
      "its leader begins again",
      (testNode) => testNode.packet(0, { kind: "add_node", info: infoOf(0, "LOADING") }),
    ],
    [
      "reported lost by leader",
      (testNode) => testNode.packet(0, { kind: "service", service: "appears_lost" }),
    ],
    [
      "leader resigned",
      (testNode) => testNode.packet(0, { kind: "service", service: "resigning" }),
    ],
    [
      "another is the true leader",
      (testNode) => testNode.packet(2, { kind: "service", service: "true_leader" }),
    ],
    [
      "an election is needed",
      (testNode) => testNode.packet(2, { kind: "service", service: "needs_election" }),
    ],
    [
      "the life check finds its leader dead",
      (testNode) => testNode.on({ kind: "lifecheck", node: 0, alive: false }),
    ],
  ])("joins again when %s", (_, happen) => {
    const testNode = standby();
    happen(testNode);
    expect(testNode.node.state).toBe("JOINING");
  });

  test.each<[string, ReceivedMessage]>([
    ["another resigns", { kind: "service", service: "resigning" }],
    ["another leaves", { kind: "going_down" }],
    ["it cannot read a word", { kind: "unreadable", type: "I", body: new Uint8Array(3) }],
    ["a peer could not read its own", { kind: "service", service: "invalid_version" }],
    ["it is rejected for nothing", { kind: "reject" }],
    ["it is told to die as before 4.0", { kind: "unreadable", type: "V", body: new Uint8Array() }],
  ])("stays where it is when %s", (_, message) => {
    const testNode = standby();
    expect(testNode.packet(2, message)).not.toContain("fatal");
    expect(testNode.node.state).toBe("STANDBY");
  });

  test("syncs backend status at the end of a failover, and joins when it is asked to", () => {
    const testNode = standby();
    expect(testNode.packet(0, { kind: "failover_start" })).toEqual([]);
    expect(testNode.packet(0, { kind: "failover_end" })).toEqual(["sync_backends"]);
    expect(testNode.packet(0, { kind: "service", service: "reload_state" })).toEqual([
      "0<join_coordinator",
    ]);
    expect(testNode.reply(0, { kind: "accept" })).toContain("state_changed");
  });
});

describe("a leader", () => {
  const leading = () =>
    new TestNode(
      nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2], node: { timerAt: START } }),
    );

  test("drops a standby that misses four beacons, some forty seconds later", () => {
    const testNode = leading();
    for (let second = 0; second < 60; second++) {
      testNode.wait(1);
      const beacon = testNode.node.commands.find(({ purpose }) => purpose.kind === "beacon");
      if (beacon?.waiting.includes(0) !== true) continue;
      testNode.packet(0, { kind: "node_info", info: infoOf(0, "STANDBY") }, beacon.id);
    }
    expect(testNode.node.remotes[1]?.state).toBe("LOST");
    expect(testNode.node.remotes[1]?.lostReason).toBe("MISSING BEACON REPLIES");
    expect((testNode.node.remotes[1]?.lostAt ?? 0) - START).toBeWithin(35_000, 45_001);
    expect([testNode.node.standbys, testNode.node.quorum]).toEqual([[0], 1]);
  });

  test("without a majority releases the delegate IP and remains leader", () => {
    const testNode = leading();
    testNode.on({ kind: "lifecheck", node: 0, alive: false });
    expect(testNode.node.escalated).toBe(true);
    expect(testNode.on({ kind: "lifecheck", node: 2, alive: false })).toContain("de_escalate");
    expect([testNode.node.state, testNode.node.quorum]).toEqual(["LEADER", -1]);
  });

  test("rejects a node that its life check finds dead", () => {
    const testNode = leading();
    testNode.on({ kind: "lifecheck", node: 2, alive: false });
    expect(testNode.packet(2, bare("join_coordinator"))).toEqual([]);
    expect(testNode.info(2, "STANDBY")).toEqual([]);
    expect(testNode.node.remotes[1]?.state).toBe("LOST");
    expect(testNode.on({ kind: "lifecheck", node: 2, alive: true })).toEqual(["dial 2"]);
    expect(testNode.node.remotes[1]?.state).toBe("LOADING");
  });

  test("does not lose a node at the next tick that its life check has found again", () => {
    const testNode = leading();
    testNode.on({ kind: "lifecheck", node: 2, alive: false });
    testNode.on({ kind: "tick" });
    testNode.on({ kind: "outbound_failed", node: 2, refused: false });
    testNode.on({ kind: "lifecheck", node: 2, alive: true });
    testNode.on({ kind: "tick" });
    expect(testNode.node.remotes[1]?.state).toBe("LOADING");
  });

  test("restores a delegate IP that was removed externally", () => {
    const event = { kind: "network", up: true, hasDelegateIp: false } as const;
    expect(leading().on(event)).toEqual(["restore_delegate_ip"]);
  });

  test("exits when its network fails", () => {
    const words = leading().on({ kind: "network", up: false, hasDelegateIp: false });
    expect(words).toContain("fatal");
    expect(words).toContain("de_escalate");
  });

  test("announces shutdown and releases the delegate IP", () => {
    expect(leading().on({ kind: "stop" })).toEqual(["0<going_down", "2<going_down", "de_escalate"]);
  });

  test("exits when its own life check reports it dead", () => {
    expect(leading().on({ kind: "lifecheck", node: 1, alive: false })).toContain("fatal");
  });
});

describe("two leaders", () => {
  const leading = () => new TestNode(nodeIn({ state: "LEADER", leader: 1, standbys: [2] }));

  test.each<[string, Parameters<typeof infoOf>[2], string, StateName]>([
    ["the escalated one stays", { escalated: false }, "0<#true_leader", "LEADER"],
    [
      "more standbys win",
      { escalated: true, quorumStatus: 1, aliveNodeCount: 2 },
      "0<#not_true_leader",
      "JOINING",
    ],
    [
      "then the older one",
      {
        escalated: true,
        quorumStatus: 1,
        aliveNodeCount: 1,
        age: { kind: "ages", startup: 9, state: 90 },
      },
      "0<#not_true_leader",
      "JOINING",
    ],
    [
      "and the younger one gives way",
      {
        escalated: true,
        quorumStatus: 1,
        aliveNodeCount: 1,
        age: { kind: "ages", startup: 9, state: 0 },
      },
      "0<#true_leader",
      "LEADER",
    ],
    [
      "of equal claims and an unknown age nobody stays",
      {
        escalated: true,
        quorumStatus: 1,
        aliveNodeCount: 1,
        age: { kind: "startup_time", startup: 9 },
      },
      "0<#needs_election",
      "JOINING",
    ],
    [
      "one that stood up alone gives way, though its age is unknown",
      { escalated: false, quorumStatus: -1, age: { kind: "startup_time", startup: 9 } },
      "0<#true_leader",
      "LEADER",
    ],
  ])("%s", (_, more, word, next) => {
    const testNode = leading();
    testNode.now += 30_000;
    expect(testNode.info(0, "LEADER", more)).toContain(word);
    expect(testNode.node.state).toBe(next);
  });

  test("the one that learns of a better leader resigns", () => {
    const testNode = leading();
    expect(testNode.packet(0, { kind: "service", service: "true_leader" })).toContain(
      "0<#resigning",
    );
    expect(testNode.node.state).toBe("JOINING");
  });
});

describe("unknown peers", () => {
  const address = "192.0.2.7";
  const stranger = (message: ReceivedMessage, from = address) =>
    ({ kind: "unidentified_peer", connection: 5, address: from, id: 3, message }) as const;
  const add = (more: Partial<ReturnType<typeof infoOf>> = {}) =>
    ({ kind: "add_node", info: infoOf(0, "LOADING", more) }) as const;

  test.each<[string, ReceivedMessage, string]>([
    ["says something else first", { kind: "declare_coordinator" }, "hang_up"],
    ["makes itself the leader first", { kind: "node_info", info: infoOf(0, "LEADER") }, "hang_up"],
    [
      "asks for a failover first",
      { kind: "unreadable", type: "f", body: new Uint8Array() },
      "hang_up",
    ],
    ["cannot be read", { kind: "unreadable", type: "A", body: new Uint8Array() }, "refuse"],
    ["has another port", add({ wdPort: 9001 }), "refuse"],
    ["has another pgpool port", add({ pgpoolPort: 1 }), "refuse"],
    ["is no node of ours", add({ nodeId: 7 }), "refuse"],
    ["has another host", add({ hostName: "evil" }), "refuse"],
    ["says that it is us", add({ nodeId: 1, hostName: "h1" }), "hang_up"],
  ])("a peer that %s is rejected without side effects", (_, message, word) => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
    const before = structuredClone(testNode.node);
    expect(testNode.on(stranger(message))).toEqual([word]);
    expect(testNode.node).toEqual(before);
  });

  test.each([
    ["in both files", 0, 0],
    ["in ours", 0, 7777],
    ["in theirs", 9999, 0],
  ])("a node whose pgpool_portN is left out %s is accepted", (_, ours, theirs) => {
    const node = nodeIn({ state: "STANDBY", leader: 0, remotes: { pgpoolPort: ours } });
    const output = new TestNode(node).on(stranger(add({ pgpoolPort: theirs }), "h0"));
    expect(output).not.toContain("refuse");
    expect(output.length).toBeGreaterThan(0);
  });

  test.each([
    ["without the sum", undefined],
    ["with a wrong one", "0".repeat(64)],
    [
      "with that of another message",
      "d18fb41b25e5d979dcbb31cf54147930fb47a9d567d3f10a5ae20aa14a4b539b",
    ],
  ])("with wd_authkey, %s no peer is accepted", (_, authKey) => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }), {
      authKey: "w3-secret-key",
    });
    const before = structuredClone(testNode.node);
    expect(testNode.on(stranger(add({ authKey }), "h0"))).toEqual(["refuse"]);
    expect(testNode.node).toEqual(before);
  });

  test("a node is identified by host name or source address", () => {
    const testNode = new TestNode(
      nodeIn({ state: "STANDBY", leader: 2, remotes: { outbound: "closed" } }),
    );
    expect(testNode.on(stranger(add()))).toEqual(["attach", "dial 0"]);
    expect(testNode.on(stranger(add({ hostName: "other" }), "h0"))).toEqual(["attach"]);
  });

  test("only the leader responds to a joining node, which may act on the first response", () => {
    const testNode = new TestNode(
      nodeIn({ state: "LEADER", leader: 1, remotes: { outbound: "closed" }, node: { quorum: -1 } }),
    );
    expect(testNode.on(stranger(add()))).toEqual(["attach", "dial 0", "0<info LEADER"]);
  });

  test("a lost node is rediscovered, queried and asked to join", () => {
    const lost = { state: "LOST", lostReason: "NOT REACHABLE", outbound: "closed" } as const;
    const testNode = new TestNode(
      nodeIn({ state: "LEADER", leader: 1, remotes: lost, node: { quorum: -1 } }),
    );
    expect(testNode.on(stranger(add()))).toEqual([
      "attach",
      "dial 0",
      "0<info LEADER",
      "0<#appears_found",
      "0<request_info",
      "0<#reload_state",
    ]);
  });
});

describe("a joining node", () => {
  test("exits if the cluster rejects it", () => {
    const remotes = { state: "DEAD", outbound: "open" } as const;
    const testNode = new TestNode(nodeIn({ state: "LOADING", remotes }));
    expect(testNode.packet(0, { kind: "reject" })).toEqual(["fatal"]);
  });

  test("reconnects if no node responds", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
    expect(testNode.on({ kind: "outbound_closed", node: 2 })).toEqual(["close 2"]);
    expect(testNode.node.remotes[1]?.lostReason).toBe("NOT REACHABLE");
    testNode.packet(0, { kind: "request_info" });
    expect(testNode.wait(11)).toContain("dial 2");
  });
});

describe("membership", () => {
  const waited = (changed: object, remotes: object, seconds: number) => {
    const testNode = new TestNode(nodeIn({ state: "LEADER", leader: 1, remotes }), changed);
    testNode.wait(seconds);
    return testNode.node.remotes.map(({ membership }) => membership);
  };
  const absent = { outbound: "closed", inbound: "closed" } as const;

  test("is revoked after a timeout for a node that never joined", () => {
    const dead = { state: "DEAD", ...absent };
    expect(waited({ noShowNodeRemovalS: 105 }, dead, 4)).toEqual(["MEMBER", "MEMBER"]);
    expect(waited({ noShowNodeRemovalS: 105 }, dead, 5)).toEqual([
      "REVOKED-NO-SHOW",
      "REVOKED-NO-SHOW",
    ]);
  });

  test("is revoked after a timeout for a lost node", () => {
    const lost = { state: "LOST", lostAt: START, ...absent };
    expect(waited({ lostNodeRemovalS: 9 }, lost, 8)).toEqual(["MEMBER", "MEMBER"]);
    expect(waited({ lostNodeRemovalS: 9 }, lost, 9)).toEqual(["REVOKED-LOST", "REVOKED-LOST"]);
  });

  test("is revoked on shutdown if configured, and restored when the node returns", () => {
    const leaving = new TestNode(nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2] }), {
      removeShutdownNodes: true,
    });
    leaving.packet(2, { kind: "going_down" });
    expect(leaving.node.remotes[1]?.membership).toBe("REVOKED-SHUTDOWN");
    const message = { kind: "add_node", info: infoOf(2, "LOADING") } as const;
    leaving.on({ kind: "unidentified_peer", connection: 1, address: "h2", id: 1, message });
    expect(leaving.node.remotes[1]?.membership).toBe("MEMBER");
  });
});
