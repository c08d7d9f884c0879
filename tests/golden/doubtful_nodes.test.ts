/**
 * In replication modes, a connection is lost before it is known whether its node will be detached.
 */
import { describe, expect, test } from "bun:test";
import { Cluster, insert, run } from "./replicating_pair.ts";
import type { StageNode } from "./stage.ts";

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  describe.each([
    [`Q BEGIN | Q ${insert(1)}`, "Q COMMIT", "Ci"],
    [`Q BEGIN | Q ${insert(1)}`, `${run("COMMIT")} | S`, "12Ci"],
    ["S", `Q ${insert(1)}`, "Ci"],
  ])("%s, the loss, and %s", (before, line, answer) => {
    function afterLoss(id: number) {
      const cluster = new Cluster(mode);
      cluster.answer(before);
      const { link } = cluster.stage.nodes[id] as StageNode;
      cluster.stage.session.nodeLost(link, "gone");
      return { cluster, link, early: cluster.answer(line) };
    }

    test.each([0, 1])("no node commits when node %d is alive", (id) => {
      const { cluster, link, early } = afterLoss(id);
      cluster.stage.session.verdict(link, true);
      expect([early + cluster.answer(), cluster.rows]).toEqual(["E", [0, 0]]);
      expect(cluster.stage.ended?.kind).toBe("broken");
    });

    test.each([0, 1])("the other node commits when node %d is detached", (id) => {
      const { cluster, link, early } = afterLoss(id);
      cluster.stage.setStatus(id, "down");
      cluster.stage.session.nodeLost(link, "the node was detached");
      expect([early + cluster.answer(), cluster.rows[1 - id]]).toEqual([answer, 1]);
    });
  });
});
