/**
 * Online recovery in replication modes with three nodes: notification, client blocking and
 * invalidation.
 */
import { describe, expect, test } from "bun:test";
import { unquiescedNode } from "../../../watchdog/election/recovery.ts";
import { NO_SECRETS } from "../../../watchdog/protocol/bodies.ts";
import type { IpcCommand } from "../../../watchdog/protocol/ipc.ts";
import { infoOf, nodeIn, TestNode } from "../node.ts";

const standby = () => new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
const leading = () => new TestNode(nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2] }));
const call = (name: string) => ({ ...NO_SECRETS, name, flags: 0, nodes: [] });
const ask = (command: IpcCommand) => ({ kind: "ask", client: 9, command }) as const;

describe("online recovery", () => {
  const start = { kind: "online_recovery", call: call("START_RECOVERY") } as const;
  const end = { kind: "online_recovery", call: call("END_RECOVERY") } as const;
  const ours = (name: string) => ask({ kind: "recovery", call: call(name) });
  const clients = (count: number) => ({ kind: "client_count", count }) as const;

  test("waits for clients to disconnect, up to the timeout", () => {
    const testNode = standby();
    expect(testNode.packet(0, start)).toEqual(["enter_recovery"]);
    expect(testNode.on(clients(1))).toEqual([]);
    expect(testNode.on(clients(0))).toEqual(["0<accept"]);
    expect(testNode.packet(2, start)).toEqual(["2<reject"]);
    expect(testNode.packet(0, end)).toEqual(["leave_recovery", "0<accept"]);
    expect(testNode.packet(0, start)).toEqual(["enter_recovery"]);
  });

  test("rechecks for clients when it begins", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 0 });
    testNode.on(clients(0));
    expect(testNode.packet(0, start)).toEqual(["enter_recovery"]);
    expect(testNode.on(clients(1))).toEqual(["0<reject"]);
  });

  test("is rejected when they stay", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    testNode.on({ kind: "client_count", count: 1 });
    testNode.packet(0, start);
    expect(testNode.wait(8)).not.toContain("0<reject");
    expect(testNode.wait(1)).toEqual(["0<reject"]);
  });

  test("ends only on the initiator's message or loss", () => {
    const testNode = standby();
    expect(testNode.packet(2, start)).toEqual(["enter_recovery"]);
    expect(testNode.packet(0, end)).toEqual(["0<accept"]);
    expect(testNode.packet(0, start)).toEqual(["0<reject"]);
    expect(testNode.on({ kind: "lifecheck", node: 2, alive: false })).toContain("leave_recovery");
    expect(testNode.packet(0, start)).toEqual(["enter_recovery"]);
    expect(testNode.packet(0, end)).toEqual(["leave_recovery", "0<accept"]);
    expect(testNode.packet(0, end)).toEqual(["0<accept"]);
  });

  test("is distinguished from earlier and later recoveries despite delayed messages", () => {
    const numbered = (name: string, flags: number) =>
      ({ kind: "online_recovery", call: { ...call(name), flags } }) as const;
    const testNode = standby();
    testNode.packet(2, numbered("START_RECOVERY", 7));
    testNode.on(clients(0));
    expect(testNode.packet(2, numbered("START_RECOVERY", 8))).toEqual(["2<accept"]);
    expect(testNode.packet(2, numbered("END_RECOVERY", 7))).toEqual(["2<accept"]);
    expect(testNode.packet(2, numbered("END_RECOVERY", 8))).toEqual(["leave_recovery", "2<accept"]);
    expect(testNode.packet(2, numbered("START_RECOVERY", 8))).toEqual(["2<error"]);
    expect(testNode.packet(2, numbered("START_RECOVERY", 9))).toEqual(["enter_recovery"]);
    expect(testNode.packet(2, numbered("END_RECOVERY", 0))).toEqual(["leave_recovery", "2<accept"]);
  });

  test("is unaffected by unrelated IPC requests", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    expect(testNode.on(ours("X"))).toEqual(["#9 bad"]);
    expect(testNode.node.recovery?.isOver).toBe(false);
  });

  test("with an unknown request is an error", () => {
    const message = { kind: "online_recovery", call: call("X") } as const;
    expect(standby().packet(0, message)).toEqual(["0<error"]);
  });

  test("is requested from all nodes, and any may reject it", () => {
    const agreed = leading();
    expect(agreed.on(ours("START_RECOVERY"))).toEqual(["0<online_recovery", "2<online_recovery"]);
    expect(agreed.reply(0, { kind: "accept" })).toEqual([]);
    expect(agreed.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
    const refused = leading();
    refused.on(ours("START_RECOVERY"));
    expect(refused.reply(0, { kind: "reject" })).toEqual(["#9 bad"]);
    const joining = new TestNode(nodeIn({ state: "JOINING" }));
    expect(joining.on(ours("START_RECOVERY"))).toEqual(["#9 in_transition"]);
  });

  test("continues if a 4.3.5 node with slow clients rejects a repeated request", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    testNode.reply(0, { kind: "accept" });
    expect(testNode.wait(5)).toContain("2<online_recovery");
    expect(testNode.reply(2, { kind: "reject" })).toEqual([]);
    expect(testNode.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
  });

  test("started by two nodes concurrently is rejected for both", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    expect(testNode.packet(2, start)).toEqual(["2<reject"]);
    const other = standby();
    other.packet(2, start);
    expect(other.on(ours("START_RECOVERY"))).toEqual(["#9 bad"]);
    expect(other.on(ours("END_RECOVERY"))).toEqual(["#9 ok"]);
    expect(other.node.hold).toMatchObject({ by: 2, isOver: false });
  });

  test("is aborted after the client timeout if a node does not respond", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    testNode.on(ours("START_RECOVERY"));
    testNode.reply(0, { kind: "accept" });
    expect(testNode.wait(13)).not.toContain("#9 bad");
    expect(testNode.wait(1)).toContain("#9 bad");
  });

  test("ends on all nodes, whatever happens to this one", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) testNode.reply(id, { kind: "accept" });
    testNode.packet(0, { kind: "going_down" });
    expect(testNode.node.state).toBe("JOINING");
    expect(testNode.on(ours("END_RECOVERY"))).toEqual(["2<online_recovery"]);
    expect(testNode.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
    expect(testNode.on({ kind: "outbound_opened", node: 2 })).not.toContain("2<online_recovery");
  });

  test("is announced to a joining node, which also blocks its clients", () => {
    const testNode = standby();
    testNode.on({ kind: "lifecheck", node: 2, alive: false });
    testNode.on(ours("START_RECOVERY"));
    expect(testNode.reply(0, { kind: "accept" })).toEqual(["#9 ok"]);
    expect(testNode.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
    expect(testNode.on(ours("END_RECOVERY"))).toEqual(["0<online_recovery", "2<online_recovery"]);
    const late = new TestNode(nodeIn({ state: "LOADING" }));
    expect(late.packet(2, start, 5)).toEqual(["enter_recovery"]);
    expect(late.on(clients(0))).toEqual(["2<accept"]);
    expect(late.packet(2, start, 6)).toEqual(["2<accept"]);
    expect(late.packet(2, end)).toEqual(["leave_recovery", "2<accept"]);
  });

  test("resends its end to a node that may have missed it", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) testNode.reply(id, { kind: "accept" });
    testNode.on({ kind: "lifecheck", node: 2, alive: false });
    testNode.on(ours("END_RECOVERY"));
    expect(testNode.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
  });

  test("resends its end even after a later recovery has finished", () => {
    const testNode = standby();
    testNode.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) testNode.reply(id, { kind: "accept" });
    testNode.on({ kind: "lifecheck", node: 2, alive: false });
    testNode.on(ours("END_RECOVERY"));
    testNode.on(ours("START_RECOVERY"));
    testNode.on(ours("END_RECOVERY"));
    expect(testNode.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
  });

  describe("is in doubt", () => {
    /** This node recovers, and the others have no clients any more. */
    function begun(): TestNode {
      const testNode = standby();
      testNode.on(ours("START_RECOVERY"));
      for (const id of [0, 2]) testNode.reply(id, { kind: "accept" });
      return testNode;
    }
    const name = "h2:9999 Linux n2";
    /** It says that it holds its clients. */
    const holds = (testNode: TestNode, id: number) =>
      testNode.packet(id, { kind: "accept" }, testNode.node.recovery?.id);
    const life = (alive: boolean) => ({ kind: "lifecheck", node: 2, alive }) as const;
    const opened = { kind: "outbound_opened", node: 2 } as const;
    const refused = { kind: "outbound_failed", node: 2, refused: true } as const;
    const introduces = (startup: number) => {
      const info = infoOf(2, "LOADING", { age: { kind: "ages", startup, state: 0 } });
      const message = { kind: "add_node", info } as const;
      return { kind: "unidentified_peer", connection: 5, address: "h2", id: 3, message } as const;
    };
    const ends = () => {
      const testNode = begun();
      testNode.wait(2); // who was called just now is not called again at once
      testNode.on({ kind: "outbound_closed", node: 2 });
      testNode.on({ kind: "inbound_closed", node: 2 });
      testNode.on(refused);
      return testNode;
    };

    test("when a notified node was unreachable, until it restarts", () => {
      const testNode = begun();
      expect(unquiescedNode(testNode.node)).toBeUndefined();
      testNode.on(life(false));
      expect(unquiescedNode(testNode.node)).toBe(name);
      testNode.on(ours("END_RECOVERY"));
      testNode.on(ours("START_RECOVERY"));
      holds(testNode, 0);
      expect(unquiescedNode(testNode.node)).toBeUndefined();
    });

    test("when a notified node reports on a recheck that it admitted clients", () => {
      const testNode = begun();
      expect(testNode.on(opened)).toContain("2<online_recovery");
      expect(unquiescedNode(testNode.node)).toBeUndefined();
      testNode.on(ours("CONFIRM_RECOVERY"));
      expect(testNode.reply(2, { kind: "error" })).toEqual(["#9 bad"]);
      expect(unquiescedNode(testNode.node)).toBe(name);
    });

    test("not when a 4.3.5 node reports that it already blocks clients", () => {
      const testNode = begun();
      testNode.on(ours("CONFIRM_RECOVERY"));
      testNode.reply(0, { kind: "accept" });
      expect(testNode.reply(2, { kind: "reject" })).toEqual(["#9 ok"]);
    });

    test("when an unnotified node turns out to have been running", () => {
      const testNode = standby();
      testNode.on(life(false));
      testNode.on(ours("START_RECOVERY"));
      expect(testNode.reply(0, { kind: "accept" })).toEqual(["#9 ok"]);
      testNode.now += 10;
      testNode.on(introduces(100));
      expect(unquiescedNode(testNode.node)).toBe(name);
    });

    test("when a joining node has been up longer than notification takes", () => {
      const gone = standby();
      gone.packet(2, { kind: "going_down" });
      gone.on(ours("START_RECOVERY"));
      holds(gone, 0);
      gone.now += 1000_000;
      gone.on(introduces(500)); // started since it went, and long before it is told
      holds(gone, 2);
      expect(unquiescedNode(gone.node)).toBe(name);
      const found = standby();
      found.on(life(false));
      found.on(ours("START_RECOVERY"));
      holds(found, 0);
      found.now += 10;
      found.on(life(true));
      found.on(opened);
      expect(unquiescedNode(found.node)).toBe(name);
    });

    test("not when a joining node is notified immediately on its own connection", () => {
      const testNode = standby();
      testNode.on(life(false));
      testNode.on(ours("START_RECOVERY"));
      holds(testNode, 0);
      testNode.now += 5000;
      expect(testNode.on(introduces(1))).toContain("2<online_recovery");
      expect(testNode.node.recovery?.told.map(({ node }) => node)).toEqual([0, 2]);
      expect(testNode.on(opened)).toContain("2<online_recovery");
      expect(unquiescedNode(testNode.node)).toBe(name); // it has not answered yet
      holds(testNode, 2);
      expect(unquiescedNode(testNode.node)).toBeUndefined();
      testNode.now += 60_000;
      testNode.info(2, "STANDBY", { age: { kind: "ages", startup: 61, state: 50 } });
      expect(unquiescedNode(testNode.node)).toBeUndefined();
    });

    test("by the time all have responded, so it does not start", () => {
      const testNode = standby();
      testNode.on(ours("START_RECOVERY"));
      testNode.packet(2, { kind: "going_down" });
      expect(testNode.reply(0, { kind: "accept" })).toEqual(["#9 bad"]);
    });

    test("when a node leaves without confirming that it has no clients", () => {
      const testNode = standby();
      testNode.on(ours("START_RECOVERY"));
      testNode.packet(2, { kind: "going_down" });
      expect(unquiescedNode(testNode.node)).toBe(name);
    });

    test("not when a node without clients leaves and returns", () => {
      const stopped = begun();
      stopped.packet(2, { kind: "going_down" });
      stopped.info(2, "SHUTDOWN");
      expect(unquiescedNode(stopped.node)).toBeUndefined();
      expect(stopped.on(opened)).toContain("2<online_recovery");
      const killed = ends();
      expect(killed.node.remotes[1]?.state).toBe("LOST");
      expect(killed.on(opened)).toContain("2<online_recovery");
      killed.on(introduces(1));
      expect(killed.on(opened)).toContain("2<online_recovery");
      holds(killed, 2);
      expect(unquiescedNode(killed.node)).toBeUndefined();
    });

    test("at the end, when a node cannot be reached, or does not answer any more", () => {
      const confirm = ours("CONFIRM_RECOVERY");
      const sound = begun();
      expect(sound.on(confirm)).toEqual(["0<online_recovery", "2<online_recovery"]);
      expect(sound.reply(0, { kind: "accept" })).toEqual([]);
      expect(sound.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
      const silent = begun();
      silent.on(confirm);
      silent.reply(0, { kind: "accept" });
      expect(silent.wait(5)).toContain("#9 bad");
      const cut = begun();
      cut.on(confirm);
      cut.reply(0, { kind: "accept" });
      expect(cut.on({ kind: "lifecheck", node: 2, alive: false })).toContain("#9 bad");
      expect(cut.on(confirm)).toEqual(["#9 bad"]);
      expect(standby().on(confirm)).toEqual(["#9 bad"]);
    });
  });

  describe("with a sequence number", () => {
    const numbered = {
      kind: "online_recovery",
      call: { ...call("START_RECOVERY"), flags: 7 },
    } as const;
    const held = () => {
      const testNode = standby();
      testNode.packet(2, numbered);
      expect(testNode.on(clients(0))).toEqual(["2<accept"]);
      return testNode;
    };

    test("is announced every five seconds until it ends", () => {
      const testNode = standby();
      testNode.on(ours("START_RECOVERY"));
      for (const id of [0, 2]) testNode.reply(id, { kind: "accept" });
      const again = ["0<online_recovery", "2<online_recovery"];
      expect(testNode.wait(10)).toEqual([...again, ...again]);
      testNode.on(ours("END_RECOVERY"));
      expect(testNode.wait(10)).not.toContain("2<online_recovery");
    });

    test("blocks clients for 30 seconds after that, even if the connection is lost", () => {
      const testNode = held();
      testNode.wait(20);
      expect(testNode.packet(2, numbered)).toEqual(["2<accept"]);
      expect(testNode.on({ kind: "lifecheck", node: 2, alive: false })).not.toContain(
        "leave_recovery",
      );
      testNode.info(0, "LEADER");
      expect(testNode.wait(29)).not.toContain("leave_recovery");
      expect(testNode.wait(1)).toContain("leave_recovery");
    });

    test("blocks clients while a version that announces it only once is reachable", () => {
      const testNode = held();
      for (let i = 0; i < 24; i++) {
        testNode.now += 100;
        testNode.packet(2, { kind: "request_info" });
        testNode.info(0, "LEADER");
        expect(testNode.wait(5)).not.toContain("leave_recovery");
      }
      testNode.info(0, "LEADER");
      expect(testNode.wait(30)).toContain("leave_recovery");
    });

    test("is rejected by a node that has admitted clients", () => {
      const testNode = held();
      testNode.wait(15);
      testNode.info(0, "LEADER");
      testNode.wait(15);
      expect(testNode.packet(2, numbered)).toEqual(["2<error"]);
      const another = { ...numbered, call: { ...numbered.call, flags: 9 } };
      expect(testNode.packet(0, another)).toEqual(["enter_recovery"]);
    });

    test("is not resumed by an out-of-order message", () => {
      const later = { ...numbered, call: { ...numbered.call, flags: 8 } };
      const testNode = held();
      expect(testNode.packet(2, later)).toEqual(["2<accept"]);
      expect(testNode.packet(2, numbered)).toEqual(["2<error"]);
      expect(testNode.node.hold).toMatchObject({ number: 8, isOver: false });
    });

    test("ends immediately when the initiator exits", () => {
      expect(held().packet(2, { kind: "going_down" })).toContain("leave_recovery");
    });
  });

  test("does not block clients forever if the initiator goes silent", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    testNode.packet(2, start);
    testNode.on(clients(0));
    const words: string[] = [];
    for (let i = 0; i < 11; i++) {
      testNode.info(0, "LEADER");
      words.push(...testNode.wait(5));
    }
    expect(words).toContain("2<request_info");
    expect(words).not.toContain("leave_recovery");
    testNode.info(0, "LEADER");
    expect(testNode.wait(10)).toContain("leave_recovery");
  });

  test("blocks a node that was paused until a minute passes without messages", () => {
    const testNode = new TestNode(nodeIn({ state: "STANDBY", leader: 0 }));
    testNode.packet(2, start);
    testNode.now += 70_000;
    expect(testNode.wait(2)).not.toContain("leave_recovery");
    for (let i = 0; i < 11; i++) {
      testNode.info(0, "LEADER");
      expect(testNode.wait(5)).not.toContain("leave_recovery");
    }
    testNode.info(0, "LEADER");
    expect(testNode.wait(10)).toContain("leave_recovery");
  });

  test("ends when the initiator restarts, even if its exit went unnoticed", () => {
    const testNode = standby();
    testNode.packet(2, start);
    testNode.now += 2000;
    const info = infoOf(2, "LOADING", { age: { kind: "ages", startup: 1, state: 0 } });
    const message = { kind: "add_node", info } as const;
    const words = testNode.on({
      kind: "unidentified_peer",
      connection: 5,
      address: "h2",
      id: 3,
      message,
    });
    expect(words).toContain("leave_recovery");
  });
});
