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
} from "../../../proxy/session/replication/extended/batch_rules.ts";
import { Cluster, cancelled, insert, left, read, run } from "../replicating_pair.ts";
import type { StageNode } from "../stage.ts";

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
  const textOf = (sql: string) => ({ sql, facts: router.facts(sql) });
  const [a, b] = [textOf(first), textOf(next)];
  const isLed = areLeading([a], group) && mayFollowLeading(a, b, group);
  expect(isLed || mayFollow(a, b, group.members.slice(1), group)).toBe(follows);
});

describe("a cancel request ends one message on one node", () => {
  const writes = `${run(insert(1), "w")} | B "" w | E "" | S`;

  test.each([0, 1, 2])("message %d of a BEGIN where the write runs first: nothing runs", (at) => {
    const cluster = new Cluster();
    cluster.main.server.failAfter(at, cancelled);
    const told = cluster.answer(`${run("BEGIN")} | ${writes}`);
    expect(told).toBe(`${"12".slice(0, at)}Ei`);
    expect(cluster.stage.stores.map(({ executed }) => executed.size)).toEqual([1, 1]);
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
    for (const [id, [work, answer, rows]] of works.entries()) {
      const cluster = new Cluster();
      cluster.stage.nodes[id]?.server.failAfter(at, cancelled);
      expect(cluster.answer(`${begin} | ${work}`)).toBe(`${before}Ei${answer}`);
      expect([cluster.statuses, cluster.rows]).toEqual(["II", [rows, rows]]);
    }
  });

  test.each([0, 1, 2, 3])("message %d of a BEGIN on another node: it begins again", (at) => {
    const cluster = new Cluster();
    cluster.other.server.failAfter(at, cancelled);
    expect(cluster.answer(`${run("BEGIN", "b")} | ${writes}`)).toBe("12C12C2Ct");
    expect(cluster.answer("Q ROLLBACK")).toBe("Ci");
    expect(cluster.rows).toEqual([0, 0]);
    expect(cluster.answer(`B "" b | E "" | B "" w | E "" | S | Q COMMIT`)).toBe("2C2CtCi");
    expect(cluster.rows).toEqual([1, 1]);
  });

  test("a BEGIN by itself on another node: no write of the failed transaction persists there", () => {
    const cluster = new Cluster();
    cluster.other.server.failAfter(0, cancelled);
    expect(cluster.answer(`${run("BEGIN")} | S`)).toMatch(/Ee$/);
    expect(cluster.answer(`Q ${insert(1)} | Q COMMIT`)).toBe("EeCi");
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
    cluster.answer(`Q BEGIN | Q SAVEPOINT a | Q ${insert(1)} | Q SAVEPOINT a | Q ${insert(2)}`);
    cluster.stage.nodes[id]?.server.failAfter(0, cancelled);
    expect(cluster.answer(line)).toEndWith("Ee");
    expect(cluster.answer("Q ROLLBACK TO a | Q COMMIT")).toBe("EeCi");
    expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
  });

  test("a write after a SAVEPOINT of its query string, on another node: the savepoint lasts", () => {
    const cluster = new Cluster();
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.other.server.failAfter(1, cancelled);
    expect(cluster.answer(`Q SAVEPOINT a; ${insert(2)}`)).toBe("CEe");
    expect(cluster.answer("Q ROLLBACK TO a | Q COMMIT")).toBe("CtCi");
    expect(cluster.rows).toEqual([1, 1]);
  });

  test("a node that refuses the BEGIN twice ends the session before it gets a write", () => {
    const cluster = new Cluster();
    // The error and ReadyForQuery of the first one, and two answers to Close, come before the second.
    for (const at of [0, 4]) cluster.other.server.failAfter(at, cancelled);
    cluster.answer(`Q BEGIN | ${writes}`);
    expect([cluster.stage.ended?.kind, cluster.rows]).toEqual(["broken", [0, 0]]);
  });

  test.each([0, 1, 2, 3, 4])("message %d of two writes: the transaction fails on all", (at) => {
    for (const id of [0, 1]) {
      const cluster = new Cluster();
      // The other node has answered the BEGIN with a ReadyForQuery.
      cluster.stage.nodes[id]?.server.failAfter(3 + id + at, cancelled);
      const before = "12C2".slice(0, id === 0 ? at : undefined);
      expect(cluster.answer(`Q BEGIN | ${writes}`)).toBe(`Ct${before}Ee`);
      expect(cluster.statuses).toBe("EE");
      expect(cluster.answer("Q COMMIT")).toBe("Ci");
      expect(cluster.rows).toEqual([0, 0]);
    }
  });
});

describe.each(["native_replication", "snapshot_isolation"] as const)("a BEGIN in %s", (mode) => {
  test.each(["Q BEGIN", `${run("BEGIN")} | S`])(
    "%s is cancelled as the client leaves: the write after it is not committed",
    (begin) => {
      const cluster = new Cluster(mode);
      const { stage } = cluster;
      for (const { server } of stage.nodes) server.failAfter(0, cancelled);
      cluster.say(`${begin} | ${run(insert(1))} | S`);
      stage.session.end(left);
      expect(stage.noted).toContain("node 0 is to cancel");
      stage.settle();
      expect([stage.ended, cluster.rows]).toEqual([left, [0, 0]]);
    },
  );

  const set = `${run("SET statement_timeout = '7'")} | S`;
  test.each([
    [`${run("BEGIN")} | S`, "Ei"],
    [`${run("BEGIN")} | ${set}`, "Ei"],
    [`${run("BEGIN")} | S | ${set}`, "Ei12Ci"],
  ])("%s is cancelled on the main node only: the others roll back", (line, answer) => {
    const cluster = new Cluster(mode);
    cluster.main.server.failAfter(0, cancelled);
    expect([cluster.answer(line), cluster.statuses]).toEqual([answer, "II"]);
  });
});

test("the other nodes run the writes before a deadlock, and none after it", () => {
  const cluster = new Cluster();
  const line = `${run(insert(1))} | ${run("UPDATE busy SET n = 1")} | ${run(insert(2))} | S`;
  expect(cluster.answer(line)).toBe("12C12Ei");
  for (const { executed } of cluster.stage.stores) {
    expect([...executed.keys()]).toEqual([insert(0), insert(1)]);
  }
  expect(cluster.rows).toEqual([0, 0]);
});

test("nodes that fail at different executions have not changed different numbers of rows", () => {
  const cluster = new Cluster();
  cluster.answer("Q BEGIN");
  const duplicate = errorResponse({ severity: "ERROR", code: "23505", message: "duplicate" });
  cluster.other.server.failAfter(2, duplicate);
  const rows = `P w INSERT INTO t VALUES ($1) | B "" w 1 | E "" | B "" w bad | E "" | S`;
  expect(cluster.answer(rows)).toMatch(/^12C2?Ee$/);
  expect(Buffer.from(cluster.stage.seen).toString()).not.toContain("23505");
  expect(cluster.stage.noted).toEqual([]);
});

test("a Bind after a discarded Parse of the segment before runs the older statement on all nodes", () => {
  const cluster = new Cluster();
  cluster.answer(`P "" ${insert(1)} | S`);
  const failing = `${run("SELECT 1/0", "r")} | ${run(read)} | S`;
  expect(cluster.answer(`${failing} | B "" "" | E "" | S`)).toBe("12Ei2Ci");
  expect(cluster.rows).toEqual([1, 1]);
});

test("of many reads with a Sync each, only some are sent before the first is answered", () => {
  const cluster = new Cluster();
  cluster.answer(`P r ${read} | S`);
  cluster.say(Array.from({ length: 1000 }, () => `B "" r | E "" | S`).join(" | "));
  expect(cluster.other.server.pending / 3).toBeWithin(100, 300);
  expect(cluster.answer()).toBe("2DCi".repeat(1000));
});

describe.each(["native_replication", "snapshot_isolation"] as const)("a portal in %s", (mode) => {
  const prepared = `P r ${read} | P w ${insert(1)} | S | Q BEGIN`;

  test.each([
    ["r", "w"],
    ["w", "r"],
  ])("of %s keeps its name when %s is bound to it", (first, second) => {
    const cluster = new Cluster(mode);
    cluster.answer(`${prepared} | B p ${first} | S | Q SAVEPOINT a`);
    expect(cluster.answer(`B p ${second} | E p | S`)).toBe("Ee");
    expect(Buffer.from(cluster.stage.seen).toString()).toContain("42P03");
    expect(cluster.answer("Q ROLLBACK TO a | E p | S | Q COMMIT")).toMatch(/^CtD?CtCi$/);
    expect(cluster.rows).toEqual(first === "w" ? [1, 1] : [0, 0]);
  });

  test("gives its name to a write for all nodes when a rollback has closed it", () => {
    const cluster = new Cluster(mode);
    cluster.answer(`${prepared} | Q SAVEPOINT a | B p r | S | Q ROLLBACK TO a`);
    expect(cluster.answer("B p w | E p | S | Q COMMIT")).toBe("2CtCi");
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
    const { stage, requests } = cluster;
    cluster.say(`${run(sql)} | S`);
    const commit = requests.replication.enter("commit");
    for (const id of ids) {
      expect(commit.state).toBe("waiting");
      stage.hear(stage.nodes[id] as StageNode, OWN_MESSAGES);
    }
    expect(commit.state).toBe("inside");
    expect(stage.nodes[ids[0] ?? 0]?.server.pending).toBeGreaterThan(0);
    requests.replication.leave(commit);
    expect(cluster.answer()).toMatch(/^12D?Ci$/);
  });

  describe.each(["Q BEGIN", run("BEGIN"), `${run("BEGIN")} | S`])("after %s", (begin) => {
    test.each([
      ["read", read, 1],
      ["write", insert(1), 0],
    ])("the snapshot lock is held until all nodes have their snapshots, before the %s runs", (_, sql, id) => {
      for (const isFirstLast of [true, false]) {
        const cluster = new Cluster("snapshot_isolation");
        const { stage, requests } = cluster;
        const [first, second] = [id, 1 - id].map((each) => stage.nodes[each] as StageNode);
        cluster.say(`${begin} | ${run(sql)} | S`);
        const commit = requests.replication.enter("commit");
        /** Parse, Bind, Execute and Sync of the statement remain. */
        const hearFirst = () => stage.hear(first as StageNode, (first?.server.pending ?? 0) - 4);
        const steps = [hearFirst, () => stage.hear(second as StageNode)];
        for (const step of isFirstLast ? steps.reverse() : steps) {
          expect(commit.state).toBe("waiting");
          step();
        }
        expect([commit.state, first?.server.pending]).toEqual(["inside", 4]);
        requests.replication.leave(commit);
        expect(cluster.answer()).toMatch(/Ct?12D?Ct$/);
      }
    });

    test.each([
      ["a write", `${run(insert(1))} | S`],
      ["a Parse in front of a SET", `P w ${insert(1)} | ${run("SET statement_timeout = '7'")} | S`],
      ["a Parse that is sent apart", `P w INSERT INTO t VALUES (CURRENT_TIMESTAMP) | S`],
    ])("%s waits while another session commits", (_, work) => {
      const cluster = new Cluster("snapshot_isolation");
      const { replication } = cluster.requests;
      cluster.answer("Q INSERT INTO t VALUES (CURRENT_TIMESTAMP)");
      const commit = replication.enter("commit");
      expect(cluster.answer(`${begin} | ${work}`)).toMatch(/^((12)?Ct?)?$/);
      replication.leave(commit);
      expect(cluster.answer()).toMatch(/^[^E]*1[^E]*t$/);
    });

    test.each([
      ["write", insert(1), 1, "12Ee"],
      ["read", read, 0, "12DCEe"],
    ])("a cancel request on the node without the %s fails the transaction", (_, sql, id, end) => {
      // It ends the BEGIN, or the query for the snapshot behind it.
      for (const at of [0, 7]) {
        const cluster = new Cluster("snapshot_isolation");
        cluster.stage.nodes[id]?.server.failAfter(at, cancelled);
        expect(cluster.answer(`${begin} | ${run(sql)} | S`)).toEndWith(end);
        expect(Buffer.from(cluster.stage.seen).toString()).toContain("57014");
        expect(cluster.statuses).toBe("EE");
        expect(cluster.answer(`Q COMMIT | Q ${insert(1)}`)).toBe("CiCi");
        expect(cluster.rows).toEqual([1, 1]);
        expect(cluster.requests.replication.enter("commit").state).toBe("inside");
      }
    });

    test("nothing runs for a client that disconnects while waiting for the snapshot lock", () => {
      const cluster = new Cluster("snapshot_isolation");
      const { stage, requests } = cluster;
      const commit = requests.replication.enter("commit");
      cluster.answer(`${begin} | ${run(insert(1))} | S`);
      stage.session.end(left);
      expect(stage.ended).toEqual(left);
      requests.replication.leave(commit);
      expect(stage.nodes.map(({ idle }) => idle)).toEqual([true, true]);
    });
  });

  test("a function that writes runs on all nodes when BEGIN READ ONLY has failed", () => {
    const cluster = new Cluster("snapshot_isolation", { write_function_list: "generate_series" });
    const [begin, call] = [
      "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
      "SELECT generate_series(1, 1)",
    ];
    cluster.answer(`Q ${call}`);
    const { nodes, statements } = cluster.stage;
    for (const { server } of nodes) server.failAfter(0, cancelled);
    expect(cluster.answer(`Q ${begin} | ${run(read)} | ${run(call)} | S`)).toBe("Ei12DC12DCi");
    for (const { id } of nodes)
      expect(statements).toContain(`node ${id}: Execute ${call} (replicated)`);
  });

  test("no statement is sent while another session commits", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    const commit = replication.enter("commit");
    expect(cluster.answer(`Q ${read}`)).toBe("");
    replication.leave(commit);
    expect(cluster.answer()).toBe("TDCi");
  });

  test("a slow reader does not block commits", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { stage, main } = cluster;
    stage.clientFull(true);
    cluster.say(`${run(insert(1))} | S`);
    const commit = cluster.requests.replication.enter("commit");
    stage.hear(main);
    expect(main.sink.paused).toBe(true);
    stage.settle();
    expect(commit.state).toBe("inside");
  });

  test.each([
    ["a snapshot", "commit", `Q ${read}`, `Q ${read}`, "TDCi"],
    ["a commit", "snapshot", `Q BEGIN | Q ${insert(1)}`, "Q COMMIT", "Ci"],
  ] as const)(
    "a client that does not read gets no snapshot lock for %s",
    (_, use, first, second, answers) => {
      const cluster = new Cluster("snapshot_isolation");
      const { stage, requests } = cluster;
      cluster.answer(first);
      stage.clientFull(true);
      cluster.answer(`Q SHOW pool_version | ${second}`);
      const turn = requests.replication.enter(use);
      expect(turn.state).toBe("inside");
      requests.replication.leave(turn);
      stage.clientFull(false);
      expect(cluster.answer()).toBe(answers);
    },
  );

  test("the snapshot lock is released even if a notice filled the client's socket during the wait", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { stage, requests } = cluster;
    const commit = requests.replication.enter("commit");
    cluster.say(`Q ${read}`);
    stage.clientFull(true);
    stage.session.aside(noticeResponse({ severity: "NOTICE", code: "00000", message: "news" }));
    requests.replication.leave(commit);
    stage.settle();
    expect(requests.replication.enter("commit").state).toBe("inside");
  });

  test("a commit releases the snapshot lock even if its responses fill the client's socket", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { stage, requests, main, other } = cluster;
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.say(`${run("COMMIT")} | S`);
    stage.clientFull(true);
    stage.hear(other);
    stage.hear(main, 1);
    stage.settle();
    expect(requests.replication.enter("snapshot").state).toBe("inside");
  });

  test("a statement after a SET of its segment is not parsed before its snapshots", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    cluster.answer(`${run("SET statement_timeout = '7'")} | H`);
    const commit = replication.enter("commit");
    expect(cluster.answer(`P "" ${insert(1)} | H`)).toBe("");
    replication.leave(commit);
    expect(cluster.answer(`B "" "" | E "" | S`)).toBe("12Ci");
  });

  test("a write that is parsed together with a SET waits for the snapshot lock", () => {
    const cluster = new Cluster("snapshot_isolation");
    const { replication } = cluster.requests;
    const commit = replication.enter("commit");
    expect(cluster.answer(`${run("SET statement_timeout = '7'")} | P "" ${insert(1)} | H`)).toBe(
      "",
    );
    replication.leave(commit);
    expect(cluster.answer(`B "" "" | E "" | S`)).toBe("12C12Ci");
  });

  test("a transaction that reads and then writes takes all its snapshots under one lock", () => {
    const cluster = new Cluster("snapshot_isolation");
    cluster.answer(`${run(read)} | H`);
    expect(cluster.statuses).toBe("TT");
    const { replication } = cluster.requests;
    replication.enter("commit");
    expect(cluster.answer(`${run(insert(1))} | S`)).toBe("12Ci");
  });

  test.each(["COMMIT", "ROLLBACK"])(
    "the transaction after %s AND CHAIN acquires the snapshot lock again",
    (end) => {
      const cluster = new Cluster("snapshot_isolation");
      cluster.answer(`Q BEGIN | Q ${read} | Q ${end} AND CHAIN`);
      const { replication } = cluster.requests;
      const commit = replication.enter("commit");
      expect(cluster.answer(`Q ${insert(1)}`)).toBe("");
      replication.leave(commit);
      expect(cluster.answer()).toBe("Ct");
    },
  );

  test("a session ends with no pending response, though nothing has followed its snapshot", () => {
    const cluster = new Cluster("snapshot_isolation");
    cluster.answer("Q BEGIN");
    cluster.say(`P "" ${read} | X`);
    expect(cluster.stage.ended).toBeUndefined();
    cluster.answer();
    expect(cluster.stage.ended?.kind).toBe("terminate");
    expect(cluster.stage.nodes.map(({ link }) => link.busy)).toEqual([false, false]);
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
          const { stage } = cluster;
          if (begin !== "") cluster.answer(begin);
          stage.nodes[id]?.server.failAfter(at, cancelled);
          const told = cluster.answer(work);
          const place = `answer ${at} of node ${id}: ${told}`;
          const text = Buffer.from(stage.seen).toString();
          const hasFailed = told.includes("E");
          const status = begin === "" ? "i" : hasFailed ? "e" : "t";
          expect(stage.ended, place).toBeUndefined();
          expect(told, place).toMatch(new RegExp(`^[12TDC]*${hasFailed ? "E" : "C"}${status}$`));
          expect(text.includes("57014"), place).toBe(hasFailed);
          expect(cluster.statuses, place).toBe(status.toUpperCase().repeat(2));
          if (!hasFailed) continue;
          if (begin !== "") expect(cluster.answer("Q COMMIT"), place).toBe("Ci");
          expect(cluster.rows, place).toEqual([0, 0]);
          expect(cluster.answer(work), place).toEndWith("Ci");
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
        cluster.answer("Q BEGIN");
        cluster.stage.nodes[id]?.server.failAfter(2, cancelled);
        expect(cluster.answer(`Q ${insert(1)}; COMMIT`)).toBe("Ee");
        expect([cluster.statuses, cluster.rows]).toEqual(["EE", [0, 0]]);
      });
    }

    test.each([0, 1])("a write whose client leaves, on node %d: no node commits it", (id) => {
      const cluster = new Cluster(mode);
      cluster.stage.nodes[id]?.server.failAfter(0, cancelled);
      cluster.say(`Q ${insert(1)}`);
      cluster.stage.session.end(left);
      cluster.stage.settle();
      expect([cluster.stage.ended, cluster.rows]).toEqual([left, [0, 0]]);
    });
  },
);

test("in native replication a serializable transaction that has written reads without the other node", () => {
  const cluster = new Cluster();
  cluster.answer(`Q BEGIN ISOLATION LEVEL SERIALIZABLE | ${run(insert(1))} | S`);
  cluster.say(`${run(read)} | S`);
  expect([cluster.main.idle, cluster.other.idle]).toEqual([false, true]);
});
