/** In replication modes, the last node runs alone what several nodes would run. */
import { expect, test } from "bun:test";
import { concat, Fixture } from "../fixture.ts";
import { query } from "../model/model_scripts.ts";

test.each(["COMMIT; BEGIN", "COMMIT AND CHAIN"])(
  "the isolation level can be set after a query string with a read and %s",
  (end) => {
    const fixture = new Fixture({ nodes: 1, mode: "native_replication" });
    const texts = ["BEGIN", `SELECT n FROM t; ${end}`, "BEGIN ISOLATION LEVEL SERIALIZABLE"];
    fixture.send(concat([...texts, "INSERT INTO t VALUES (1)", "COMMIT"].map(query)));
    fixture.settle();
    expect(fixture.store.rows).toBe(1);
  },
);
