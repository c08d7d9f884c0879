/**
 * Where pgpool replicates, a cancel request ends a message that the server has answered already, as happens while
 * it logs the duration. The server then discards everything up to a Sync, a Query too.
 */
import { describe, expect, test } from "bun:test";
import { Cluster, cancelled, insert, run } from "./replicating_pair.ts";

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  /** Parse, Bind and Execute of pgpool's BEGIN, and those of its query for the snapshot. */
  const opening = mode === "snapshot_isolation" ? 6 : 3;

  test.each([0, 1])("pgpool's Parse in front of a Query on node %d: the Query fails", (id) => {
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

  test.each([0, 1])("pgpool's COMMIT on node %d: all nodes commit", (id) => {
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
    // The next transaction has failed on one node only, which ends the session.
    ["COMMIT AND CHAIN", 1, "12NE"],
  ])("the client's %s on node %d: all nodes commit", (commit, id, answer) => {
    const cluster = new Cluster(mode);
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.stage.nodes[id]?.server.failBehind(2, cancelled);
    expect([cluster.answer(`${run(commit)} | S`), cluster.rows]).toEqual([answer, [1, 1]]);
  });

  test.each([0, 1])("PREPARE TRANSACTION on node %d: it is prepared on all nodes", (id) => {
    const cluster = new Cluster(mode);
    cluster.answer(`Q BEGIN | Q ${insert(1)}`);
    cluster.stage.nodes[id]?.server.failBehind(2, cancelled);
    expect(cluster.answer(`${run("PREPARE TRANSACTION 'a'")} | S`)).toBe("12Ci");
    expect([cluster.statuses, cluster.stage.ended]).toEqual(["II", undefined]);
  });
});
