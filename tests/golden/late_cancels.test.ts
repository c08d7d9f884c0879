/**
 * In replication modes, a cancel request ends a message that the server has answered already, as
 * happens while it logs the duration. The server then discards everything up to a Sync, a Query
 * too.
 */
import { describe, expect, test } from "bun:test";
import { Cluster, cancelled, insert, run } from "./replicating_pair.ts";
import type { StageNode } from "./stage.ts";

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  /** Parse, Bind and Execute of pgpool's BEGIN, and those of its query for the snapshot. */
  const opening = mode === "snapshot_isolation" ? 6 : 3;

  test.each([0, 1])("an internal Parse before a Query on node %d: the Query fails", (id) => {
    const cluster = new Cluster(mode);
    // The nodes need a statement of this name for the DEALLOCATE.
    cluster.answer("P s SHOW pool_version | S");
    const query = `Q ${insert(1)}; DEALLOCATE s`;
    cluster.stage.nodes[id]?.server.failBehind(opening, cancelled);
    expect(cluster.answer(query)).toEndWith("Ei");
    expect(Buffer.from(cluster.stage.seen).toString()).toContain("57014");
    expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
    expect([cluster.answer(query), cluster.rows]).toEqual(["CCi", [1, 1]]);
  });

  test.each([0, 1])("an internal COMMIT on node %d: all nodes commit", (id) => {
    const cluster = new Cluster(mode);
    // The messages of the write come before Parse and Bind of the COMMIT.
    cluster.stage.nodes[id]?.server.failBehind(opening + 5, cancelled);
    expect(cluster.answer(`${run(insert(1))} | S`)).toBe("12Ci");
    expect(cluster.stage.statements).toContain(`node ${id} has refused it`);
    expect([cluster.answer(`${run(insert(1))} | S`), cluster.rows]).toEqual(["12Ci", [2, 2]]);
  });

  test.each([
    ["COMMIT", 0, "12Ci"],
    ["COMMIT", 1, "12Ci"],
    ["COMMIT AND CHAIN", 0, "12Ct"],
    ["COMMIT AND CHAIN", 1, "12Ct"],
  ])("the client's %s on node %d: all nodes commit", (commit, id, answer) => {
    const cluster = new Cluster(mode);
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.stage.nodes[id]?.server.failBehind(2, cancelled);
    expect([cluster.answer(`${run(commit)} | S`), cluster.rows]).toEqual([answer, [1, 1]]);
  });

  test.each([
    ["COMMIT AND CHAIN", 3],
    ["ROLLBACK AND CHAIN", 1],
    ["ROLLBACK TO a", 2],
  ])("%s: the transaction after it continues on all nodes", (end, rows) => {
    for (const ids of [[0], [1], [0, 1]]) {
      const cluster = new Cluster(mode);
      cluster.answer(`Q BEGIN | Q ${insert(1)} | Q SAVEPOINT a | Q ${insert(1)}`);
      for (const id of ids) cluster.stage.nodes[id]?.server.failAfter(1, cancelled);
      expect([cluster.answer(`Q ${end}`), cluster.statuses]).toEqual(["Ct", "TT"]);
      expect(cluster.answer(`Q ${insert(1)} | Q COMMIT`)).toBe("CtCi");
      expect(cluster.rows).toEqual([rows, rows]);
    }
  });

  describe.each([0, 1])("outside a block, on node %d", (id) => {
    test.each(["CREATE DATABASE d", "DROP DATABASE d", "ALTER DATABASE d SET TABLESPACE s"])(
      "%s commits on all nodes",
      (sql) => {
        const cluster = new Cluster(mode);
        const { server } = cluster.stage.nodes[id] as StageNode;
        server.failAfter(1, cancelled);
        expect([cluster.answer(`Q ${sql}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
        server.failBehind(2, cancelled);
        expect([cluster.answer(`${run(sql)} | S`), cluster.rows]).toEqual(["12Ci", [2, 2]]);
      },
    );

    test.each([
      [`${insert(1)}; COMMIT;`, "CNCi", 1],
      ["CREATE INDEX CONCURRENTLY ON t (n)", "Ci", 1],
      [`${insert(1)}; ${insert(1)}; COMMIT`, "CCNCi", 2],
      ["PREPARE q AS INSERT INTO t VALUES (1); LISTEN c", "CCi", 0],
    ])("the query string %s commits on all nodes", (sql, answer, rows) => {
      const cluster = new Cluster(mode);
      cluster.stage.nodes[id]?.server.failAfter(answer.match(/C/g)?.length ?? 0, cancelled);
      expect([cluster.answer(`Q ${sql}`), cluster.rows]).toEqual([answer, [rows, rows]]);
    });
  });

  test.each([
    ["the first of two statements", `Q ${insert(1)}; COMMIT`, 1, "CNEi"],
    [
      "an Execute that only its Sync commits",
      `${run("ALTER DATABASE tablespace IS_TEMPLATE true")} | S`,
      3,
      "12CEi",
    ],
    [
      "an index that its Sync makes valid",
      `${run("CREATE INDEX CONCURRENTLY ON t (n)")} | S`,
      3,
      "12CEi",
    ],
  ])("%s: the other node does not run it", (_, line, at, answer) => {
    const cluster = new Cluster(mode);
    cluster.main.server.failAfter(at, cancelled);
    expect([cluster.answer(line), cluster.rows[1]]).toEqual([answer, 0]);
  });

  test.each([
    ["S", `Q ${insert(1)}`, "Ci"],
    ["S", `${run(insert(1))} | S`, "12Ci"],
    ["Q BEGIN", `Q ${insert(1)} | Q COMMIT`, "CtCi"],
  ])(
    "no node commits while a cancel request is in flight: %s, %s",
    async (begin, line, answer) => {
      const cluster = new Cluster(mode);
      cluster.answer(begin);
      cluster.say(line);
      const sending = Promise.withResolvers<void>();
      cluster.requests.noteCancel(sending.promise);
      const early = cluster.answer();
      expect(cluster.rows).toEqual([0, 0]);
      sending.resolve();
      await sending.promise;
      expect([early + cluster.answer(), cluster.rows]).toEqual([answer, [1, 1]]);
    },
  );

  test.each(["S", "H | S", "D S s | S", 'B "" s | S'])(
    "a Parse outside a block with %s, on the other node: the session continues",
    (rest) => {
      const cluster = new Cluster(mode);
      cluster.other.server.failAfter(0, cancelled);
      expect(cluster.answer(`P s ${insert(1)} | ${rest}`)).toMatch(/^1.*Ei$/);
      expect([cluster.answer('B "" s | E "" | S'), cluster.rows]).toEqual(["2Ci", [1, 1]]);
    },
  );

  test.each([0, 1])("PREPARE TRANSACTION on node %d: it is prepared on all nodes", (id) => {
    const cluster = new Cluster(mode);
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.stage.nodes[id]?.server.failBehind(2, cancelled);
    expect(cluster.answer(`${run("PREPARE TRANSACTION 'a'")} | S`)).toBe("12Ci");
    expect([cluster.statuses, cluster.stage.ended]).toEqual(["II", undefined]);
  });
});
