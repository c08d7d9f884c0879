/** What the client is sent when replicated nodes respond differently. */
import { expect, test } from "bun:test";
import { commandComplete, errorResponse, readyForQuery } from "../../../core/wire/backend.ts";
import { messageOf } from "../conversation.ts";
import { concat, Fixture } from "../fixture.ts";

/** Runs `sql` in a transaction with one given response per node. Returns the client's bytes. */
function outputOf(sql: string, responses: readonly Uint8Array[]): string {
  const fixture = new Fixture({ nodes: responses.length, mode: "native_replication" });
  // The first run completes the catalog lookups.
  for (const each of ["BEGIN", sql, "ROLLBACK", "BEGIN"]) {
    fixture.send(messageOf(`Q ${each}`));
    fixture.settle();
  }
  const from = fixture.seen.length;
  fixture.send(messageOf(`Q ${sql}`));
  for (const node of fixture.nodes) {
    node.work();
    node.take();
    node.put(responses[node.id] as Uint8Array);
    fixture.arrive(node);
  }
  fixture.settle();
  return Buffer.from(fixture.seen.subarray(from)).toString();
}

const success = (tag: string) => concat([commandComplete(tag), readyForQuery("T")]);

test.each([1, 10])("the warning has the packet kind of node %d", (failing) => {
  const error = errorResponse({ severity: "ERROR", code: "23503", message: "still referenced" });
  const responses = Array.from({ length: 11 }, (_, id) =>
    id === failing ? concat([error, readyForQuery("E")]) : success("DELETE 1"),
  );
  expect(outputOf("DELETE FROM t", responses)).toContain(`packet kind of backend ${failing} ['E']`);
});

test.each([
  ["DELETE", "DELETE FROM t", true],
  ["MERGE", "MERGE INTO t USING t AS s ON t.n = s.n WHEN MATCHED THEN DELETE", true],
  ["MOVE", "MOVE ALL IN c", false],
])("row counts of %s are compared only if it changes rows", (tag, sql, isCompared) => {
  const output = (count: number) =>
    outputOf(sql, [success(`${tag} 12`), success(`${tag} ${count}`)]);
  expect(output(12)).toContain(`${tag} 12`);
  expect(output(2)).toContain(isCompared ? "XX001" : `${tag} 12`);
});
