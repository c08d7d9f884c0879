/** A standby serves a session's reads only with the settings that the primary has. */
import { expect, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const set = "SET application_name = 'app'";
const failing = "INSERT INTO missing VALUES (1)";
const refusal = errorResponse({ severity: "ERROR", code: "40001", message: "refused" });

/** The answers are heard at each `null`. The primary alone refuses the statement behind `refusal`. */
function play(steps: readonly (string | Uint8Array | null)[]) {
  const stage = new Stage({ nodes: 2 });
  const [primary, standby] = stage.nodes as [StageNode, StageNode];
  for (const step of [...steps, null, "Q ROLLBACK", null]) {
    if (step === null) stage.settle();
    else if (typeof step === "string") stage.say(concat(step.split(" | ").map(messageOf)));
    else primary.server.failAfter(0, step);
  }
  const [here, there] = [primary, standby].map(({ server }) =>
    server.sql.settings.get("application_name"),
  );
  return stage.dropped.length > 0 ? "dropped" : here === there ? "same" : "different";
}

test.each([
  [
    "a SET in front of the BEGIN",
    [`${run(set)} | ${run("BEGIN")} | S`, null, `Q ${failing} | Q COMMIT`],
  ],
  [
    "the same, and a COMMIT in a query string",
    [`${run(set)} | ${run("BEGIN")} | S`, null, `Q ${failing}; COMMIT`],
  ],
  [
    "a SET that is not answered",
    [
      "Q BEGIN",
      null,
      run(set),
      `${run("SET LOCAL work_mem = '1'")} | ${run(failing)} | ${run("COMMIT")} | S`,
    ],
  ],
])("a write that fails undoes %s on the standby too", (_, steps) => {
  expect(play(steps)).toBe("same");
});

test.each([
  ["a SET", [refusal, `Q ${set}`], "dropped"],
  ["DISCARD ALL", [`Q ${set}`, null, refusal, "Q DISCARD ALL"], "dropped"],
  ["a SET in a block", ["Q BEGIN", null, refusal, `Q ${set}`], "same"],
  ["the COMMIT behind a SET", ["Q BEGIN", null, `Q ${set}`, null, refusal, "Q COMMIT"], "dropped"],
  ["a COMMIT without one", [`Q ${set}`, null, "Q BEGIN", null, refusal, "Q COMMIT"], "same"],
])("the primary alone refuses %s", (_, steps, standby) => {
  expect(play(steps)).toBe(standby);
});
