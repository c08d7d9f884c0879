import { describe, expect, test } from "bun:test";
import type { WatchdogResponse } from "../../../watchdog/election/node.ts";
import { toIpcReply } from "../../../watchdog/host/responses.ts";
import {
  allSeen,
  checkHeartbeats,
  initialHeartbeats,
  type QueriedNode,
  recordHeartbeat,
  recordQuery,
  resetUnjoined,
} from "../../../watchdog/lifecheck/lifecheck.ts";
import { encodeIpcReply } from "../../../watchdog/protocol/ipc.ts";

const nodes = initialHeartbeats([
  { id: 0, hostname: "h0", pgpoolPort: 9999 },
  { id: 2, hostname: "h2", pgpoolPort: 9999 },
]);
const beat = (host: string, seconds: number, pgpoolPort = 9999) => ({
  host,
  pgpoolPort,
  seconds,
  microseconds: 0,
});

describe("heartbeats", () => {
  test("the check starts after a heartbeat from every node", () => {
    const one = recordHeartbeat(nodes, beat("h0", 1), "192.0.2.1", 0);
    expect(allSeen(one)).toBe(false);
    // By its address, as its own name for itself is another.
    const named = initialHeartbeats([{ id: 2, hostname: "192.0.2.2", pgpoolPort: 9999 }]);
    expect(allSeen(recordHeartbeat(named, beat("h2", 1), "192.0.2.2", 0))).toBe(true);
    expect(allSeen(recordHeartbeat(named, beat("h2", 1, 5), "192.0.2.2", 0))).toBe(false);
    const portless = initialHeartbeats([{ id: 2, hostname: "h2", pgpoolPort: 0 }]);
    expect(allSeen(recordHeartbeat(portless, beat("h2", 1, 5), "192.0.2.2", 0))).toBe(true);
  });

  test("a node that never sent a heartbeat is not dead", () => {
    expect(checkHeartbeats(nodes, 30_000, 1e9)[1]).toEqual([]);
  });

  test("silence for longer than the dead time is reported once, and its end too", () => {
    const observed = recordHeartbeat(nodes, beat("h0", 1), "", 0);
    expect(checkHeartbeats(observed, 30_000, 30_999)[1]).toEqual([]);
    const [silent, reports] = checkHeartbeats(observed, 30_000, 31_000);
    expect(reports).toEqual([{ node: 0, alive: false, text: "No heartbeat signal from node" }]);
    expect(checkHeartbeats(silent, 30_000, 40_000)[1]).toEqual([]);
    const again = recordHeartbeat(silent, beat("h0", 2), "", 50_000);
    expect(checkHeartbeats(again, 30_000, 51_000)[1]).toEqual([
      { node: 0, alive: true, text: "Heartbeat signal found" },
    ]);
  });

  test("a silent node that is still joining is not dead", () => {
    const observed = recordHeartbeat(nodes, beat("h0", 1), "", 0);
    const returning = resetUnjoined(observed, () => false, 31_000);
    expect(checkHeartbeats(returning, 30_000, 31_000)[1]).toEqual([]);
    expect(checkHeartbeats(returning, 30_000, 62_000)[1]).toHaveLength(1);
    const placed = resetUnjoined(observed, () => true, 31_000);
    expect(checkHeartbeats(placed, 30_000, 31_000)[1]).toHaveLength(1);
    const [dead] = checkHeartbeats(observed, 30_000, 31_000);
    expect(
      checkHeartbeats(
        resetUnjoined(dead, () => false, 40_000),
        30_000,
        40_000,
      )[1],
    ).toEqual([]);
  });

  test("a restarted node's heartbeats are accepted even if its clock was set back", () => {
    const observed = recordHeartbeat(nodes, beat("h0", 7000), "", 0);
    const returning = resetUnjoined(observed, () => false, 1000);
    const again = recordHeartbeat(returning, beat("h0", 7), "", 20_000);
    expect(checkHeartbeats(again, 30_000, 40_000)[1]).toEqual([]);
  });

  test("a foreign heartbeat with a future timestamp does not make real ones stale", () => {
    const forged = recordHeartbeat(nodes, beat("h0", 2 ** 32 - 1), "", 0, false);
    const observed = recordHeartbeat(forged, beat("h0", 7), "", 29_000, false);
    expect(checkHeartbeats(observed, 30_000, 31_000)[1]).toEqual([]);
  });

  test("replaying a signed heartbeat does not keep a node alive", () => {
    const observed = recordHeartbeat(nodes, beat("h0", 7), "", 0);
    const repeated = recordHeartbeat(
      recordHeartbeat(observed, beat("h0", 7), "", 29_000),
      beat("h0", 6),
      "",
      29_000,
    );
    expect(checkHeartbeats(repeated, 30_000, 31_000)[1]).toHaveLength(1);
  });
});

describe("queries", () => {
  test("a node is dead at zero life points, and one response restores them", () => {
    let node: QueriedNode = { id: 2, points: 3, dead: false };
    const reports = [false, false, true, false, false, false, false, true].map((answered) => {
      const [next, report] = recordQuery(node, answered, 3);
      node = next;
      return report?.alive;
    });
    expect(reports).toEqual([
      undefined,
      undefined,
      undefined,
      undefined,
      undefined,
      false,
      undefined,
      true,
    ]);
  });
});

describe("replyOf()", () => {
  test.each<[WatchdogResponse, string | undefined]>([
    [{ kind: "ok" }, "7 0 "],
    [{ kind: "bad" }, "6 0 "],
    [{ kind: "in_transition" }, "5 0 "],
    [{ kind: "silence" }, undefined],
    [{ kind: "kept_open" }, undefined],
    [{ kind: "unknown_command" }, '6 48 {"MESSAGE":"unknown cluster command requested"}\0'],
    [
      { kind: "failover_result", result: "INVALID_FUNCTION" },
      '7 54 {"FAILOVER_COMMAND_RESULT":7,"FAILOVER_COMMAND_ID":0}\0',
    ],
    [{ kind: "variable", value: 4 }, '7 34 {"ValueDataType":1,"ValueData":4}\0'],
    [
      {
        kind: "backend_status",
        status: { statuses: [1, 1], primary: 0, nodeName: "127.0.0.1:24000 Linux vm" },
      },
      '7 88 {"BackendNodeStatusList": [1,1],"PrimaryNodeId":0,"NodeName":"127.0.0.1:24000 Linux vm"}',
    ],
  ])("%o", (response, expected) => {
    const reply = toIpcReply(response);
    const bytes = reply === undefined ? undefined : encodeIpcReply(reply);
    const length = bytes && new DataView(bytes.buffer, bytes.byteOffset).getUint32(1);
    const text = bytes && Buffer.from(bytes).toString();
    expect(text && `${text[0]} ${length} ${text.slice(5)}`).toBe(expected);
  });
});
