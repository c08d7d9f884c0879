/** With a standby, the client receives the same messages as with a single server. */

import { expect, test } from "bun:test";
import { messageOf, perform } from "./conversation.ts";
import { concat, Fixture } from "./fixture.ts";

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

test.each([1, 2])(
  "with %d nodes, each read of a lazy block takes one round trip and releases its connection",
  (nodes) => {
    const fixture = new Fixture({ nodes, shares: true, isLazy: true });
    const tripsOf = (sql: string) => {
      fixture.send(concat([`P "" ${sql}`, 'B "" ""', 'D P ""', 'E ""', "S"].map(messageOf)));
      return fixture.countRoundTrips();
    };
    const block = ["BEGIN", "SELECT 1", "SELECT 2", "COMMIT"];
    block.forEach(tripsOf);
    expect(block.map(tripsOf)).toEqual([0, 1, 1, 0]);
    expect(fixture.nodes.map(({ server }) => server.sql.status)).toEqual(Array(nodes).fill("I"));
  },
);
