/**
 * Where pgpool replicates, a cancel request ends a message that the server has answered already, as happens while
 * it logs the duration. The server then discards everything up to a Sync, a Query too.
 */
import { describe, expect, test } from "bun:test";
import { Cluster, cancelled, insert } from "./replicating_pair.ts";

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
});
