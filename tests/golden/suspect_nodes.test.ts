/**
 * In replication modes, a connection is lost before it is known whether its node will be detached.
 */
import { describe, expect, test } from "bun:test";
import type { FixtureNode } from "./fixture.ts";
import { Cluster, insert, run } from "./replicating_pair.ts";

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  describe.each([
    [`Q BEGIN | Q ${insert(1)}`, "Q COMMIT", "Ci"],
    [`Q BEGIN | Q ${insert(1)}`, `${run("COMMIT")} | S`, "12Ci"],
    ["S", `Q ${insert(1)}`, "Ci"],
  ])("%s, the loss, and %s", (before, line, response) => {
    function afterLoss(id: number) {
      const cluster = new Cluster(mode);
      cluster.respond(before);
      const { link } = cluster.fixture.nodes[id] as FixtureNode;
      cluster.fixture.session.nodeLost(link, "gone");
      return { cluster, link, early: cluster.respond(line) };
    }

    test.each([0, 1])("no node commits when node %d is alive", (id) => {
      const { cluster, link, early } = afterLoss(id);
      cluster.fixture.session.onShutdownChecked(link, true);
      expect([early + cluster.respond(), cluster.rows]).toEqual(["E", [0, 0]]);
      expect(cluster.fixture.ended?.kind).toBe("broken");
    });

    test.each([0, 1])("the other node commits when node %d is detached", (id) => {
      const { cluster, link, early } = afterLoss(id);
      cluster.fixture.setStatus(id, "down");
      cluster.fixture.session.nodeLost(link, "the node was detached");
      expect([early + cluster.respond(), cluster.rows[1 - id]]).toEqual([response, 1]);
    });
  });
});
