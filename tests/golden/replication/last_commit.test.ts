/**
 * In native replication the main node gets the next request right after the COMMIT or ROLLBACK
 * before it.
 */
import { describe, expect, test } from "bun:test";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { parseOf } from "../../../proxy/protocol/internal_messages.ts";
import type { Settings } from "../../proxy/routing/rules.ts";
import { messageOf } from "../conversation.ts";
import { concat } from "../fixture.ts";
import { Cluster, cancelled, clientClosed, insert, read, run } from "../replicating_pair.ts";

const write = `${run(insert(1))} | S`;
const reading = `${run(read)} | S`;
const onMain: Settings = { load_balance_mode: "off" };
/** The messages of pgpool's COMMIT with its Sync. */
const COMMIT_MESSAGES = 8;
const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));

/** The other node has committed the first segment, and the main node has not looked at its COMMIT. */
function committing(output: string | Uint8Array, settings: Settings = onMain): Cluster {
  const cluster = new Cluster("native_replication", settings);
  const { fixture, main, other } = cluster;
  fixture.send(typeof output === "string" ? bytesOf(output) : output);
  while (cluster.rows[1] === 0 && !(main.idle && other.idle))
    fixture.receive(main.idle ? other : main);
  return cluster;
}

test.each([
  [`${write} | ${write} | ${write}`, 10, "12Ci12Ci12Ci", 3],
  [`${write} | ${reading} | ${reading}`, 4, "12Ci12DCi12DCi", 1],
  [`${write} | ${run(insert(1))} | ${run(insert(2))} | S`, 9, "12Ci12C12Ci", 3],
  [`${write} | ${run("BEGIN")} | S | ${write} | Q COMMIT`, 7, "12Ci12Ct12CtCi", 2],
  [`Q ${insert(1)} | Q ${read} | Q ${insert(1)}`, 8, "CiTDCiCi", 2],
  [`${write} | Q SELECT nextval('s')`, 7, "12CiTDCi", 1],
  [`${write} | ${run("SELECT nextval('s')")} | S`, 7, "12Ci12DCi", 1],
  [`Q BEGIN | ${write} | ${run("COMMIT")} | ${reading}`, 4, "Ct12Ct12C12DCi", 1],
])("%s takes %d round trips", (line, exchanges, response, rows) => {
  const cluster = new Cluster("native_replication", onMain);
  cluster.send(line);
  expect(cluster.fixture.countRoundTrips()).toBe(exchanges);
  expect([cluster.respond(), cluster.rows]).toEqual([response, [rows, rows]]);
});

test.each([
  ["a read for another node", `${write} | ${reading}`],
  ["the same behind a BEGIN", `${write} | ${run("BEGIN")} | ${reading}`],
  ["a statement that no transaction undoes", `${write} | ${run("DISCARD ALL")} | S`],
  ["a query string with its own commit", `${write} | Q ${insert(1)}; COMMIT`],
  ["a read for another node in a Query", `${write} | Q ${read}`],
  ["a Query that pgpool answers", `${write} | Q SHOW pool_version`],
  ["a query string that pgpool answers in part", `${write} | Q SELECT 1; SHOW pool_version`],
  ["an answer of pgpool", `${write} | ${run("SHOW pool_version")} | S`],
  [
    "a write behind a changed parameter",
    `${run("SET application_name = 'a'")} | ${write} | ${write}`,
  ],
  [
    "a write behind a changed definition",
    `${run(insert(1))} | ${run("ALTER TABLE t ALTER n TYPE int")} | S | ${write}`,
  ],
])("%s waits for the commit", (_, line) => {
  const { fixture, main, other } = committing(line, {});
  expect([main.server.pending, other.server.pending]).toEqual([COMMIT_MESSAGES, 0]);
  expect(Buffer.from(fixture.seen).toString()).toEndWith("\0");
});

test.each([
  ["a changed definition in a Query", `Q ${insert(1)}; ALTER TABLE t ALTER n TYPE int`],
  ["COMMIT AND CHAIN", `Q BEGIN | Q ${insert(1)} | Q COMMIT AND CHAIN`],
  [
    "a COMMIT that restores a parameter",
    `Q BEGIN | Q SET LOCAL application_name = 'a' | Q ${insert(1)} | Q COMMIT`,
  ],
])("a write waits for the main node after %s", (_, line) => {
  expect(committing(`${line} | ${write}`).main.server.pending).toBe(1);
});

test("a ROLLBACK that only the main node runs is repeated before the next write when it is cancelled", () => {
  const cluster = new Cluster();
  // The seven answers to the BEGIN, and two to the write, come first. Then an error, ReadyForQuery and two Closes.
  cluster.main.server.failAfter(13, cancelled);
  const received = cluster.respond(`${run("UPDATE busy SET n = 1")} | S | ${write}`);
  expect([received, cluster.rows]).toEqual(["12EEi12Ci", [1, 1]]);
});

describe.each([
  ["Q COMMIT", 0, "Ci"],
  [`${run("COMMIT")} | S`, 2, "12Ci"],
  [run("COMMIT"), 2, "12C"],
])("the client's %s", (commit, at, response) => {
  const before = `Q BEGIN | Q ${insert(1)} | ${commit}`;

  test.each([write, `${run("BEGIN")} | ${write} | Q COMMIT`, `${run("SELECT nextval('s')")} | S`])(
    "is rejected by the main node: the session ends, and nothing is reported or committed of %s",
    (next) => {
      const cluster = committing(`${before} | ${next}`);
      cluster.main.server.sql.abort();
      cluster.main.server.failAfter(at, cancelled);
      expect([cluster.respond(), cluster.rows]).toEqual([`CtCt${"12".slice(0, at)}NE`, [0, 1]]);
      expect(cluster.fixture.ended?.kind).toBe("broken");
    },
  );

  test("has a late error on the main node, which undoes nothing", () => {
    const cluster = committing(`${before} | ${write}`);
    cluster.main.server.failAfter(at + 1, cancelled);
    expect([cluster.respond(), cluster.rows]).toEqual([`CtCt${response}12Ci`, [2, 2]]);
  });

  test("is completed when the client leaves, and the write after it does not persist", () => {
    const cluster = committing(`${before} | ${write}`);
    cluster.fixture.session.end(clientClosed);
    expect([cluster.respond(), cluster.fixture.ended, cluster.rows]).toEqual([
      "CtCt",
      clientClosed,
      [1, 1],
    ]);
  });
});

test.each(["H", "S"])(
  "%s among the data of COPY is no request: the client gets its response when the main node is lost in the commit",
  (ignored) => {
    const cluster = committing(`Q COPY t FROM STDIN | ${ignored} | d 1 | c`);
    cluster.fixture.setStatus(0, "down");
    cluster.fixture.session.nodeLost(cluster.main.link, "detached");
    expect(cluster.respond()).toBe("GCi");
  },
);

test("a COMMIT that is parsed before the next write has its name on all nodes", () => {
  const cluster = new Cluster();
  cluster.respond(`Q BEGIN | ${run("COMMIT", "c")} | ${write}`);
  expect(cluster.respond(`Q DEALLOCATE c | P c ${insert(1)} | S`)).toBe("Ci1i");
});

test("the client gets the commit response while the next write runs, which it can cancel from then on", () => {
  const cluster = committing(`${write} | ${write}`);
  const { fixture, main } = cluster;
  expect(main.link.isCancellable).toBe(false);
  fixture.receive(main, COMMIT_MESSAGES);
  expect(Buffer.from(fixture.seen).toString()).toEndWith("INSERT 0 1\0Z\0\0\0\x05I");
  expect(main.link.isCancellable).toBe(true);
  main.server.failAfter(9, cancelled);
  expect([cluster.respond(), cluster.statuses, cluster.rows]).toEqual(["12Ci12Ei", "II", [1, 1]]);
});

test("metadata cached by other sessions before the commit is invalidated after it", () => {
  const cluster = committing(`${run("ALTER TABLE t ALTER n TYPE int")} | ${write}`);
  const { catalog } = cluster.fixture.router;
  const { generation } = catalog.database;
  expect(cluster.respond()).toBe("12C12Ci");
  expect(catalog.database.generation).toBeGreaterThan(generation);
  expect(catalog.visibility.ranDdl).toBe(false);
});

test("a notification of the commit comes before its ReadyForQuery", () => {
  const cluster = new Cluster();
  cluster.respond("Q LISTEN a");
  expect(cluster.respond(`${run("NOTIFY a")} | ${write} | ${write}`)).toBe("12C12CAi12Ci");
});

test("when the other node refuses the commit, the next write runs after the rollback", () => {
  const cluster = new Cluster();
  // The answers to the BEGIN and the write come first, and three to the COMMIT.
  cluster.other.server.failAfter(14, cancelled);
  expect([cluster.respond(`${write} | ${write}`), cluster.rows]).toEqual(["12CEi12Ci", [1, 1]]);
});

test.each([write, reading, `${run("BEGIN")} | S | ${write}`])(
  "when the main node refuses the commit, the session ends and nothing is reported or committed of %s",
  (next) => {
    for (const at of [2, 3]) {
      const cluster = committing(`${write} | ${next}`);
      cluster.main.server.failAfter(at, cancelled);
      expect([cluster.respond(), cluster.rows]).toEqual(["12CNE", [0, 1]]);
      expect(cluster.fixture.ended?.kind).toBe("broken");
    }
  },
);

test.each([
  [write, true],
  [reading, true],
  [`${run("DISCARD ALL")} | S`, false],
])("a client leaves: the commit is completed, and %s does not persist", (next, isSent) => {
  const cluster = committing(`${write} | ${next}`);
  const { fixture, main } = cluster;
  fixture.session.end(clientClosed);
  expect([fixture.ended, fixture.noted]).toEqual([undefined, []]);
  fixture.receive(main, COMMIT_MESSAGES);
  expect(fixture.noted).toEqual(isSent ? ["node 0 is to cancel"] : []);
  expect([cluster.respond(), fixture.ended, cluster.rows]).toEqual(["12C", clientClosed, [1, 1]]);
});

describe.each([
  ["a Parse without an end of its text", Uint8Array.of(0x50, 0, 0, 0, 5, 0x61)],
  // It announces a type of a parameter, and has none.
  ["a short Parse", parseOf("", "INSERT INTO t VALUES (CURRENT_TIMESTAMP)").with(-1, 1)],
  ["a long Describe", encodeFrontend({ kind: "Describe", target: "S", name: "a".repeat(20_000) })],
])("%s ends the session", (_, malformed) => {
  const segment = concat([malformed, encodeFrontend({ kind: "Sync" })]);

  test("after the ReadyForQuery of the commit", () => {
    const cluster = committing(concat([bytesOf(write), segment]));
    expect(cluster.fixture.ended).toBeUndefined();
    expect([cluster.respond(), cluster.rows]).toEqual(["12CiE", [1, 1]]);
    expect(Buffer.from(cluster.fixture.seen).toString()).toContain("08P01");
    expect(cluster.fixture.ended?.kind).toBe("broken");
  });

  test("after the responses to reads that were sent ahead", () => {
    const cluster = new Cluster();
    cluster.fixture.send(concat([bytesOf(`${reading} | ${reading}`), segment]));
    expect([cluster.respond(), cluster.fixture.ended?.kind]).toEqual(["12DCi12DCiE", "broken"]);
  });
});

test.each([
  [0, ["node 0 is lost", "node 0 may lack what other nodes have committed: gone"], [0, 1]],
  [1, ["node 1 is lost", "node 0 is to cancel"], [1, 1]],
])(
  "the connection to the running node %d ends: the next write does not persist",
  (id, noted, rows) => {
    const cluster = committing(`${write} | ${write}`);
    const { fixture } = cluster;
    const { link } = id === 0 ? cluster.main : cluster.other;
    fixture.session.nodeLost(link, "gone");
    fixture.session.onShutdownChecked(link, true);
    fixture.settle();
    expect([fixture.noted, fixture.ended?.kind, cluster.rows]).toEqual([noted, "broken", rows]);
  },
);
