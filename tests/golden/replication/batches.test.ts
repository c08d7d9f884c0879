/**
 * Batching in replication modes: which statements are batched, the effect of an error on one node,
 * and how long a snapshot blocks commits.
 */
import { describe, expect, test } from "bun:test";
import { errorResponse, noticeResponse } from "../../../core/wire/backend.ts";
import {
  areLeading,
  mayFollow,
  mayFollowLeading,
} from "../../../proxy/session/native/extended/batch_rules.ts";
import type { FixtureNode } from "../fixture.ts";
import { Cluster, cancelled, clientClosed, insert, read, run } from "../replicating_pair.ts";

test.each([
  [insert(1), "UPDATE t SET n = 1", false],
  [insert(1), insert(2), false],
  [insert(1), read, false],
  ["UPDATE t SET n = 1", insert(1), false],
  ["BEGIN", insert(1), true],
  ["BEGIN", "COPY t FROM STDIN", false],
  [read, "SELECT 1", true],
  [read, `${read} FOR UPDATE`, false],
  ["SELECT set_config('a.b', 'c', false)", read, false],
  ["BEGIN", "SET TRANSACTION SNAPSHOT '1'", false],
  ["BEGIN", "COMMIT", false],
  ["SET search_path = x", insert(1), true],
  ["SET search_path = x", read, false],
  ["SET NAMES 'LATIN1'", insert(1), false],
  ["RESET ALL", insert(1), false],
  ["SET TRANSACTION READ WRITE", insert(1), false],
])("after %s, %s is sent immediately: %p", (first, next, follows) => {
  const { router, group } = new Cluster().requests;
  const textOf = (sql: string) => ({ sql, analysis: router.analysis(sql) });
  const [a, b] = [textOf(first), textOf(next)];
  const isLed = areLeading([a], group) && mayFollowLeading(a, b, group);
  expect(isLed || mayFollow(a, b, group.members.slice(1), group)).toBe(follows);
});

describe("a cancel request ends one message on one node", () => {
  const writes = `${run(insert(1), "w")} | B "" w | E "" | S`;

  test.each([0, 1, 2])("message %d of a BEGIN where the write runs first: nothing runs", (at) => {
    const cluster = new Cluster();
    cluster.main.server.failAfter(at, cancelled);
    const received = cluster.respond(`${run("BEGIN")} | ${writes}`);
    expect(received).toBe(`${"12".slice(0, at)}Ei`);
    expect(cluster.fixture.stores.map(({ executed }) => executed.size)).toEqual([1, 1]);
    expect(cluster.other.server.sql.status).toBe("I");
  });

  test.each([
    ["Q BEGIN", 0, ""],
    ["Q BEGIN", 1, ""],
    [`${run("BEGIN")} | S`, 0, ""],
    [`${run("BEGIN")} | S`, 1, "1"],
  ])("%s, at %d: the segment after it is a separate transaction", (begin, at, before) => {
    const works = [
      [writes, "12C2Ci", 2],
      [`${run(read)} | S`, "12DCi", 0],
    ] as const;
    for (const [id, [work, response, rows]] of works.entries()) {
      const cluster = new Cluster();
      cluster.fixture.nodes[id]?.server.failAfter(at, cancelled);
      expect(cluster.respond(`${begin} | ${work}`)).toBe(`${before}Ei${response}`);
      expect([cluster.statuses, cluster.rows]).toEqual(["II", [rows, rows]]);
    }
  });

  test.each([0, 1, 2, 3])("message %d of a BEGIN on another node: it begins again", (at) => {
    const cluster = new Cluster();
    cluster.other.server.failAfter(at, cancelled);
    expect(cluster.respond(`${run("BEGIN", "b")} | ${writes}`)).toBe("12C12C2Ct");
    expect(cluster.respond("Q ROLLBACK")).toBe("Ci");
    expect(cluster.rows).toEqual([0, 0]);
    expect(cluster.respond(`B "" b | E "" | B "" w | E "" | S | Q COMMIT`)).toBe("2C2CtCi");
    expect(cluster.rows).toEqual([1, 1]);
  });

  test("a BEGIN by itself on another node: no write of the failed transaction persists there", () => {
    const cluster = new Cluster();
    cluster.other.server.failAfter(0, cancelled);
    expect(cluster.respond(`${run("BEGIN")} | S`)).toMatch(/Ee$/);
    expect(cluster.respond(`Q ${insert(1)} | Q COMMIT`)).toBe("EeCi");
    expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
  });

  test.each([
    [`${run("SAVEPOINT a")} | S`, 0],
    [`${run("SAVEPOINT a")} | S`, 1],
    [`${run("RELEASE a")} | S`, 0],
    [`${run("RELEASE a")} | S`, 1],
    ["Q SHOW statement_timeout; SAVEPOINT a", 1],
  ])("%s on node %d: no ROLLBACK TO returns to different savepoints", (line, id) => {
    const cluster = new Cluster();
    cluster.respond(`Q BEGIN | Q SAVEPOINT a | Q ${insert(1)} | Q SAVEPOINT a | Q ${insert(2)}`);
    cluster.fixture.nodes[id]?.server.failAfter(0, cancelled);
    expect(cluster.respond(line)).toEndWith("Ee");
    expect(cluster.respond("Q ROLLBACK TO a | Q COMMIT")).toBe("EeCi");
    expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
  });

  test("a write after a SAVEPOINT of its query string, on another node: the savepoint lasts", () => {
    const cluster = new Cluster();
    cluster.respond(`Q BEGIN | Q ${insert(1)}`);
    cluster.other.server.failAfter(1, cancelled);
    expect(cluster.respond(`Q SAVEPOINT a; ${insert(2)}`)).toBe("CEe");
    expect(cluster.respond("Q ROLLBACK TO a | Q COMMIT")).toBe("CtCi");
    expect(cluster.rows).toEqual([1, 1]);
  });

  test("a node that refuses the BEGIN twice ends the session before it gets a write", () => {
    const cluster = new Cluster();
    // The error and ReadyForQuery of the first one, and two answers to Close, come before the second.
    for (const at of [0, 4]) cluster.other.server.failAfter(at, cancelled);
    cluster.respond(`Q BEGIN | ${writes}`);
    expect([cluster.fixture.ended?.kind, cluster.rows]).toEqual(["broken", [0, 0]]);
  });

  test.each([0, 1, 2, 3, 4])("message %d of two writes: the transaction fails on all", (at) => {
    for (const id of [0, 1]) {
      const cluster = new Cluster();
      // The other node has answered the BEGIN with a ReadyForQuery.
      cluster.fixture.nodes[id]?.server.failAfter(3 + id + at, cancelled);
      const before = "12C2".slice(0, id === 0 ? at : undefined);
      expect(cluster.respond(`Q BEGIN | ${writes}`)).toBe(`Ct${before}Ee`);
      expect(cluster.statuses).toBe("EE");
      expect(cluster.respond("Q COMMIT")).toBe("Ci");
      expect(cluster.rows).toEqual([0, 0]);
    }
  });
});

describe.each(["native_replication", "snapshot_isolation"] as const)("a BEGIN in %s", (mode) => {
  test.each(["Q BEGIN", `${run("BEGIN")} | S`])(
    "%s is cancelled as the client leaves: the write after it is not committed",
    (begin) => {
      const cluster = new Cluster(mode);
      const { fixture } = cluster;
      for (const { server } of fixture.nodes) server.failAfter(0, cancelled);
      cluster.send(`${begin} | ${run(insert(1))} | S`);
      fixture.session.end(clientClosed);
      expect(fixture.noted).toContain("node 0 is to cancel");
      fixture.settle();
      expect([fixture.ended, cluster.rows]).toEqual([clientClosed, [0, 0]]);
    },
  );

  const set = `${run("SET statement_timeout = '7'")} | S`;
  test.each([
    [`${run("BEGIN")} | S`, "Ei"],
    [`${run("BEGIN")} | ${set}`, "Ei"],
    [`${run("BEGIN")} | S | ${set}`, "Ei12Ci"],
  ])("%s is cancelled on the main node only: the others roll back", (line, response) => {
    const cluster = new Cluster(mode);
    cluster.main.server.failAfter(0, cancelled);
    expect([cluster.respond(line), cluster.statuses]).toEqual([response, "II"]);
  });
});

test("the other nodes run the writes before a deadlock, and none after it", () => {
  const cluster = new Cluster();
  const line = `${run(insert(1))} | ${run("UPDATE busy SET n = 1")} | ${run(insert(2))} | S`;
  expect(cluster.respond(line)).toBe("12C12Ei");
  for (const { executed } of cluster.fixture.stores) {
    expect([...executed.keys()]).toEqual([insert(0), insert(1)]);
  }
  expect(cluster.rows).toEqual([0, 0]);
});

test("nodes that fail at different executions have not changed different numbers of rows", () => {
  const cluster = new Cluster();
  cluster.respond("Q BEGIN");
  const duplicate = errorResponse({ severity: "ERROR", code: "23505", message: "duplicate" });
  cluster.other.server.failAfter(2, duplicate);
  const rows = `P w INSERT INTO t VALUES ($1) | B "" w 1 | E "" | B "" w bad | E "" | S`;
  expect(cluster.respond(rows)).toMatch(/^12C2?Ee$/);
  expect(Buffer.from(cluster.fixture.seen).toString()).not.toContain("23505");
  expect(cluster.fixture.noted).toEqual([]);
});

test("a Bind after a discarded Parse of the segment before runs the older statement on all nodes", () => {
  const cluster = new Cluster();
  cluster.respond(`P "" ${insert(1)} | S`);
  const failing = `${run("SELECT 1/0", "r")} | ${run(read)} | S`;
  expect(cluster.respond(`${failing} | B "" "" | E "" | S`)).toBe("12Ei2Ci");
  expect(cluster.rows).toEqual([1, 1]);
});

test("of many reads with a Sync each, only some are sent before the first is answered", () => {
  const cluster = new Cluster();
  cluster.respond(`P r ${read} | S`);
  cluster.send(Array.from({ length: 1000 }, () => `B "" r | E "" | S`).join(" | "));
  expect(cluster.other.server.pending / 3).toBeWithin(100, 300);
  expect(cluster.respond()).toBe("2DCi".repeat(1000));
});

describe.each(["native_replication", "snapshot_isolation"] as const)("a portal in %s", (mode) => {
  const prepared = `P r ${read} | P w ${insert(1)} | S | Q BEGIN`;

  test.each([
    ["r", "w"],
    ["w", "r"],
  ])("of %s keeps its name when %s is bound to it", (first, second) => {
    const cluster = new Cluster(mode);
    cluster.respond(`${prepared} | B p ${first} | S | Q SAVEPOINT a`);
    expect(cluster.respond(`B p ${second} | E p | S`)).toBe("Ee");
    expect(Buffer.from(cluster.fixture.seen).toString()).toContain("42P03");
    expect(cluster.respond("Q ROLLBACK TO a | E p | S | Q COMMIT")).toMatch(/^CtD?CtCi$/);
    expect(cluster.rows).toEqual(first === "w" ? [1, 1] : [0, 0]);
  });

  test("gives its name to a write for all nodes when a rollback has closed it", () => {
    const cluster = new Cluster(mode);
    cluster.respond(`${prepared} | Q SAVEPOINT a | B p r | S | Q ROLLBACK TO a`);
    expect(cluster.respond("B p w | E p | S | Q COMMIT")).toBe("2CtCi");
    expect(cluster.rows).toEqual([1, 1]);
  });
});

describe("in snapshot isolation", () => {
  /** The messages of pgpool's BEGIN and of its question for the snapshot. */
  const OWN_MESSAGES = 17;

  test.each([
    ["read", read, [1]],
    ["write", insert(1), [0, 1]],
  ])("others may commit when the nodes have their snapshots, while the %s runs", (_, sql, ids) => {
    const cluster = new Cluster("snapshot_isolation");
    const { fixture, requests } = cluster;
    cluster.send(`${run(sql)} | S`);
    const commit = requests.replication.enter("commit");
    for (const id of ids) {
      expect(commit.state).toBe("waiting");
      fixture.receive(fixture.nodes[id] as FixtureNode, OWN_MESSAGES);
    }
    expect(commit.state).toBe("inside");
    expect(fixture.nodes[ids[0] ?? 0]?.server.pending).toBeGreaterThan(0);
    requests.replication.leave(commit);
    expect(cluster.respond()).toMatch(/^12D?Ci$/);
  });

  describe.each(["Q BEGIN", run("BEGIN"), `${run("BEGIN")} | S`])("after %s", (begin) => {
    test.each([
      ["read", read, 1],
      ["write", insert(1), 0],
    ])(
      "the snapshot lock is held until all nodes have their snapshots, before the %s runs",
      (_, sql, id) => {
        for (const isFirstLast of [true, false]) {
          const cluster = new Cluster("snapshot_isolation");
          const { fixture, requests } = cluster;
          const [first, second] = [id, 1 - id].map((each) => fixture.nodes[each] as FixtureNode);
          cluster.send(`${begin} | ${run(sql)} | S`);
          const commit = requests.replication.enter("commit");
          /** Parse, Bind, Execute and Sync of the statement remain. */
          const receiveFirst = () =>
            fixture.receive(first as FixtureNode, (first?.server.pending ?? 0) - 4);
          const steps = [receiveFirst, () => fixture.receive(second as FixtureNode)];
          for (const step of isFirstLast ? steps.reverse() : steps) {
            expect(commit.state).toBe("waiting");
            step();
          }
          expect([commit.state, first?.server.pending]).toEqual(["inside", 4]);
          requests.replication.leave(commit);
          expect(cluster.respond()).toMatch(/Ct?12D?Ct$/);
        }
      },
    );

    test.each([
      ["a write", `${run(insert(1))} | S`],
      ["a Parse in front of a SET", `P w ${insert(1)} | ${run("SET statement_timeout = '7'")} | S`],
      ["a Parse that is sent apart", `P w INSERT INTO t VALUES (CURRENT_TIMESTAMP) | S`],
    ])("%s waits while another session commits", (_, work) => {
      const cluster = new Cluster("snapshot_isolation");
      const { replication } = cluster.requests;
      cluster.respond("Q INSERT INTO t VALUES (CURRENT_TIMESTAMP)");
      const commit = replication.enter("commit");
      expect(cluster.respond(`${begin} | ${work}`)).toMatch(/^((12)?Ct?)?$/);
      replication.leave(commit);
      expect(cluster.respond()).toMatch(/^[^E]*1[^E]*t$/);
    });

    test.each([
      ["write", insert(1), 1, "12Ee"],
      ["read", read, 0, "12DCEe"],
    ])("a cancel request on the node without the %s fails the transaction", (_, sql, id, end) => {
      // It ends the BEGIN, or the query for the snapshot after it.
      for (const at of [0, 7]) {
        const cluster = new Cluster("snapshot_isolation");
        cluster.fixture.nodes[id]?.server.failAfter(at, cancelled);
        expect(cluster.respond(`${begin} | ${run(sql)} | S`)).toEndWith(end);
        expect(Buffer.from(cluster.fixture.seen).toString()).toContain("57014");
        expect(cluster.statuses).toBe("EE");
        expect(cluster.respond(`Q COMMIT | Q ${insert(1)}`)).toBe("CiCi");
        expect(cluster.rows).toEqual([1, 1]);
        expect(cluster.requests.replication.enter("commit").state).toBe("inside");
      }
    });

    test("nothing runs for a client that disconnects while waiting for the snapshot lock", () => {
      const cluster = new Cluster("snapshot_isolation");
      const { fixture, requests } = cluster;
      const commit = requests.replication.enter("commit");
      cluster.respond(`${begin} | ${run(insert(1))} | S`);
      fixture.session.end(clientClosed);
      expect(fixture.ended).toEqual(clientClosed);
      requests.replication.leave(commit);
      expect(fixture.nodes.map(({ idle }) => idle)).toEqual([true, true]);
    });
  });

  test("a function that writes runs on all nodes when BEGIN READ ONLY has failed", () => {
    const cluster = new Cluster("snapshot_isolation", { write_function_list: "generate_series" });
    const [begin, call] = [
      "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
      "SELECT generate_series(1, 1)",
    ];
    cluster.respond(`Q ${call}`);
    const { nodes, statements } = cluster.fixture;
    for (const { server } of nodes) server.failAfter(0, cancelled);
    expect(cluster.respond(`Q ${begin} | ${run(read)} | ${run(call)} | S`)).toBe("Ei12DC12DCi");
    for (const { id } of nodes)
      expect(statements).toContain(`node ${id}: Execute ${call} (replicated)`);
  });

  test("no statement is sent while another session commits", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    const commit = replication.enter("commit");
    expect(cluster.respond(`Q ${read}`)).toBe("");
    replication.leave(commit);
    expect(cluster.respond()).toBe("TDCi");
  });

  test("a slow reader does not block commits", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { fixture, main } = cluster;
    fixture.clientFull(true);
    cluster.send(`${run(insert(1))} | S`);
    const commit = cluster.requests.replication.enter("commit");
    fixture.receive(main);
    expect(main.sink.paused).toBe(true);
    fixture.settle();
    expect(commit.state).toBe("inside");
  });

  test.each([
    ["a snapshot", "commit", `Q ${read}`, `Q ${read}`, "TDCi"],
    ["a commit", "snapshot", `Q BEGIN | Q ${insert(1)}`, "Q COMMIT", "Ci"],
  ] as const)(
    "a client that does not read gets no snapshot lock for %s",
    (_, use, first, second, responses) => {
      const cluster = new Cluster("snapshot_isolation");
      const { fixture, requests } = cluster;
      cluster.respond(first);
      fixture.clientFull(true);
      cluster.respond(`Q SHOW pool_version | ${second}`);
      const turn = requests.replication.enter(use);
      expect(turn.state).toBe("inside");
      requests.replication.leave(turn);
      fixture.clientFull(false);
      expect(cluster.respond()).toBe(responses);
    },
  );

  test("the snapshot lock is released even if a notice filled the client's socket during the wait", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { fixture, requests } = cluster;
    const commit = requests.replication.enter("commit");
    cluster.send(`Q ${read}`);
    fixture.clientFull(true);
    fixture.session.sendAsync(
      noticeResponse({ severity: "NOTICE", code: "00000", message: "news" }),
    );
    requests.replication.leave(commit);
    fixture.settle();
    expect(requests.replication.enter("commit").state).toBe("inside");
  });

  test("a commit releases the snapshot lock even if its responses fill the client's socket", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { fixture, requests, main, other } = cluster;
    cluster.respond(`Q BEGIN | Q ${insert(1)}`);
    cluster.send(`${run("COMMIT")} | S`);
    fixture.clientFull(true);
    fixture.receive(other);
    fixture.receive(main, 1);
    fixture.settle();
    expect(requests.replication.enter("snapshot").state).toBe("inside");
  });

  test("a statement after a SET of its segment is not parsed before its snapshots", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    cluster.respond(`${run("SET statement_timeout = '7'")} | H`);
    const commit = replication.enter("commit");
    expect(cluster.respond(`P "" ${insert(1)} | H`)).toBe("");
    replication.leave(commit);
    expect(cluster.respond(`B "" "" | E "" | S`)).toBe("12Ci");
  });

  test("a write that is parsed together with a SET waits for the snapshot lock", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    const commit = replication.enter("commit");
    expect(cluster.respond(`${run("SET statement_timeout = '7'")} | P "" ${insert(1)} | H`)).toBe(
      "",
    );
    replication.leave(commit);
    expect(cluster.respond(`B "" "" | E "" | S`)).toBe("12C12Ci");
  });

  test("a transaction that reads and then writes takes all its snapshots under one lock", () => {
    const cluster = new Cluster("snapshot_isolation");
    cluster.respond(`${run(read)} | H`);
    expect(cluster.statuses).toBe("TT");
    const { replication } = cluster.requests;
    replication.enter("commit");
    expect(cluster.respond(`${run(insert(1))} | S`)).toBe("12Ci");
  });

  test.each(["COMMIT", "ROLLBACK"])(
    "the transaction after %s AND CHAIN acquires the snapshot lock again",
    (end) => {
      const cluster = new Cluster("snapshot_isolation");
      cluster.respond(`Q BEGIN | Q ${read} | Q ${end} AND CHAIN`);
      const { replication } = cluster.requests;
      const commit = replication.enter("commit");
      expect(cluster.respond(`Q ${insert(1)}`)).toBe("");
      replication.leave(commit);
      expect(cluster.respond()).toBe("Ct");
    },
  );

  test("a session ends with no pending response, though nothing has followed its snapshot", () => {
    const cluster = new Cluster("snapshot_isolation");
    cluster.respond("Q BEGIN");
    cluster.send(`P "" ${read} | X`);
    expect(cluster.fixture.ended).toBeUndefined();
    cluster.respond();
    expect(cluster.fixture.ended?.kind).toBe("terminate");
    expect(cluster.fixture.nodes.map(({ link }) => link.busy)).toEqual([false, false]);
  });
});

describe.each(["native_replication", "snapshot_isolation"] as const)(
  "in %s a cancel request hits an internal message before",
  (mode) => {
    const timed = "INSERT INTO t VALUES (CURRENT_TIMESTAMP)";
    const works = [
      [`Q ${insert(1)}`, 1],
      [`Q ${timed}`, 1],
      [`Q ${read}`, 0],
      [`${run(insert(1))} | S`, 1],
      [`${run(read)} | S`, 0],
      [`${run(read)} | ${run(insert(1))} | S`, 1],
      [`${run(insert(1))} | ${run(insert(2))} | S`, 2],
    ] as const;

    /** Cancels each answer of each node in turn that comes before the one to the client's first message. */
    function check(begin: string, work: string, rows: number, ownAnswers: number): void {
      for (const id of [0, 1]) {
        for (let at = 0; at < ownAnswers; at++) {
          const cluster = new Cluster(mode);
          const { fixture } = cluster;
          if (begin !== "") cluster.respond(begin);
          fixture.nodes[id]?.server.failAfter(at, cancelled);
          const received = cluster.respond(work);
          const place = `answer ${at} of node ${id}: ${received}`;
          const text = Buffer.from(fixture.seen).toString();
          const hasFailed = received.includes("E");
          const status = begin === "" ? "i" : hasFailed ? "e" : "t";
          expect(fixture.ended, place).toBeUndefined();
          expect(received, place).toMatch(
            new RegExp(`^[12TDC]*${hasFailed ? "E" : "C"}${status}$`),
          );
          expect(text.includes("57014"), place).toBe(hasFailed);
          expect(cluster.statuses, place).toBe(status.toUpperCase().repeat(2));
          if (!hasFailed) continue;
          if (begin !== "") expect(cluster.respond("Q COMMIT"), place).toBe("Ci");
          expect(cluster.rows, place).toEqual([0, 0]);
          expect(cluster.respond(work), place).toEndWith("Ci");
          expect(cluster.rows, place).toEqual([rows, rows]);
          expect(cluster.requests.replication.enter("commit").state, place).toBe("inside");
        }
      }
    }

    test.each(works)("%s, in its own transaction", (work, rows) => {
      check("", work, rows, mode === "snapshot_isolation" ? 16 : 7);
    });

    if (mode === "snapshot_isolation") {
      test.each(works)("%s, after an answered BEGIN", (work, rows) => {
        check("Q BEGIN", work, rows, 8);
      });

      test.each([0, 1])("a query string that commits, on node %d: no node runs it", (id) => {
        const cluster = new Cluster(mode);
        cluster.respond("Q BEGIN");
        cluster.fixture.nodes[id]?.server.failAfter(2, cancelled);
        expect(cluster.respond(`Q ${insert(1)}; COMMIT`)).toBe("Ee");
        expect([cluster.statuses, cluster.rows]).toEqual(["EE", [0, 0]]);
      });
    }

    test.each([0, 1])("a write whose client leaves, on node %d: no node commits it", (id) => {
      const cluster = new Cluster(mode);
      cluster.fixture.nodes[id]?.server.failAfter(0, cancelled);
      cluster.send(`Q ${insert(1)}`);
      cluster.fixture.session.end(clientClosed);
      cluster.fixture.settle();
      expect([cluster.fixture.ended, cluster.rows]).toEqual([clientClosed, [0, 0]]);
    });
  },
);

test("in native replication a serializable transaction that has written reads without the other node", () => {
  const cluster = new Cluster();
  cluster.respond(`Q BEGIN ISOLATION LEVEL SERIALIZABLE | ${run(insert(1))} | S`);
  cluster.send(`${run(read)} | S`);
  expect([cluster.main.idle, cluster.other.idle]).toEqual([false, true]);
});
