/** Events during and between the parts of a split query string in replication modes. */
import { describe, expect, test } from "bun:test";
import { parser } from "./fixture.ts";
import { Cluster, cancelled, clientClosed, insert } from "./replicating_pair.ts";

const block = `BEGIN; ${insert(1)}; ${insert(2)}; COMMIT`;

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  test("the client gets one ReadyForQuery for each string of a pipeline", () => {
    const cluster = new Cluster(mode);
    expect(cluster.respond(`Q ${block}; ${block} | Q ${block}`)).toBe("CCCCCCCCiCCCCi");
    expect([cluster.rows, cluster.statuses]).toEqual([[6, 6], "II"]);
  });

  test.each(["main", "other"] as const)("the %s node stops a write, and none commits", (name) => {
    const cluster = new Cluster(mode);
    cluster.respond("Q BEGIN");
    cluster.respond(`Q ${insert(0)}`);
    cluster[name].server.failAfter(1, cancelled);
    expect(cluster.respond(`Q ${insert(1)}; ${insert(2)}; COMMIT`)).toBe("CEe");
    expect([cluster.respond("Q COMMIT"), cluster.rows]).toEqual(["Ci", [0, 0]]);
  });

  test("the client leaves immediately, and the nodes stay identical", () => {
    const cluster = new Cluster(mode);
    cluster.send(`Q ${block}; ${block}`);
    cluster.fixture.session.end(clientClosed);
    cluster.respond();
    expect([cluster.fixture.ended?.kind, cluster.rows]).toEqual(["broken", [0, 0]]);
  });

  test("a cancel request that finds the nodes idle ends the string before its next part", () => {
    const cluster = new Cluster(mode);
    cluster.send(`Q ${block}; ${block}`);
    cluster.requests.onCancel(undefined);
    expect(cluster.respond("Q ROLLBACK")).toBe("CEeCi");
    expect([cluster.respond(`Q ${block}`), cluster.rows]).toEqual(["CCCCi", [2, 2]]);
  });

  test("a write after a semicolon goes to all nodes", () => {
    const cluster = new Cluster(mode);
    expect([cluster.respond(`Q ;${insert(1)}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
  });
});

test("a write waits while the parser is loaded again after another client's deep expression", async () => {
  const cluster = new Cluster();
  cluster.respond("Q BEGIN");
  expect(parser.fullAnalysis(`SELECT ${"b+".repeat(200_000)}a`, true).reason).toBe("unparsable");
  expect([cluster.respond(`Q ${insert(1)};;`), cluster.fixture.session.busy]).toEqual(["", true]);
  await parser.reloading;
  expect([cluster.respond("Q COMMIT"), cluster.rows]).toEqual(["CtCi", [1, 1]]);
});
