/**
 * The SQL sent to the other node for a repeated write that uses the current time. The model servers
 * cannot run these statements.
 */
import { expect, test } from "bun:test";
import { commandComplete, encodeBackend, readyForQuery } from "../../../core/wire/backend.ts";
import { queryMessage } from "../../../proxy/protocol/messages.ts";
import { timestampRequest } from "../../../proxy/session/native/timestamp_request.ts";
import { concat, Fixture, type FixtureNode } from "../fixture.ts";

const received = encodeBackend({ kind: "FunctionCallResponse", value: new Uint8Array(8) });
const time = "CAST('2000-01-01 00:00:00.000000+00'::pg_catalog.text AS pg_catalog.timestamptz)";

/** The texts that node 1 gets. All statements succeed. */
function textsForOther(texts: readonly string[]): string[] {
  const pending: [node: number, bytes: Uint8Array][] = [];
  const onNode = (node: number, bytes: Uint8Array) => void pending.push([node, bytes]);
  const fixture = new Fixture({ nodes: 2, mode: "native_replication", onNode });
  fixture.router.catalog.deferredKeys.record(false, 0, false);
  const got: string[] = [];
  for (const sql of texts) {
    fixture.send(queryMessage(sql));
    for (let next = pending.shift(); next !== undefined; next = pending.shift()) {
      const [node, bytes] = next;
      const isAsked = bytes[0] === timestampRequest[0];
      const query = bytes.subarray(isAsked ? timestampRequest.length : 0);
      if (node === 1) got.push(Buffer.from(query.subarray(5, -1)).toString());
      const tag = commandComplete(sql.startsWith("UPDATE") ? "UPDATE 1" : sql);
      const response = [tag, readyForQuery(sql === "COMMIT" ? "I" : "T")];
      if (isAsked) response.unshift(received, readyForQuery("T"));
      fixture.session.fromNode((fixture.nodes[node] as FixtureNode).link, concat(response));
    }
  }
  return got;
}

test.each(["ab", "a\\b", "it''s", "Grüße 😀", "", "now"])("the first string is %j", (first) => {
  const before = Array(12).fill(["BEGIN", "UPDATE t SET n = 1", "COMMIT"]).flat();
  const writes = [first, "xyz", "ä", first].map(
    (string, at) => `UPDATE u SET p = '${string}', at = CURRENT_TIMESTAMP WHERE id = ${10 ** at}`,
  );
  expect(textsForOther([...before, "BEGIN", ...writes]).slice(-4)).toEqual(
    writes.map((sql) => sql.replace("CURRENT_TIMESTAMP", time)),
  );
});
