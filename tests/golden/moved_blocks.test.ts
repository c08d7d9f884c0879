/** With a standby, the client receives the same messages as with a single server. */

import { expect, test } from "bun:test";
import { perform } from "./conversation.ts";

/** Sends each request after the previous one is answered. */
function received(nodes: number, requests: readonly string[]): string[] {
  const actions = requests.flatMap((request) => [`client ${request}`, "nodes"]);
  const record = perform([`nodes ${nodes}`, ...actions].join("\n"));
  return record.split("\n").filter((line) => line.startsWith("  client"));
}

test.each([
  [["Q COMMIT AND CHAIN"]],
  [["Q COMMIT; BEGIN"]],
  [["Q INSERT INTO t VALUES (1); COMMIT; BEGIN; SELECT 1/0", "Q ROLLBACK AND CHAIN"]],
])("a read sees a SET that was committed by %j", (end) => {
  const requests = ["Q BEGIN", "Q SET a = '1'", ...end, "Q SHOW a"];
  expect(received(2, requests)).toEqual(received(1, requests));
});
