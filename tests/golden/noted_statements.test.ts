/** What the log and the counters hear of a session. */
import { expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { Stage } from "./stage.ts";

test("a Query that pgpool refuses in a failed transaction is noted", () => {
  const stage = new Stage({ nodes: 2 });
  for (const sql of ["BEGIN", "SELECT 1/0", "SELECT 2"]) {
    stage.say(messageOf(`Q ${sql}`));
    stage.settle();
  }
  expect(stage.statements.filter((noted) => noted.includes("SELECT 2"))).toEqual(["SELECT 2"]);
});
