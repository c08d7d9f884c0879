/** Whenever a standby is lost, the client notices nothing, or gets an error with the effects that any error has. */
import { test } from "bun:test";
import * as fc from "fast-check";
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { messageOf } from "../conversation.ts";
import { concat, Fixture } from "../fixture.ts";
import { likeOneServer, reportsLoss, responsesOf } from "./model_loss_errors.ts";
import { anyLoss, type Loss, lostAtEachStep } from "./model_loss_steps.ts";
import { runParameters, timeoutMs, traceOf } from "./model_runner.ts";
import { mixed, mixedWithNames, query, type Script, transactions } from "./model_scripts.ts";

/** These show what has lasted. */
const ending = ["COMMIT", "SHOW statement_timeout", "SHOW application_name"].map(query);

/** The session reads on the last node, which is the one that is lost. */
function check(shares: boolean, output: Script, loss: Loss): void {
  const script = [...output, ...ending];
  const begin = () => {
    const fixture = new Fixture({ nodes: loss.node + 1, shares });
    fixture.send(concat(script));
    return fixture;
  };
  for (const { fixture, report } of lostAtEachStep(begin, loss)) {
    // A Sync may report the loss although its segment has failed already.
    const received = responsesOf(fixture).filter(
      (raw, at, all) => !reportsLoss(raw) || all[at - 1]?.[0] !== BACKEND.ErrorResponse,
    );
    // A portal is gone with its standby.
    if (traceOf(received).some((line) => line.includes('"34000"'))) continue;
    const { rows } = likeOneServer(received, script, report);
    if (rows !== fixture.store.rows) report.fail(`${fixture.store.rows} rows, and not ${rows}`);
  }
}

const scriptOf = (line: string): Script => line.split(" | ").map(messageOf);
const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const write = "INSERT INTO t VALUES (1)";

test.each([
  [
    "a read that is lost undoes the SET of its segment",
    `${run("SET statement_timeout = '7'")} | ${run("SELECT n FROM t")} | S`,
  ],
  [
    "a transaction that has failed on the standby does not make the next one fail",
    `Q BEGIN | Q SELECT 1/0 | Q ROLLBACK | Q BEGIN | Q ${write}`,
  ],
  [
    "a COMMIT that is lost before its Execute fails there, which ends the block",
    `Q BEGIN | Q SELECT 1 | ${run("COMMIT")} | S | Q ${write}`,
  ],
  [
    "a ROLLBACK that is lost with the read before it ends the block",
    `Q BEGIN | Q SELECT 1 | Q SELECT 2 | P r ROLLBACK | D S r | B "" r | D P "" | E "" | S | Q ${write}`,
  ],
  [
    "a request before a pipelined COMMIT reports the block as failed",
    `Q BEGIN | P s SELECT 1 | B "" s | E "" | P s BEGIN | B "" s | E "" | S | Q COMMIT | Q ${write}`,
  ],
])("%s", (_, line) => {
  for (const sendsFatal of [false, true])
    check(false, scriptOf(line), { node: 1, sendsFatal, turns: [] });
});

test("a SET does not persist on the next standby when its segment fails before a COMMIT for the primary alone", () => {
  const commit = 'P "c" COMMIT | B "" "c" | E ""';
  const line = `${commit} | ${run("SET statement_timeout = '7'")} | ${commit} | S`;
  check(false, scriptOf(line), { node: 2, sendsFatal: false, turns: [] });
});

test("the next standby's shared connection does not lack a SET of the same pipeline", () => {
  const script = scriptOf("Q SET statement_timeout = '7' | Q SELECT n FROM t");
  check(true, script, { node: 2, sendsFatal: true, turns: [] });
});

test(
  "responses match a single server that fails at the same messages",
  async () => {
    // The model server runs a Close before it fails there, and a lost standby does not.
    const anyScript = fc
      .oneof(mixed(), mixedWithNames, transactions)
      .map((script) => script.filter(([type]) => type !== FRONTEND.Close));
    const options = runParameters(3);
    await fc.assert(
      fc.property(fc.boolean(), anyScript, anyLoss(fc.constantFrom(1, 2)), check),
      options,
    );
  },
  timeoutMs,
);
