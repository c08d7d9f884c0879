/** Session state changed by a transaction of stateless statements, although it is not recorded. */
import { expect, test } from "bun:test";
import { Cluster } from "../replicating_pair.ts";

test("the session may have temporary tables after its first write", () => {
  const cluster = new Cluster();
  const { catalog } = cluster.fixture.router;
  catalog.temporaries.arePossible = false;
  for (const sql of ["BEGIN", "UPDATE t SET n = 1", "COMMIT"]) cluster.respond(`Q ${sql}`);
  expect(catalog.temporaries.arePossible).toBe(true);
});

test.each(["SHOW pool_version", "BEGIN", "COMMIT", "DISCARD ALL", "CREATE DATABASE d"])(
  "COMMIT closes a portal of %s that was bound before the BEGIN",
  (sql) => {
    const cluster = new Cluster();
    for (const line of [`P s ${sql} | B p s | H`, "Q BEGIN", "Q COMMIT"]) cluster.respond(line);
    expect([cluster.respond("E p | S"), cluster.rows]).toEqual(["Ei", [0, 0]]);
  },
);
