/**
 * In replication modes, a cancel request ends a message that the server has answered already, as
 * happens while it logs the duration. The server then discards everything up to a Sync, a Query
 * too.
 */
import { describe, expect, test } from "bun:test";
import type { FixtureNode } from "./fixture.ts";
import { Cluster, cancelled, insert, run } from "./replicating_pair.ts";

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  /** Parse, Bind and Execute of pgpool's BEGIN, and those of its query for the snapshot. */
  const opening = mode === "snapshot_isolation" ? 6 : 3;

  test.each([0, 1])("an internal Parse before a Query on node %d: the Query fails", (id) => {
    const cluster = new Cluster(mode);
    // The nodes need a statement of this name for the DEALLOCATE.
    cluster.respond("P s SHOW pool_version | S");
    const query = `Q ${insert(1)}; DEALLOCATE s`;
    cluster.fixture.nodes[id]?.server.failAfterResponse(opening, cancelled);
    expect(cluster.respond(query)).toEndWith("Ei");
    expect(Buffer.from(cluster.fixture.seen).toString()).toContain("57014");
    expect([cluster.statuses, cluster.rows]).toEqual(["II", [0, 0]]);
    expect([cluster.respond(query), cluster.rows]).toEqual(["CCi", [1, 1]]);
  });

  test.each([0, 1])("an internal COMMIT on node %d: all nodes commit", (id) => {
    const cluster = new Cluster(mode);
    // The messages of the write come before Parse and Bind of the COMMIT.
    cluster.fixture.nodes[id]?.server.failAfterResponse(opening + 5, cancelled);
    expect(cluster.respond(`${run(insert(1))} | S`)).toBe("12Ci");
    expect(cluster.fixture.statements).toContain(`node ${id} has refused it`);
    expect([cluster.respond(`${run(insert(1))} | S`), cluster.rows]).toEqual(["12Ci", [2, 2]]);
  });

  test.each([
    ["COMMIT", 0, "12Ci"],
    ["COMMIT", 1, "12Ci"],
    ["COMMIT AND CHAIN", 0, "12Ct"],
    ["COMMIT AND CHAIN", 1, "12Ct"],
  ])("the client's %s on node %d: all nodes commit", (commit, id, response) => {
    const cluster = new Cluster(mode);
    cluster.respond(`Q BEGIN | Q ${insert(1)}`);
    cluster.fixture.nodes[id]?.server.failAfterResponse(2, cancelled);
    expect([cluster.respond(`${run(commit)} | S`), cluster.rows]).toEqual([response, [1, 1]]);
  });

  test.each([
    ["COMMIT AND CHAIN", 3],
    ["ROLLBACK AND CHAIN", 1],
    ["ROLLBACK TO a", 2],
  ])("%s: the transaction after it continues on all nodes", (end, rows) => {
    for (const ids of [[0], [1], [0, 1]]) {
      const cluster = new Cluster(mode);
      cluster.respond(`Q BEGIN | Q ${insert(1)} | Q SAVEPOINT a | Q ${insert(1)}`);
      for (const id of ids) cluster.fixture.nodes[id]?.server.failAfter(1, cancelled);
      expect([cluster.respond(`Q ${end}`), cluster.statuses]).toEqual(["Ct", "TT"]);
      expect(cluster.respond(`Q ${insert(1)} | Q COMMIT`)).toBe("CtCi");
      expect(cluster.rows).toEqual([rows, rows]);
    }
  });

  describe.each([0, 1])("outside a block, on node %d", (id) => {
    test.each(["CREATE DATABASE d", "DROP DATABASE d", "ALTER DATABASE d SET TABLESPACE s"])(
      "%s commits on all nodes",
      (sql) => {
        const cluster = new Cluster(mode);
        const { server } = cluster.fixture.nodes[id] as FixtureNode;
        server.failAfter(1, cancelled);
        expect([cluster.respond(`Q ${sql}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
        server.failAfterResponse(2, cancelled);
        expect([cluster.respond(`${run(sql)} | S`), cluster.rows]).toEqual(["12Ci", [2, 2]]);
      },
    );

    test.each([
      [`${insert(1)}; COMMIT;`, "CNCi", 1],
      ["CREATE INDEX CONCURRENTLY ON t (n)", "Ci", 1],
      [`${insert(1)}; ${insert(1)}; COMMIT`, "CCNCi", 2],
      ["PREPARE q AS INSERT INTO t VALUES (1); LISTEN c", "CCi", 0],
    ])("the query string %s commits on all nodes", (sql, response, rows) => {
      const cluster = new Cluster(mode);
      cluster.fixture.nodes[id]?.server.failAfter(response.match(/C/g)?.length ?? 0, cancelled);
      expect([cluster.respond(`Q ${sql}`), cluster.rows]).toEqual([response, [rows, rows]]);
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
  ])("%s: the other node does not run it", (_, line, at, response) => {
    const cluster = new Cluster(mode);
    cluster.main.server.failAfter(at, cancelled);
    expect([cluster.respond(line), cluster.rows[1]]).toEqual([response, 0]);
  });

  test.each([
    ["S", `Q ${insert(1)}`, "Ci"],
    ["S", `${run(insert(1))} | S`, "12Ci"],
    ["Q BEGIN", `Q ${insert(1)} | Q COMMIT`, "CtCi"],
  ])(
    "no node commits while a cancel request is in flight: %s, %s",
    async (begin, line, response) => {
      const cluster = new Cluster(mode);
      cluster.respond(begin);
      cluster.send(line);
      const sending = Promise.withResolvers<void>();
      cluster.requests.onCancel(sending.promise);
      const early = cluster.respond();
      expect(cluster.rows).toEqual([0, 0]);
      sending.resolve();
      await sending.promise;
      expect([early + cluster.respond(), cluster.rows]).toEqual([response, [1, 1]]);
    },
  );

  test.each(["S", "H | S", "D S s | S", 'B "" s | S'])(
    "a Parse outside a block with %s, on the other node: the session continues",
    (rest) => {
      const cluster = new Cluster(mode);
      cluster.other.server.failAfter(0, cancelled);
      expect(cluster.respond(`P s ${insert(1)} | ${rest}`)).toMatch(/^1.*Ei$/);
      expect([cluster.respond('B "" s | E "" | S'), cluster.rows]).toEqual(["2Ci", [1, 1]]);
    },
  );

  test.each([0, 1])("PREPARE TRANSACTION on node %d: it is prepared on all nodes", (id) => {
    const cluster = new Cluster(mode);
    cluster.respond(`Q BEGIN | Q ${insert(1)}`);
    cluster.fixture.nodes[id]?.server.failAfterResponse(2, cancelled);
    expect(cluster.respond(`${run("PREPARE TRANSACTION 'a'")} | S`)).toBe("12Ci");
    expect([cluster.statuses, cluster.fixture.ended]).toEqual(["II", undefined]);
  });
});
