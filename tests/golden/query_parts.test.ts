/** Events during and between the parts of a split query string in replication modes. */
import { describe, expect, test } from "bun:test";
import { Cluster, cancelled, insert, left } from "./replicating_pair.ts";
import { parser } from "./stage.ts";

const block = `BEGIN; ${insert(1)}; ${insert(2)}; COMMIT`;

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  test("the client gets one ReadyForQuery for each string of a pipeline", () => {
    const cluster = new Cluster(mode);
    expect(cluster.answer(`Q ${block}; ${block} | Q ${block}`)).toBe("CCCCCCCCiCCCCi");
    expect([cluster.rows, cluster.statuses]).toEqual([[6, 6], "II"]);
  });

  test.each(["main", "other"] as const)("the %s node stops a write, and none commits", (name) => {
    const cluster = new Cluster(mode);
    cluster.answer("Q BEGIN");
    cluster.answer(`Q ${insert(0)}`);
    cluster[name].server.failAfter(1, cancelled);
    expect(cluster.answer(`Q ${insert(1)}; ${insert(2)}; COMMIT`)).toBe("CEe");
    expect([cluster.answer("Q COMMIT"), cluster.rows]).toEqual(["Ci", [0, 0]]);
  });

  test("the client leaves immediately, and the nodes stay identical", () => {
    const cluster = new Cluster(mode);
    cluster.say(`Q ${block}; ${block}`);
    cluster.stage.session.end(left);
    cluster.answer();
    expect([cluster.stage.ended?.kind, cluster.rows]).toEqual(["broken", [0, 0]]);
  });

  test("a cancel request that finds the nodes idle ends the string before its next part", () => {
    const cluster = new Cluster(mode);
    cluster.say(`Q ${block}; ${block}`);
    cluster.requests.noteCancel(undefined);
    expect(cluster.answer("Q ROLLBACK")).toBe("CEeCi");
    expect([cluster.answer(`Q ${block}`), cluster.rows]).toEqual(["CCCCi", [2, 2]]);
  });

  test("a write after a semicolon goes to all nodes", () => {
    const cluster = new Cluster(mode);
    expect([cluster.answer(`Q ;${insert(1)}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
  });
});

test("a write waits while the parser is loaded again after another client's deep expression", async () => {
  const cluster = new Cluster();
  cluster.answer("Q BEGIN");
  expect(parser.wholeFacts(`SELECT ${"b+".repeat(200_000)}a`, true).reason).toBe("unparsable");
  expect([cluster.answer(`Q ${insert(1)};;`), cluster.stage.session.busy]).toEqual(["", true]);
  await parser.reloading;
  expect([cluster.answer("Q COMMIT"), cluster.rows]).toEqual(["CtCi", [1, 1]]);
});
