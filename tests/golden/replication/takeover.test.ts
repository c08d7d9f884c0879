/** State shared with other sessions changes before a script takes over from the fast path. */
import { describe, expect, test } from "bun:test";
import { parser } from "../fixture.ts";
import { Cluster, cancelled, insert, read } from "../replicating_pair.ts";

/** Makes each text unique, since the parser caches its failures. */
let overflows = 0;
const changes: Readonly<Record<string, (cluster: Cluster) => void>> = {
  "DDL invalidates the relation cache": ({ fixture }) =>
    fixture.router.catalog.invalidation.invalidateDatabase(),
  "the parser is reloading": () => {
    parser.fullAnalysis(`SELECT ${"b+".repeat(200_000)}takeover${overflows++}`, true);
    expect(parser.reloading).toBeDefined();
  },
};

describe.each(Object.entries(changes))("when %s", (_, change) => {
  function inTransaction(): Cluster {
    const cluster = new Cluster();
    cluster.respond("Q BEGIN");
    cluster.respond(`Q ${insert(1)}`);
    return cluster;
  }

  async function responseOf(cluster: Cluster): Promise<string> {
    const early = cluster.respond();
    await parser.reloading;
    return early + cluster.respond();
  }

  test.each([
    ["COMMIT", "other"],
    [insert(2), "main"],
    [read, "main"],
  ] as const)("the client gets the error of %s", async (sql, node) => {
    const cluster = inTransaction();
    cluster[node].server.failAfter(0, cancelled);
    cluster.send(`Q ${sql}`);
    change(cluster);
    expect(await responseOf(cluster)).toStartWith("E");
    cluster.respond("Q ROLLBACK");
    // Only the main node counts: the model injects the error after it has executed a COMMIT.
    expect([cluster.rows[0], cluster.statuses]).toEqual([0, "II"]);
  });

  test.each(["other", "main"] as const)(
    "a COMMIT with a fragmented response from the %s node commits on both",
    async (node) => {
      const cluster = inTransaction();
      cluster.send("Q COMMIT");
      if (node === "main") cluster.fixture.receive(cluster.other);
      change(cluster);
      cluster.fixture.receive(cluster[node], 1, 7);
      expect([await responseOf(cluster), cluster.rows]).toEqual(["Ci", [1, 1]]);
    },
  );
});
