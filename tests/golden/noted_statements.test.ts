/** Session events recorded in the log and counters. */
import { expect, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { messageOf } from "./conversation.ts";
import { Stage, type StageNode } from "./stage.ts";

test("a Query that pgpool refuses in a failed transaction is recorded", () => {
  const stage = new Stage({ nodes: 2 });
  for (const sql of ["BEGIN", "SELECT 1/0", "SELECT 2"]) {
    stage.say(messageOf(`Q ${sql}`));
    stage.settle();
  }
  expect(stage.statements.filter((noted) => noted.includes("SELECT 2"))).toEqual(["SELECT 2"]);
});

const terminating = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
for (const mode of ["streaming_replication", "native_replication"] as const) {
  test.each([false, true])(`${mode}: a FATAL is recorded once; during a statement: %p`, (isBusy) => {
    const stage = new Stage({ nodes: 2, mode });
    if (isBusy) stage.say(messageOf("Q BEGIN"));
    stage.session.fromNode((stage.nodes[0] as StageNode).link, terminating);
    expect(stage.statements.filter((noted) => noted === "node 0 has ended")).toHaveLength(1);
  });
}
