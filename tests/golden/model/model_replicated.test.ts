/**
 * Model tests for replication modes: independent servers end up with the same data, and the client
 * gets the responses of a single server.
 */
import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { nodeId } from "../../../core/base/state.ts";
import { encodeBackend, errorResponse } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { FrameDecoder } from "../../../core/wire/frame.ts";
import type { NodeLink } from "../../../proxy/protocol/pending_response.ts";
import { concat, Fixture, type FixtureNode } from "../fixture.ts";
import { check, randomFraction, runParameters, timeoutMs } from "./model_runner.ts";
import {
  bind,
  block,
  copyDone,
  describeOf,
  execute,
  flush,
  mostlyBatched,
  parse,
  query,
  runs,
  type Script,
  single,
  sync,
} from "./model_scripts.ts";

const cases: readonly (readonly [title: string, script: Script])[] = [
  [
    "what is bound behind its Describe runs on every node",
    [parse("s1", "INSERT INTO t VALUES (1)"), sync, describeOf("S", "s1"), ...runs("s1")],
  ],
  [
    "a Parse is refused the name of a PREPARE that only one node has",
    [
      query("PREPARE s1 AS SELECT 1"),
      ...[parse("s1", "INSERT INTO t VALUES (1)"), sync],
      ...runs("s1"),
      query("DEALLOCATE s1"),
      query("PREPARE s1 AS INSERT INTO t VALUES (1)"),
      query("EXECUTE s1"),
    ],
  ],
  [
    "a setting of a pipeline is told before ReadyForQuery of what only one node ran",
    [
      ...[parse("", "SET application_name = 'app'"), bind("", ""), execute("")],
      ...[parse("", "BEGIN"), ...runs("")],
    ],
  ],
  [
    "a portal is described before the transaction ends in which it was made",
    [
      ...[parse("", "SELECT $1"), bind("", "", ["0"]), execute(""), describeOf("P", "")],
      ...[parse("", "COMMIT AND CHAIN"), ...runs("")],
    ],
  ],
  [
    "a BEGIN that fails within an implicit transaction leaves none open",
    [
      ...[parse("", "BEGIN"), bind("p1", ""), execute("p1"), sync],
      ...[query("ROLLBACK"), parse("", "SELECT $1"), bind("", "", ["0"]), execute("")],
      ...[execute("p1"), sync],
    ],
  ],
  [
    "a Parse without a name that has failed leaves nothing of what was there before",
    [
      ...[parse("", "BEGIN"), parse("", "SELECT n FROM missing"), ...runs("")],
      ...[bind("", ""), query("SELECT 1"), sync],
    ],
  ],
  [
    "a notification of one's own comes behind the answer that caused it",
    [query("LISTEN c"), query("NOTIFY c"), query("SELECT 1; NOTIFY c")],
  ],
  [
    "nodes that had no part in a failed transaction have one in what follows its end",
    [query("BEGIN"), query("SELECT 1/0"), query("COMMIT; INSERT INTO t VALUES (1)")],
  ],
  [
    "a transaction that has only read ends where it was",
    [query("BEGIN"), query("SELECT n FROM t"), query("COMMIT AND CHAIN"), query("ROLLBACK")],
  ],
  [
    "a portal of COMMIT lasts when its statement is replaced",
    [
      ...[parse("", "COMMIT"), bind("", ""), execute(""), bind("p1", "")],
      ...[parse("", "INSERT INTO t VALUES ($1)"), execute("p1"), sync],
    ],
  ],
  [
    "a portal of BEGIN is described and executed behind a Flush",
    [
      ...[parse("", "BEGIN"), bind("", ""), flush, describeOf("P", ""), flush, execute(""), sync],
      ...[query("INSERT INTO t VALUES (1)"), query("ROLLBACK")],
    ],
  ],
  [
    "a portal of COMMIT that was bound behind a write commits it",
    [
      ...[parse("", "INSERT INTO t VALUES (1)"), bind("", ""), execute("")],
      ...[parse("", "COMMIT"), bind("", ""), flush, execute("")],
      ...[parse("", "SELECT 1/0"), ...runs("")],
    ],
  ],
  [
    "a portal of ROLLBACK ends the transaction that was begun behind its Bind",
    [
      ...[parse("s1", "ROLLBACK"), bind("p1", "s1"), parse("", "BEGIN"), ...runs("")],
      ...[query("INSERT INTO t VALUES (1)"), execute("p1"), sync],
    ],
  ],
  [
    "a portal of a write lasts when it is bound behind one of COMMIT",
    [
      ...[parse("s1", "COMMIT"), parse("s2", "INSERT INTO t VALUES (1)"), sync],
      ...[bind("p1", "s1"), bind("p2", "s2"), flush, execute("p2"), execute("p1"), sync],
    ],
  ],
  [
    "a Bind behind an error is discarded, though its columns were to be compared first",
    [
      ...[query("BEGIN ISOLATION LEVEL SERIALIZABLE"), parse("s1", "SELECT 1"), sync],
      ...[query("COMMIT"), parse("", "SELECT 1/0"), bind("", ""), execute(""), ...runs("s1")],
    ],
  ],
  [
    "a Parse that is refused the name of a COMMIT undoes the write before it",
    [
      ...[
        parse("s1", "COMMIT"),
        sync,
        parse("", "INSERT INTO t VALUES (1)"),
        bind("", ""),
        execute(""),
      ],
      ...[parse("s1", "SELECT 1"), ...runs("s1"), query("SELECT n FROM t")],
    ],
  ],
  [
    "a portal does not see a write that follows its Bind",
    [
      ...[query("BEGIN"), parse("s1", "SELECT n FROM t"), bind("p1", "s1"), sync],
      ...[query("INSERT INTO t VALUES (1)"), execute("p1"), sync, query("COMMIT")],
    ],
  ],
  [
    "a portal of BEGIN ends with a COMMIT behind its Bind",
    [
      ...[parse("s1", "BEGIN"), bind("p1", "s1"), parse("", "COMMIT"), bind("", ""), execute("")],
      ...[execute("p1"), sync],
    ],
  ],
];

describe("replicated servers respond like a single one", () => {
  const clusters = [
    { nodes: 1, mode: "native_replication" },
    { nodes: 2, mode: "native_replication" },
    { nodes: 3, mode: "native_replication" },
    { nodes: 2, mode: "snapshot_isolation" },
  ] as const;
  for (const cluster of clusters) {
    for (const [title, script] of cases) {
      test(`${title}: ${cluster.nodes} nodes in ${cluster.mode}`, () =>
        check(cluster, [...script, copyDone, sync], [], [0.5]));
    }
    test.each([
      ["anything", block],
      ["statements that are sent together", mostlyBatched],
    ])(
      `%s with ${cluster.nodes} nodes in ${cluster.mode}`,
      async (_, output) => {
        await fc.assert(
          fc.property(
            // Ends that leave nobody waiting for data.
            fc.array(output, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
            fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
            fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
            (script, moves, draws) => check(cluster, script, moves, draws),
          ),
          runParameters(2),
        );
      },
      timeoutMs,
    );
  }
});

test("a batched write is sent to a node as one batch and stops at a rejected row", () => {
  const syncs = [0, 0];
  const fixture = new Fixture({
    nodes: 2,
    mode: "native_replication",
    onNode: (node, bytes) => {
      const requested = new FrameDecoder({ bodySizeMax: 0x3fff_ffff }).push(bytes.slice());
      for (const { type } of requested)
        if (type === FRONTEND.Sync) syncs[node] = (syncs[node] ?? 0) + 1;
    },
  });
  const row = (value: string) => [bind("", "many", [value]), describeOf("P", ""), execute("")];
  const rows = (values: readonly string[]) => concat([...values.flatMap(row), sync]);
  fixture.send(concat([parse("many", "INSERT INTO t VALUES ($1)"), sync]));
  fixture.settle();
  const before = syncs[1] ?? 0;
  fixture.send(rows(Array.from({ length: 50 }, String)));
  fixture.settle();
  expect(fixture.stores.map((store) => store.rows)).toEqual([50, 50]);
  fixture.send(rows(["1", "bad", "2"]));
  fixture.settle();
  expect(fixture.stores.map((store) => store.rows)).toEqual([50, 50]);
  expect(syncs[1]).toBe(before + 4); // of the rows and of COMMIT or ROLLBACK, twice
});

/** The client says all of it at once, nodes move in turn, and then it is gone. */
function leave(script: Script, moves: readonly number[], draws: readonly number[]): void {
  let drawn = 0;
  const fixture = new Fixture({
    nodes: 3,
    mode: "native_replication",
    random: () => draws[drawn++ % draws.length] ?? 0.5,
  });
  fixture.send(concat(script));
  for (const move of moves) {
    const node = fixture.nodes[move % 3];
    if (node !== undefined) fixture.receive(node, 1 + Math.floor(move / 3));
  }
  fixture.session.end({ kind: "broken", reason: "the client closed the connection" });
  fixture.settle();
  expect(fixture.ended?.kind).toBe("broken");
  const [first, ...others] = fixture.stores.map(({ rows, sequence }) => ({ rows, sequence }));
  for (const other of others) expect(other).toEqual(first as typeof other);
}

/** Of three nodes: the main one has run what is said when the client leaves, and then `happens`. */
function leaveBehindMain(sql: string, happens: (fixture: Fixture) => void): Fixture {
  const fixture = new Fixture({ nodes: 3, mode: "native_replication", random: () => 0.5 });
  fixture.send(query(sql));
  const [main] = fixture.nodes;
  if (main !== undefined) for (let i = 0; i < 12; i++) fixture.receive(main, 1);
  fixture.session.end({ kind: "broken", reason: "the client closed the connection" });
  happens(fixture);
  fixture.settle();
  return fixture;
}

test("a session without a client ends when its nodes disagree", () => {
  const { ended } = leaveBehindMain("INSERT INTO t VALUES (1)", (fixture) => {
    const other = fixture.nodes[1];
    if (other === undefined) throw new Error("no node 1");
    fixture.session.fromNode(
      other.link,
      concat([
        encodeBackend({ kind: "ReadyForQuery", status: "T" }),
        errorResponse({ severity: "ERROR", code: "23505", message: "duplicate" }),
        encodeBackend({ kind: "ReadyForQuery", status: "E" }),
      ]),
    );
  });
  expect(ended?.kind).toBe("broken");
});

test("a Parse cannot reuse the name of a PREPARE whose only node is lost", () => {
  const fixture = new Fixture({ nodes: 3, mode: "native_replication", random: () => 0.5 });
  fixture.send(query("PREPARE r AS SELECT 1"));
  fixture.settle();
  const holder = fixture.nodes[2] as FixtureNode;
  expect(fixture.router.statements.infoOf("r")?.nodes).toEqual([nodeId(2)]);
  fixture.setStatus(holder.id, "down");
  fixture.session.nodeLost(holder.link, "detached");
  fixture.send(concat([parse("r", "INSERT INTO t VALUES (1)"), sync]));
  fixture.settle();
  expect(Buffer.from(fixture.seen).toString()).toContain('prepared statement "r" already exists');
});

test.each(["EXECUTE r", "DEALLOCATE r"])(
  "a write after %s in one query string runs on every node, also where only one knows the statement",
  (first) => {
    const fixture = new Fixture({ nodes: 2, mode: "native_replication" });
    fixture.send(
      concat([parse("r", "SELECT 1"), sync, query(`${first}; INSERT INTO t VALUES (1)`)]),
    );
    fixture.settle();
    expect([fixture.ended, fixture.stores.map(({ rows }) => rows)]).toEqual([undefined, [1, 1]]);
  },
);

test("EXECUTE of a write runs on every node, even if only some have the statement", () => {
  const fixture = new Fixture({ nodes: 3, mode: "native_replication", random: () => 0.5 });
  fixture.send(query("PREPARE r AS INSERT INTO t VALUES (1)"));
  fixture.settle();
  for (const id of [1, 2]) fixture.router.statements.bySql("r")?.removeNode(nodeId(id));
  fixture.send(query("EXECUTE r"));
  fixture.settle();
  expect(fixture.stores.map(({ rows }) => rows)).toEqual([1, 1, 1]);
});

test.each([
  ["simple", query("INSERT INTO t VALUES (1)")],
  ["extended", concat([parse("", "INSERT INTO t VALUES (1)"), ...runs("")])],
])(
  "a statement whose lookup failed is not run, and the client gets the reason: %s",
  (_, messages) => {
    const fixture = new Fixture({ nodes: 3, mode: "native_replication", random: () => 0.5 });
    const [main] = fixture.nodes;
    if (main === undefined) throw new Error("no node 0");
    fixture.send(messages);
    main.put(
      concat([
        errorResponse({ severity: "ERROR", code: "57014", message: "canceling statement" }),
        encodeBackend({ kind: "ReadyForQuery", status: "I" }),
      ]),
    );
    fixture.arrive(main);
    for (const { id } of fixture.nodes.slice(1)) expect(fixture.nodes[id]?.idle).toBe(true);
    const seen = Buffer.from(fixture.seen).toString("latin1");
    expect(seen).toContain("C57014");
    expect(seen.slice(-6).at(0)).toBe("Z");
    expect(fixture.session.inTransaction).toBe(false);
  },
);

test("a statement that failed on the main node is not awaited on nodes where it blocks", async () => {
  const fixture = new Fixture({ nodes: 2, mode: "native_replication", random: () => 0.5 });
  const [main, other] = fixture.nodes;
  if (main === undefined || other === undefined) throw new Error("no nodes");
  for (const sql of ["BEGIN", "INSERT INTO t VALUES (1)"]) {
    fixture.send(query(sql));
    fixture.settle();
  }
  const response = (node: FixtureNode, code: string) => {
    node.put(
      concat([
        errorResponse({ severity: "ERROR", code, message: "no" }),
        encodeBackend({ kind: "ReadyForQuery", status: "E" }),
      ]),
    );
    fixture.arrive(node);
  };
  const before = fixture.seen.length;
  fixture.send(query("INSERT INTO t VALUES (2)"));
  response(main, "23505");
  const cancels = () => fixture.noted.filter((each) => each === "node 1 is to cancel").length;
  const seen = [1, 2].map(() => {
    fixture.session.tick?.();
    return cancels();
  });
  expect(seen).toEqual([0, 1]);
  expect(fixture.seen.length).toBe(before);
  response(other, "57014");
  await Promise.resolve(); // the server has been told to cancel
  const received = Buffer.from(fixture.seen.slice(before)).toString("latin1");
  expect([received.includes("C23505"), received.at(-6), received.at(-1)]).toEqual([true, "Z", "E"]);
});

/** Node 1 has been told to commit a row, ahead of all. `id`: the node of `link`. */
function committing(
  nodes: number,
  id: number,
  end = "COMMIT",
): { fixture: Fixture; link: NodeLink } {
  const fixture = new Fixture({ nodes, mode: "native_replication", random: () => 0.5 });
  fixture.router.catalog.deferredKeys.record(false, 0, false);
  for (const sql of ["BEGIN", "INSERT INTO t VALUES (1)"]) {
    fixture.send(query(sql));
    fixture.settle();
  }
  fixture.send(query(end));
  const link = fixture.nodes[id]?.link;
  if (link === undefined) throw new Error(`no node ${id}`);
  return { fixture, link };
}

test("a node that disconnects while committing first may be ahead of the others", () => {
  const { fixture, link: ahead } = committing(2, 1);
  fixture.session.nodeLost(ahead, "the connection ended");
  fixture.session.onShutdownChecked(ahead, true);
  expect(fixture.ended?.kind).toBe("broken");
  const warning = "node 1 may have committed what other nodes lack: the connection ended";
  expect(fixture.noted).toContain(warning);
});

test("a node that disconnects while another commits first may miss the commit", () => {
  const { fixture, link: main } = committing(3, 0);
  fixture.session.nodeLost(main, "the connection ended");
  fixture.session.onShutdownChecked(main, true);
  fixture.settle();
  expect(fixture.ended?.kind).toBe("broken");
  expect(fixture.stores.slice(1).map(({ rows }) => rows)).toEqual([1, 1]);
  const warning = "node 0 may lack what other nodes have committed: the connection ended";
  expect(fixture.noted).toContain(warning);
});

test("a node whose connection ends in a ROLLBACK lacks nothing", () => {
  const { fixture, link } = committing(2, 1, "ROLLBACK");
  fixture.session.nodeLost(link, "the connection ended");
  fixture.session.onShutdownChecked(link, true);
  fixture.settle();
  expect([fixture.ended?.kind, fixture.noted]).toEqual(["broken", ["node 1 is lost"]]);
});

test("a node that sends a shutdown error after its COMMIT has committed", () => {
  const { fixture, link: ahead } = committing(2, 1);
  const shutdownError = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
  const completed = encodeBackend({ kind: "CommandComplete", tag: "COMMIT" });
  fixture.session.fromNode(ahead, concat([completed, shutdownError]));
  fixture.session.nodeLost(ahead, "the connection ended");
  fixture.session.onShutdownChecked(ahead, true);
  const warning = "node 1 may have committed what other nodes lack: the connection ended";
  expect(fixture.noted).toContain(warning);
});

test("a session without a client ends when it has lost its nodes", () => {
  const { ended } = leaveBehindMain("INSERT INTO t VALUES (1)", (fixture) => {
    for (const node of fixture.nodes) {
      fixture.setStatus(node.id, "down");
      fixture.session.nodeLost(node.link, "detached");
    }
  });
  expect(ended?.kind).toBe("broken");
});

test.each([
  ["anything", single],
  ["statements that are sent together", mostlyBatched],
])(
  "a client that leaves in the middle of %s leaves the nodes consistent",
  async (_, output) => {
    await fc.assert(
      fc.property(
        fc.array(output, { minLength: 1, maxLength: 4 }).map((blocks) => blocks.flat()),
        fc.array(fc.nat(20), { maxLength: 30, size: "max" }),
        fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
        leave,
      ),
      runParameters(2),
    );
  },
  timeoutMs,
);
