/** With a standby, the client receives the same messages as with a single server. */

import { expect, test } from "bun:test";
import { perform } from "./conversation.ts";

/** Sends each request after the previous one is answered. */
function received(nodes: number, requests: readonly string[]): string[] {
  const actions = requests.flatMap((request) => [`client ${request}`, "nodes"]);
  const record = perform([`nodes ${nodes}`, ...actions].join("\n"));
  return record.split("\n").filter((line) => line.startsWith("  client"));
}

// Known bug: a standby gets new settings only after the primary has reported an idle status.
test.failing.each([
  [["Q COMMIT AND CHAIN"]],
  [["Q COMMIT; BEGIN"]],
  [["Q INSERT INTO t VALUES (1); COMMIT; BEGIN; SELECT 1/0", "Q ROLLBACK AND CHAIN"]],
])("a read sees a SET that was committed by %j", (end) => {
  const requests = ["Q BEGIN", "Q SET a = '1'", ...end, "Q SHOW a"];
  expect(received(2, requests)).toEqual(received(1, requests));
});

// Known bug: a move drops the portals that have run to completion.
const completedPortal = 'P "" SELECT 1 | B "p" "" | E "p" | S';
test.failing.each([
  ["can be executed again", 'E "p" | S'],
  ["keeps its name", completedPortal],
])("after a move, a completed portal %s", (_, next) => {
  const requests = ["Q BEGIN", completedPortal, "Q INSERT INTO t VALUES (1)", next];
  expect(received(2, requests)).toEqual(received(1, requests));
});

// Known bug: the portal of a BEGIN that pgpool has answered is reported as missing (34000, not 55000).
test.failing("the portal of a BEGIN cannot be run twice", () => {
  const requests = ['P "" BEGIN | B "" "" | E "" | E "" | S'];
  expect(received(2, requests)).toEqual(received(1, requests));
});
