/** A cancel request fails a statement that no server has received yet, although it finds the servers idle. */
import { describe, expect, test } from "bun:test";
import { Cluster, insert, run } from "./replicating_pair.ts";

/** pgpool must ask the catalogs for this table and this function. */
const unknown = "SELECT f(n) FROM u";
const requests = { Query: `Q ${unknown}`, Execute: `${run(unknown)} | S` };

describe.each(["streaming_replication", "native_replication"] as const)("%s", (mode) => {
  describe.each(Object.entries(requests))("%s after pgpool's internal query", (_, request) => {
    test.each([
      ["Q SHOW application_name", "Ei", "Ci"],
      ["Q BEGIN", "Ee", "Ee"],
    ])("after %s", async (before, response, ofNext) => {
      const cluster = new Cluster(mode);
      cluster.respond(before);
      cluster.send(request);
      const { promise, resolve } = Promise.withResolvers<void>();
      cluster.fixture.session.requests.onCancel(promise);
      // The error waits for the cancel request, which could otherwise hit the next statement.
      expect(cluster.respond()).toBe("");
      resolve();
      await new Promise(setImmediate);
      expect(cluster.respond()).toBe(response);
      expect(Buffer.from(cluster.fixture.seen).includes("C57014")).toBe(true);
      expect(cluster.respond(`Q ${insert(1)}`)).toBe(ofNext);
    });
  });
});

test("a Query after a COMMIT without a Sync does not report a failed transaction", async () => {
  const cluster = new Cluster("streaming_replication");
  cluster.respond(`Q BEGIN | ${run("COMMIT")} | H`);
  cluster.send(requests.Query);
  const { promise, resolve } = Promise.withResolvers<void>();
  cluster.fixture.session.requests.onCancel(promise);
  expect(cluster.respond()).toBe("");
  resolve();
  await new Promise(setImmediate);
  expect(cluster.respond()).toEndWith("i");
});

test("in native replication a CALL is cancelled while pgpool reads its code", () => {
  const cluster = new Cluster();
  cluster.send("Q CALL p()");
  cluster.requests.onCancel(undefined);
  expect(cluster.respond()).toBe("Ei");
  expect(Buffer.from(cluster.fixture.seen).includes("C57014")).toBe(true);
});

test("in snapshot isolation a cancel request during the query for the snapshot fails the statement", () => {
  const cluster = new Cluster("snapshot_isolation");
  cluster.respond("Q BEGIN");
  cluster.send(requests.Query);
  cluster.requests.onCancel(undefined);
  expect(cluster.respond()).toBe("Ee");
});

describe.each(Object.entries({ Query: `Q ${insert(1)}`, Execute: `${run(insert(1))} | S` }))(
  "in snapshot isolation, %s that waits for the snapshot lock",
  (_, request) => {
    test.each([
      ["Q SHOW application_name", "Ei"],
      ["Q BEGIN", "Ee"],
    ])("after %s", (before, response) => {
      const cluster = new Cluster("snapshot_isolation");
      const { replication } = cluster.requests;
      cluster.respond(before);
      const commit = replication.enter("commit");
      expect(cluster.respond(request)).toBe("");
      cluster.requests.onCancel(undefined);
      expect(cluster.respond()).toBe(response);
      replication.leave(commit);
      cluster.respond("Q ROLLBACK");
      expect([cluster.respond(`Q ${insert(2)}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
    });
  },
);
