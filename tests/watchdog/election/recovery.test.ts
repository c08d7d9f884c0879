/**
 * Online recovery in replication modes with three nodes: notification, client blocking and
 * invalidation.
 */
import { describe, expect, test } from "bun:test";
import { recoveryDoubt } from "../../../watchdog/election/recovery.ts";
import { NO_SECRETS } from "../../../watchdog/protocol/bodies.ts";
import type { IpcCommand } from "../../../watchdog/protocol/ipc.ts";
import { infoOf, nodeIn, Played } from "../node.ts";

const standby = () => new Played(nodeIn({ state: "STANDBY", leader: 0 }));
const leading = () => new Played(nodeIn({ state: "LEADER", leader: 1, standbys: [0, 2] }));
const call = (name: string) => ({ ...NO_SECRETS, name, flags: 0, nodes: [] });
const ask = (command: IpcCommand) => ({ kind: "ask", client: 9, command }) as const;

describe("online recovery", () => {
  const start = { kind: "online_recovery", call: call("START_RECOVERY") } as const;
  const end = { kind: "online_recovery", call: call("END_RECOVERY") } as const;
  const ours = (name: string) => ask({ kind: "recovery", call: call(name) });
  const clients = (count: number) => ({ kind: "client_count", count }) as const;

  test("waits for clients to disconnect, up to the timeout", () => {
    const played = standby();
    expect(played.packet(0, start)).toEqual(["enter_recovery"]);
    expect(played.on(clients(1))).toEqual([]);
    expect(played.on(clients(0))).toEqual(["0<accept"]);
    expect(played.packet(2, start)).toEqual(["2<reject"]);
    expect(played.packet(0, end)).toEqual(["leave_recovery", "0<accept"]);
    expect(played.packet(0, start)).toEqual(["enter_recovery"]);
  });

  test("rechecks for clients when it begins", () => {
    const played = new Played(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 0 });
    played.on(clients(0));
    expect(played.packet(0, start)).toEqual(["enter_recovery"]);
    expect(played.on(clients(1))).toEqual(["0<reject"]);
  });

  test("is rejected when they stay", () => {
    const played = new Played(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    played.on({ kind: "client_count", count: 1 });
    played.packet(0, start);
    expect(played.wait(8)).not.toContain("0<reject");
    expect(played.wait(1)).toEqual(["0<reject"]);
  });

  test("ends only on the initiator's message or loss", () => {
    const played = standby();
    expect(played.packet(2, start)).toEqual(["enter_recovery"]);
    expect(played.packet(0, end)).toEqual(["0<accept"]);
    expect(played.packet(0, start)).toEqual(["0<reject"]);
    expect(played.on({ kind: "lifecheck", node: 2, alive: false })).toContain("leave_recovery");
    expect(played.packet(0, start)).toEqual(["enter_recovery"]);
    expect(played.packet(0, end)).toEqual(["leave_recovery", "0<accept"]);
    expect(played.packet(0, end)).toEqual(["0<accept"]);
  });

  test("is distinguished from earlier and later recoveries despite delayed messages", () => {
    const numbered = (name: string, flags: number) =>
      ({ kind: "online_recovery", call: { ...call(name), flags } }) as const;
    const played = standby();
    played.packet(2, numbered("START_RECOVERY", 7));
    played.on(clients(0));
    expect(played.packet(2, numbered("START_RECOVERY", 8))).toEqual(["2<accept"]);
    expect(played.packet(2, numbered("END_RECOVERY", 7))).toEqual(["2<accept"]);
    expect(played.packet(2, numbered("END_RECOVERY", 8))).toEqual(["leave_recovery", "2<accept"]);
    expect(played.packet(2, numbered("START_RECOVERY", 8))).toEqual(["2<error"]);
    expect(played.packet(2, numbered("START_RECOVERY", 9))).toEqual(["enter_recovery"]);
    expect(played.packet(2, numbered("END_RECOVERY", 0))).toEqual(["leave_recovery", "2<accept"]);
  });

  test("is unaffected by unrelated IPC requests", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    expect(played.on(ours("X"))).toEqual(["#9 bad"]);
    expect(played.node.recovery?.isOver).toBe(false);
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
    const joining = new Played(nodeIn({ state: "JOINING" }));
    expect(joining.on(ours("START_RECOVERY"))).toEqual(["#9 in_transition"]);
  });

  test("continues if a 4.3.5 node with slow clients rejects a repeated request", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    played.reply(0, { kind: "accept" });
    expect(played.wait(5)).toContain("2<online_recovery");
    expect(played.reply(2, { kind: "reject" })).toEqual([]);
    expect(played.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
  });

  test("started by two nodes concurrently is rejected for both", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    expect(played.packet(2, start)).toEqual(["2<reject"]);
    const other = standby();
    other.packet(2, start);
    expect(other.on(ours("START_RECOVERY"))).toEqual(["#9 bad"]);
    expect(other.on(ours("END_RECOVERY"))).toEqual(["#9 ok"]);
    expect(other.node.hold).toMatchObject({ by: 2, isOver: false });
  });

  test("is aborted after the client timeout if a node does not respond", () => {
    const played = new Played(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    played.on(ours("START_RECOVERY"));
    played.reply(0, { kind: "accept" });
    expect(played.wait(13)).not.toContain("#9 bad");
    expect(played.wait(1)).toContain("#9 bad");
  });

  test("ends on all nodes, whatever happens to this one", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) played.reply(id, { kind: "accept" });
    played.packet(0, { kind: "going_down" });
    expect(played.node.state).toBe("JOINING");
    expect(played.on(ours("END_RECOVERY"))).toEqual(["2<online_recovery"]);
    expect(played.reply(2, { kind: "accept" })).toEqual(["#9 ok"]);
    expect(played.on({ kind: "outbound_opened", node: 2 })).not.toContain("2<online_recovery");
  });

  test("is announced to a joining node, which also blocks its clients", () => {
    const played = standby();
    played.on({ kind: "lifecheck", node: 2, alive: false });
    played.on(ours("START_RECOVERY"));
    expect(played.reply(0, { kind: "accept" })).toEqual(["#9 ok"]);
    expect(played.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
    expect(played.on(ours("END_RECOVERY"))).toEqual(["0<online_recovery", "2<online_recovery"]);
    const late = new Played(nodeIn({ state: "LOADING" }));
    expect(late.packet(2, start, 5)).toEqual(["enter_recovery"]);
    expect(late.on(clients(0))).toEqual(["2<accept"]);
    expect(late.packet(2, start, 6)).toEqual(["2<accept"]);
    expect(late.packet(2, end)).toEqual(["leave_recovery", "2<accept"]);
  });

  test("resends its end to a node that may have missed it", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) played.reply(id, { kind: "accept" });
    played.on({ kind: "lifecheck", node: 2, alive: false });
    played.on(ours("END_RECOVERY"));
    expect(played.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
  });

  test("resends its end even after a later recovery has finished", () => {
    const played = standby();
    played.on(ours("START_RECOVERY"));
    for (const id of [0, 2]) played.reply(id, { kind: "accept" });
    played.on({ kind: "lifecheck", node: 2, alive: false });
    played.on(ours("END_RECOVERY"));
    played.on(ours("START_RECOVERY"));
    played.on(ours("END_RECOVERY"));
    expect(played.on({ kind: "outbound_opened", node: 2 })).toContain("2<online_recovery");
  });

  describe("is in doubt", () => {
    /** This node recovers, and the others have no clients any more. */
    function begun(): Played {
      const played = standby();
      played.on(ours("START_RECOVERY"));
      for (const id of [0, 2]) played.reply(id, { kind: "accept" });
      return played;
    }
    const name = "h2:9999 Linux n2";
    /** It says that it holds its clients. */
    const holds = (played: Played, id: number) =>
      played.packet(id, { kind: "accept" }, played.node.recovery?.id);
    const life = (alive: boolean) => ({ kind: "lifecheck", node: 2, alive }) as const;
    const opened = { kind: "outbound_opened", node: 2 } as const;
    const refused = { kind: "outbound_failed", node: 2, refused: true } as const;
    const introduces = (startup: number) => {
      const info = infoOf(2, "LOADING", { age: { kind: "ages", startup, state: 0 } });
      const message = { kind: "add_node", info } as const;
      return { kind: "stranger", connection: 5, address: "h2", id: 3, message } as const;
    };
    const ends = () => {
      const played = begun();
      played.wait(2); // who was called just now is not called again at once
      played.on({ kind: "outbound_closed", node: 2 });
      played.on({ kind: "inbound_closed", node: 2 });
      played.on(refused);
      return played;
    };

    test("when a notified node was unreachable, until it restarts", () => {
      const played = begun();
      expect(recoveryDoubt(played.node)).toBeUndefined();
      played.on(life(false));
      expect(recoveryDoubt(played.node)).toBe(name);
      played.on(ours("END_RECOVERY"));
      played.on(ours("START_RECOVERY"));
      holds(played, 0);
      expect(recoveryDoubt(played.node)).toBeUndefined();
    });

    test("when a notified node reports on a recheck that it admitted clients", () => {
      const played = begun();
      expect(played.on(opened)).toContain("2<online_recovery");
      expect(recoveryDoubt(played.node)).toBeUndefined();
      played.on(ours("CONFIRM_RECOVERY"));
      expect(played.reply(2, { kind: "error" })).toEqual(["#9 bad"]);
      expect(recoveryDoubt(played.node)).toBe(name);
    });

    test("not when a 4.3.5 node reports that it already blocks clients", () => {
      const played = begun();
      played.on(ours("CONFIRM_RECOVERY"));
      played.reply(0, { kind: "accept" });
      expect(played.reply(2, { kind: "reject" })).toEqual(["#9 ok"]);
    });

    test("when an unnotified node turns out to have been running", () => {
      const played = standby();
      played.on(life(false));
      played.on(ours("START_RECOVERY"));
      expect(played.reply(0, { kind: "accept" })).toEqual(["#9 ok"]);
      played.now += 10;
      played.on(introduces(100));
      expect(recoveryDoubt(played.node)).toBe(name);
    });

    test("when a joining node has been up longer than notification takes", () => {
      const gone = standby();
      gone.packet(2, { kind: "going_down" });
      gone.on(ours("START_RECOVERY"));
      holds(gone, 0);
      gone.now += 1000_000;
      gone.on(introduces(500)); // started since it went, and long before it is told
      holds(gone, 2);
      expect(recoveryDoubt(gone.node)).toBe(name);
      const found = standby();
      found.on(life(false));
      found.on(ours("START_RECOVERY"));
      holds(found, 0);
      found.now += 10;
      found.on(life(true));
      found.on(opened);
      expect(recoveryDoubt(found.node)).toBe(name);
    });

    test("not when a joining node is notified immediately on its own connection", () => {
      const played = standby();
      played.on(life(false));
      played.on(ours("START_RECOVERY"));
      holds(played, 0);
      played.now += 5000;
      expect(played.on(introduces(1))).toContain("2<online_recovery");
      expect(played.node.recovery?.told.map(({ node }) => node)).toEqual([0, 2]);
      expect(played.on(opened)).toContain("2<online_recovery");
      expect(recoveryDoubt(played.node)).toBe(name); // it has not answered yet
      holds(played, 2);
      expect(recoveryDoubt(played.node)).toBeUndefined();
      played.now += 60_000;
      played.info(2, "STANDBY", { age: { kind: "ages", startup: 61, state: 50 } });
      expect(recoveryDoubt(played.node)).toBeUndefined();
    });

    test("by the time all have responded, so it does not start", () => {
      const played = standby();
      played.on(ours("START_RECOVERY"));
      played.packet(2, { kind: "going_down" });
      expect(played.reply(0, { kind: "accept" })).toEqual(["#9 bad"]);
    });

    test("when a node leaves without confirming that it has no clients", () => {
      const played = standby();
      played.on(ours("START_RECOVERY"));
      played.packet(2, { kind: "going_down" });
      expect(recoveryDoubt(played.node)).toBe(name);
    });

    test("not when a node without clients leaves and returns", () => {
      const stopped = begun();
      stopped.packet(2, { kind: "going_down" });
      stopped.info(2, "SHUTDOWN");
      expect(recoveryDoubt(stopped.node)).toBeUndefined();
      expect(stopped.on(opened)).toContain("2<online_recovery");
      const killed = ends();
      expect(killed.node.remotes[1]?.state).toBe("LOST");
      expect(killed.on(opened)).toContain("2<online_recovery");
      killed.on(introduces(1));
      expect(killed.on(opened)).toContain("2<online_recovery");
      holds(killed, 2);
      expect(recoveryDoubt(killed.node)).toBeUndefined();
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
      const played = standby();
      played.packet(2, numbered);
      expect(played.on(clients(0))).toEqual(["2<accept"]);
      return played;
    };

    test("is announced every five seconds until it ends", () => {
      const played = standby();
      played.on(ours("START_RECOVERY"));
      for (const id of [0, 2]) played.reply(id, { kind: "accept" });
      const again = ["0<online_recovery", "2<online_recovery"];
      expect(played.wait(10)).toEqual([...again, ...again]);
      played.on(ours("END_RECOVERY"));
      expect(played.wait(10)).not.toContain("2<online_recovery");
    });

    test("blocks clients for 30 seconds after that, even if the connection is lost", () => {
      const played = held();
      played.wait(20);
      expect(played.packet(2, numbered)).toEqual(["2<accept"]);
      expect(played.on({ kind: "lifecheck", node: 2, alive: false })).not.toContain(
        "leave_recovery",
      );
      played.info(0, "LEADER");
      expect(played.wait(29)).not.toContain("leave_recovery");
      expect(played.wait(1)).toContain("leave_recovery");
    });

    test("blocks clients while a version that announces it only once is reachable", () => {
      const played = held();
      for (let i = 0; i < 24; i++) {
        played.now += 100;
        played.packet(2, { kind: "request_info" });
        played.info(0, "LEADER");
        expect(played.wait(5)).not.toContain("leave_recovery");
      }
      played.info(0, "LEADER");
      expect(played.wait(30)).toContain("leave_recovery");
    });

    test("is rejected by a node that has admitted clients", () => {
      const played = held();
      played.wait(15);
      played.info(0, "LEADER");
      played.wait(15);
      expect(played.packet(2, numbered)).toEqual(["2<error"]);
      const another = { ...numbered, call: { ...numbered.call, flags: 9 } };
      expect(played.packet(0, another)).toEqual(["enter_recovery"]);
    });

    test("is not resumed by an out-of-order message", () => {
      const later = { ...numbered, call: { ...numbered.call, flags: 8 } };
      const played = held();
      expect(played.packet(2, later)).toEqual(["2<accept"]);
      expect(played.packet(2, numbered)).toEqual(["2<error"]);
      expect(played.node.hold).toMatchObject({ number: 8, isOver: false });
    });

    test("ends immediately when the initiator exits", () => {
      expect(held().packet(2, { kind: "going_down" })).toContain("leave_recovery");
    });
  });

  test("does not block clients forever if the initiator goes silent", () => {
    const played = new Played(nodeIn({ state: "STANDBY", leader: 0 }), { recoveryTimeoutS: 9 });
    played.packet(2, start);
    played.on(clients(0));
    const words: string[] = [];
    for (let i = 0; i < 11; i++) {
      played.info(0, "LEADER");
      words.push(...played.wait(5));
    }
    expect(words).toContain("2<request_info");
    expect(words).not.toContain("leave_recovery");
    played.info(0, "LEADER");
    expect(played.wait(10)).toContain("leave_recovery");
  });

  test("blocks a node that was paused until a minute passes without messages", () => {
    const played = new Played(nodeIn({ state: "STANDBY", leader: 0 }));
    played.packet(2, start);
    played.now += 70_000;
    expect(played.wait(2)).not.toContain("leave_recovery");
    for (let i = 0; i < 11; i++) {
      played.info(0, "LEADER");
      expect(played.wait(5)).not.toContain("leave_recovery");
    }
    played.info(0, "LEADER");
    expect(played.wait(10)).toContain("leave_recovery");
  });

  test("ends when the initiator restarts, even if its exit went unnoticed", () => {
    const played = standby();
    played.packet(2, start);
    played.now += 2000;
    const info = infoOf(2, "LOADING", { age: { kind: "ages", startup: 1, state: 0 } });
    const message = { kind: "add_node", info } as const;
    const words = played.on({ kind: "stranger", connection: 5, address: "h2", id: 3, message });
    expect(words).toContain("leave_recovery");
  });
});
