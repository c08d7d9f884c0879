import { describe, expect, test } from "bun:test";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { bytes, createStatusCommand, duration, screenText } from "../../../cmd/pcp/status.ts";
import { nodeId } from "../../../core/base/state.ts";
import { formatTime } from "../../../core/base/time.ts";
import { decodeProcessRecord, type NodeRecord } from "../../../core/pcp/records.ts";
import { statusOf } from "../../../core/pcp/status.ts";
import { summarize } from "../../../core/reports/view/summary.ts";
import type { AdminView } from "../../../core/reports/view/view.ts";
import { view } from "../../core/reports/views.ts";

const at = 1_795_367_283;
const node = (change: Partial<NodeRecord>): NodeRecord => ({
  ...{ hostname: "db", port: 5432, status: 2, quarantine: false, pgStatus: "up", weight: 0.5 },
  ...{ role: 2, pgRole: "primary", delayByTime: false, delay: 0, lastStatusChange: at },
  ...{ replicationState: "", replicationSyncState: "" },
  ...change,
});
const nodes = [
  node({}),
  node({ role: 3, pgRole: "standby", delay: 2048, replicationState: "streaming" }),
  node({ role: 3, status: 3, pgStatus: "down", pgRole: "unknown" }),
];

/** A place of one process: what it does, whose session, whether in use. */
function place(pid: number, pool: number, backend: number, busy: string, owner = "", used = "0") {
  const [database = "", user = ""] = owner.split("/");
  return decodeProcessRecord([
    ...[String(pid), "s", "1", String(pool), String(backend), database, user, "t", "t", "", "0"],
    ...["3", "0", "1", owner === "" ? "0" : "900", used, busy, "0", "", "", ""],
  ]);
}
const processes = [0, 1].flatMap((backend) => [
  place(11, 0, backend, "Idle in transaction", "app/ann", "1"),
  place(11, 1, backend, "Idle in transaction", "app/bob"),
  place(12, 0, backend, "Execute command", "app/ann", "1"),
  place(12, 1, backend, "Execute command"),
  place(13, 0, backend, "Wait for connection", "app/ann"),
  place(13, 1, backend, "Wait for connection"),
]);
/** The response to the status request. */
function response(changes: Partial<AdminView> = {}): readonly string[] {
  const events = [{ at: at * 1000, node: nodeId(2), text: "node 2 (db:5432) is down, was up" }];
  const summary = summarize({ ...view, startedAt: (at - 90_061) * 1000, ...changes }, 0, events);
  const reads = { standby: 0, primary: 0, reasons: [] };
  return ["1.2.3", JSON.stringify({ ...summary, nodes: [], pools: [], reads })];
}

describe("the status", () => {
  const status = statusOf(nodes, processes, response());
  test("counts sessions once, however many sets and nodes they have", () => {
    expect(status.sessions).toEqual({
      places: 3,
      busy: 2,
      byActivity: [
        { activity: "Idle in transaction", count: 1 },
        { activity: "Execute command", count: 1 },
      ],
      byOwner: [{ database: "app", user: "ann", count: 2 }],
    });
  });
  test("counts sets once, and each node's connections", () => {
    expect(status.pool).toEqual({ places: 6, used: 4, inUse: 2 });
    const counts = status.nodes.map((one) => [one.pooledConnections, one.connectionsInUse]);
    expect(counts).toEqual([
      [4, 2],
      [4, 2],
      [0, 0],
    ]);
  });
  test("of Pgpool-II has neither a start time nor events", () => {
    const theirs = statusOf(nodes, processes, []);
    expect([theirs.version, theirs.summary]).toEqual([undefined, undefined]);
    expect(screenText(theirs, { now: () => at * 1000, colors: false })).not.toContain("events");
  });
  test("of another version has its nodes and version, and says what is missing", () => {
    const other = statusOf(nodes, processes, ["9.0.0", String(at), "raw", "{}"]);
    const text = screenText(other, { now: () => at * 1000, colors: false });
    expect(text).toMatch(/^pgpool 9\.0\.0 .*db:5432.*not shown: .* another version\n$/s);
  });
  test("has the statistics of the query cache", () => {
    const cache = () => ({
      ...{ hits: 30, selects: 10, entries: 4, usedSize: 2048, forgotten: { command: 2 } },
      ...{ hashEntries: 0, usedHashEntries: 0, freeSize: 0, fragmentSize: 0 },
      ...{ added: 6, evicted: 0, expired: 0 },
    });
    const shown = statusOf(nodes, processes, response({ cache }));
    const text = screenText(shown, { now: () => at * 1000, colors: false });
    expect(text).toContain(
      "cache      4 results in 2.0 kB, hit ratio 75 % of 40 reads, 2 invalidated",
    );
  });
  test("of a server before 4.3 includes connected clients", () => {
    const old = decodeProcessRecord("11 app ann 1 1 3 0 1 0 900 1".split(" "));
    expect(statusOf([], [old], []).sessions).toMatchObject({
      busy: 1,
      byActivity: [{ activity: "connected", count: 1 }],
    });
  });
});

test("the screen", () => {
  const status = statusOf(nodes, processes, response());
  const text = screenText(status, { now: () => at * 1000, colors: false });
  const now = formatTime(at * 1000);
  expect(text).toBe(`pgpool 1.2.3, streaming_replication, up 1 d 01:01:01    ${now}

 node | server  | status | backend |  role   | weight | delay  | replication |  connections  |        since
------+---------+--------+---------+---------+--------+--------+-------------+---------------+---------------------
 0    | db:5432 | up     | up      | primary | 0.50   | 0 B    |             | 2 of 4 in use | ${now}
 1    | db:5432 | up     | up      | standby | 0.50   | 2.0 kB | streaming   | 2 of 4 in use | ${now}
 2    | db:5432 | down   | down    | standby | 0.50   | 0 B    |             | 0 of 0 in use | ${now}

sessions   2 of 3: 1 idle in transaction, 1 execute command
           2 ann in app
pool       session mode: 2 in use, 2 idle, limit 6

last events
${now}  node 2 (db:5432) is down, was up
`);
});

test("control characters in names are replaced", () => {
  const evil = place(11, 0, 0, "Idle", "a\x1b[2J/b\n", "1");
  const text = screenText(statusOf(nodes, [evil], []), { now: () => 0, colors: false });
  expect(text).toContain("1 b? in a?[2J\n");
});

test("on a terminal a node that is down is red, a degraded one yellow, the others green", () => {
  const doubtful = node({ role: 2, pgRole: "standby" });
  const status = statusOf([...nodes, doubtful], [], []);
  const text = screenText(status, { now: () => 0, colors: true });
  const colours = text.split("\x1b[").flatMap((part) => {
    const [, colour, id] = /^(3\d)m (\d)/.exec(part) ?? [];
    return colour === undefined ? [] : [`${id} ${colour}`];
  });
  expect(colours).toEqual(["0 32", "1 32", "2 31", "3 33"]);
  expect(text).toContain("primary (is standby)");
});

test.each([
  [0, "0 B"],
  [1023, "1023 B"],
  [1536, "1.5 kB"],
  [5 * 1024 ** 3, "5.0 GB"],
  [2 ** 60, "1048576.0 TB"],
])("%d bytes are %s", (count, text) => {
  expect(bytes(count)).toBe(text);
});

test.each([
  [-1, "00:00:00"],
  [59.9, "00:00:59"],
  [3661, "01:01:01"],
  [200_000, "2 d 07:33:20"],
])("%d seconds are %s", (seconds, text) => {
  expect(duration(seconds)).toBe(text);
});

test("--watch prompts for the password once", async () => {
  const host = mkdtempSync(join(tmpdir(), "pgpool-status-"));
  let prompts = 0;
  let refreshes = 0;
  const command = createStatusCommand({
    deps: { env: {}, account: () => undefined, prompt: { ask: async () => `secret${++prompts}` } },
    terminal: false,
    colors: false,
    now: Date.now,
    pause: async () => ++refreshes < 3,
  });
  try {
    await command.run({ watch: true, host, username: "admin" }, [], {
      program: "status",
      out() {},
      err() {},
    });
  } finally {
    rmSync(host, { recursive: true });
  }
  expect({ prompts, refreshes }).toEqual({ prompts: 1, refreshes: 3 });
});
