/**
 * In replication modes, a BEGIN, a savepoint or a SET goes to the nodes with the statement after
 * it. A cancel request may end it on any node.
 */
import { describe, expect, test } from "bun:test";
import { Cluster, cancelled, insert, read, run } from "./replicating_pair.ts";

const works = [`Q ${insert(1)}`, `${run(insert(1))} | S`, `Q ${read}`, `${run(read)} | S`];
const saved = `Q BEGIN | Q SAVEPOINT a | Q ${insert(2)} | Q SAVEPOINT a | Q ${insert(3)}`;

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  /** Each row has the answers of a node to the leading statements that a cancel request can replace. */
  test.each([
    ["", "Q BEGIN | Q SAVEPOINT a", [0, 2, 3, 4, 6, 7]],
    [saved, "Q SAVEPOINT a", [0]],
    [saved, "Q RELEASE a | Q SAVEPOINT a", [0, 2]],
    [saved, run("SAVEPOINT a"), [0, 1]],
    [saved, run("RELEASE a"), [0, 1]],
    [saved, run("SET statement_timeout = '7'"), [0, 1]],
  ])("%# a cancelled %2$s fails the transaction on all nodes", (before, lead, places) => {
    for (const work of works.filter((each) => lead.startsWith("Q") || !each.startsWith("Q"))) {
      for (const [id, at] of places.flatMap((at) => [[0, at] as const, [1, at] as const])) {
        const cluster = new Cluster(mode);
        if (before !== "") cluster.respond(before);
        const { fixture } = cluster;
        fixture.nodes[id]?.server.failAfter(at, cancelled);
        const received = cluster.respond(`${lead} | ${work}`);
        const place = `${work}, answer ${at} of node ${id}: ${received}`;
        expect([received.slice(-2), cluster.statuses], place).toEqual(["Ee", "EE"]);
        expect(Buffer.from(fixture.seen).toString(), place).toContain("57014");
        cluster.respond(`Q ${insert(4)} | Q ROLLBACK TO a | Q COMMIT`);
        const [rows, others] = cluster.rows;
        expect([fixture.ended, cluster.statuses, others], place).toEqual([undefined, "II", rows]);
      }
    }
  });

  test.each(works)("a cancelled BEGIN before a Query commits nothing of it, nor of %s", (work) => {
    for (const id of [0, 1]) {
      const cluster = new Cluster(mode);
      cluster.fixture.nodes[id]?.server.failAfter(2, cancelled);
      expect(cluster.respond(`Q BEGIN | Q ${insert(1)} | ${work} | Q COMMIT`)).toBe("CtEeEeCi");
      expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
    }
  });

  const [begin, savepoint, set] = ["BEGIN", "SAVEPOINT a", "SET statement_timeout = '7'"].map(
    (sql) => run(sql),
  );
  describe.each([run(insert(1)), run(read), run("SAVEPOINT b")])("before %s", (work) => {
    test.each([
      ["", `${begin} | ${savepoint} | ${set}`],
      ["", `Q BEGIN | ${set} | ${savepoint}`],
      [saved, `${run("RELEASE a")} | ${savepoint} | ${set}`],
    ])(
      "%# a cancel request among several statements leaves the nodes consistent",
      (before, lead) => {
        for (const id of [0, 1]) {
          for (const how of ["failAfter", "failAfterResponse"] as const) {
            for (const at of how === "failAfter" ? [0, 3, 4, 6, 7] : [2, 5, 8]) {
              const cluster = new Cluster(mode);
              const { fixture, main, other } = cluster;
              if (before !== "") cluster.respond(before);
              fixture.nodes[id]?.server[how](at, cancelled);
              const received = cluster.respond(`${lead} | ${work} | S`);
              const place = `${how} ${at} on node ${id}: ${received}`;
              expect(`${received} ${cluster.statuses}`, place).toMatch(/^(Ei II|[^E]*Ee EE)$/);
              expect(other.server.sql.depth, place).toBe(main.server.sql.depth);
              cluster.respond("Q ROLLBACK TO a | Q COMMIT");
              expect(other.server.sql.settings, place).toEqual(main.server.sql.settings);
              const [rows, others] = cluster.rows;
              expect([fixture.ended, cluster.statuses, others], place).toEqual([
                undefined,
                "II",
                rows,
              ]);
            }
          }
        }
      },
    );
  });

  test("a savepoint survives the error of the statement after it, and no snapshot is taken", () => {
    const cluster = new Cluster(mode);
    const line = `${begin} | ${savepoint} | ${run("RELEASE b")} | ${run(insert(1))} | S`;
    expect(cluster.respond(`${line} | Q ROLLBACK TO a`)).toBe("12C12C12EeCt");
    const { group, executor } = cluster.requests;
    expect([group.hasSnapshot, executor.hasSavepoint("a")]).toEqual([false, true]);
  });

  test("a second cancel request leaves no node outside the failed transaction", () => {
    const cluster = new Cluster(mode);
    cluster.respond(saved);
    // The answers to the SAVEPOINT, to pgpool's ROLLBACK and to two Close messages come before the Parse of its BEGIN.
    for (const at of [0, 12]) cluster.other.server.failAfter(at, cancelled);
    expect(cluster.respond(`Q SAVEPOINT a | Q ${read}`)).toEndWith("Ee");
    expect(cluster.statuses).toBe("EE");
  });

  test("the node without the read after a BEGIN gets a Sync", () => {
    const cluster = new Cluster(mode);
    const { main } = cluster;
    const { feed } = main.server;
    let last: number | undefined;
    main.server.feed = (bytes) => {
      last = bytes.at(-5);
      feed.call(main.server, bytes);
    };
    expect(cluster.respond(`Q BEGIN | Q ${read}`)).toBe("CtTDCt");
    expect(String.fromCharCode(last ?? 0)).toBe("S");
  });

  test("a RELEASE of an unknown savepoint has its own error", () => {
    const cluster = new Cluster(mode);
    cluster.respond(saved);
    expect(cluster.respond(`Q RELEASE b | Q ${read} | Q ROLLBACK TO a`)).toBe("EeEeCt");
  });

  test.each(works)("a cancelled DISCARD ALL has its own error, and %s runs after it", (work) => {
    const cluster = new Cluster(mode);
    cluster.respond("Q DISCARD ALL");
    for (const { server } of cluster.fixture.nodes) server.failAfter(0, cancelled);
    expect(cluster.respond(`Q DISCARD ALL | ${work}`)).toMatch(/^Ei[^E]*Ci$/);
    expect(cluster.fixture.ended).toBeUndefined();
  });

  test("a DISCARD ALL reports the parameters that it has changed before its ReadyForQuery", () => {
    const cluster = new Cluster(mode);
    cluster.respond("Q DISCARD ALL | Q SET application_name = 'app'");
    expect(cluster.respond(`Q DISCARD ALL | Q ${read}`)).toBe("CSiTDCi");
  });
});

test.each([
  [`${run("SAVEPOINT b")} | ${run(insert(1))} | S`, 4],
  [`Q ${insert(1)}`, 2],
])("no ROLLBACK TO succeeds when only one node has taken its snapshot for %s", (work, at) => {
  for (const id of [0, 1]) {
    const cluster = new Cluster("snapshot_isolation");
    cluster.respond("Q BEGIN | Q SAVEPOINT a");
    cluster.fixture.nodes[id]?.server.failAfter(at, cancelled);
    expect(cluster.respond(`${work} | Q ROLLBACK TO a`)).toEndWith("EeEe");
  }
});

test.each(["native_replication", "snapshot_isolation"] as const)(
  "in %s a statement that is parsed among the leading ones runs on all nodes after the Parse of a read",
  (mode) => {
    const cluster = new Cluster(mode);
    const lead = `${run("BEGIN")} | P s SET work_mem = '7' | ${run("SET work_mem = '8'")}`;
    expect(cluster.respond(`${lead} | P r ${read} | B "" s | E "" | S`)).toEndWith("2Ct");
    cluster.respond("Q COMMIT");
    expect(cluster.other.server.sql.settings).toEqual(cluster.main.server.sql.settings);
  },
);

describe("the first read above READ COMMITTED in native replication, after leading statements", () => {
  const begin = "Q BEGIN ISOLATION LEVEL SERIALIZABLE | Q SAVEPOINT a";
  const line = `${run("SET work_mem = '7'")} | ${run("SET work_mem = '8'")} | ${run(read)} | S`;
  const cancelledOn = (...ids: readonly number[]): Cluster => {
    const cluster = new Cluster();
    cluster.respond(begin);
    for (const id of ids) cluster.fixture.nodes[id]?.server.failAfter(1, cancelled);
    expect(cluster.respond(line)).toEndWith("Ee");
    return cluster;
  };

  test.each([0, 1])("no ROLLBACK TO succeeds when only node %d lacks its snapshot", (id) => {
    expect(cancelledOn(id).respond("Q ROLLBACK TO a")).toBe("Ee");
  });

  test("when they fail on all nodes, the next read shares its snapshot", () => {
    const cluster = cancelledOn(0, 1);
    expect(cluster.respond("Q ROLLBACK TO a")).toBe("Ct");
    expect(cluster.requests.group.lacksSnapshots).toBe(true);
  });
});

test("no snapshot is taken when the SET between a savepoint and a write fails", () => {
  const cluster = new Cluster("snapshot_isolation");
  const steps = ["BEGIN", "SAVEPOINT a", "SET LOCAL missing TO DEFAULT", "DELETE FROM t"];
  const line = steps.map((sql) => run(sql)).join(" | ");
  expect(cluster.respond(`${line} | S | Q ROLLBACK TO a`)).toMatch(/^12C12C[12]*EeCt$/);
  expect(cluster.requests.group.hasSnapshot).toBe(false);
});

test("all nodes get a query before a new isolation level after a read and leading statements", () => {
  const cluster = new Cluster();
  cluster.respond(`Q BEGIN ISOLATION LEVEL READ COMMITTED | Q ${read}`);
  const level = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE";
  const steps = ["SAVEPOINT a", "RELEASE a", "SET work_mem = '7'", level];
  const received = cluster.respond(`${steps.map((sql) => run(sql)).join(" | ")} | S`);
  expect([received, cluster.statuses, cluster.fixture.ended]).toEqual([
    "12C12C12C12Ee",
    "EE",
    undefined,
  ]);
  expect(cluster.requests.router.transaction.hasSingleNodeRead).toBe(false);
});
