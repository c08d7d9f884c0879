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
    ])("after %s", async (before, answer, ofNext) => {
      const cluster = new Cluster(mode);
      cluster.answer(before);
      cluster.say(request);
      const { promise, resolve } = Promise.withResolvers<void>();
      cluster.stage.session.requests.noteCancel?.(promise);
      // The error waits for the cancel request, which could otherwise hit the next statement.
      expect(cluster.answer()).toBe("");
      resolve();
      await new Promise(setImmediate);
      expect(cluster.answer()).toBe(answer);
      expect(Buffer.from(cluster.stage.seen).includes("C57014")).toBe(true);
      expect(cluster.answer(`Q ${insert(1)}`)).toBe(ofNext);
    });
  });
});

test("a Query after a COMMIT without a Sync does not report a failed transaction", async () => {
  const cluster = new Cluster("streaming_replication");
  cluster.answer(`Q BEGIN | ${run("COMMIT")} | H`);
  cluster.say(requests.Query);
  const { promise, resolve } = Promise.withResolvers<void>();
  cluster.stage.session.requests.noteCancel?.(promise);
  expect(cluster.answer()).toBe("");
  resolve();
  await new Promise(setImmediate);
  expect(cluster.answer()).toEndWith("i");
});

test("in native replication a CALL is cancelled while pgpool reads its code", () => {
  const cluster = new Cluster();
  cluster.say("Q CALL p()");
  cluster.requests.noteCancel(undefined);
  expect(cluster.answer()).toBe("Ei");
  expect(Buffer.from(cluster.stage.seen).includes("C57014")).toBe(true);
});

test("in snapshot isolation a cancel request during the query for the snapshot fails the statement", () => {
  const cluster = new Cluster("snapshot_isolation");
  cluster.answer("Q BEGIN");
  cluster.say(requests.Query);
  cluster.requests.noteCancel(undefined);
  expect(cluster.answer()).toBe("Ee");
});

describe.each(Object.entries({ Query: `Q ${insert(1)}`, Execute: `${run(insert(1))} | S` }))(
  "in snapshot isolation, %s that waits for the snapshot lock",
  (_, request) => {
    test.each([
      ["Q SHOW application_name", "Ei"],
      ["Q BEGIN", "Ee"],
    ])("after %s", (before, answer) => {
      const cluster = new Cluster("snapshot_isolation");
      const { replication } = cluster.requests;
      cluster.answer(before);
      const commit = replication.enter("commit");
      expect(cluster.answer(request)).toBe("");
      cluster.requests.noteCancel(undefined);
      expect(cluster.answer()).toBe(answer);
      replication.leave(commit);
      cluster.answer("Q ROLLBACK");
      expect([cluster.answer(`Q ${insert(2)}`), cluster.rows]).toEqual(["Ci", [1, 1]]);
    });
  },
);
