/** Whichever servers are lost, and whenever: a transaction that was sent whole commits all of its writes or none. */
import { test } from "bun:test";
import * as fc from "fast-check";
import { messageOf } from "../conversation.ts";
import { concat, Fixture } from "../fixture.ts";
import { anyLoss, lostAtEachStep } from "./model_loss_steps.ts";
import { runParameters, timeoutMs } from "./model_runner.ts";

const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));
const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const requestsOf = (sql: string) => [`Q ${sql}`, `${run(sql)} | S`];
const write = "INSERT INTO t VALUES (1)";
const read = "SELECT n FROM t";

/** A BEGIN is the first statement of its request. An error in front of it would skip it on any server. */
const anyBegin = fc.constantFrom(
  ...requestsOf("BEGIN"),
  `B "" "begin" | E "" | S`,
  `Q BEGIN; ${read}`,
  `${run("BEGIN")} | ${run(read)} | S`,
  `${run("BEGIN")} | H`,
  run("BEGIN"),
);
const anyRead = fc.constantFrom(...requestsOf(read));
const anyWrite = fc.constantFrom(...requestsOf(write));
const anyEnd = fc.constantFrom(...requestsOf("COMMIT"), ...requestsOf("ROLLBACK"));
const anyEarlier = fc.oneof(
  anyRead,
  fc.constantFrom(...requestsOf("SET application_name = 'a'"), `Q BEGIN | Q ${read} | Q COMMIT`),
);
const few = (requests: fc.Arbitrary<string>) =>
  fc.array(requests, { maxLength: 2 }).map((each) => each.join(" | "));

/** It has two writes. The Sync before its end ends a segment that has failed. */
const anyScript = fc
  .tuple(few(anyEarlier), anyBegin, few(anyRead), anyWrite, anyWrite, fc.constant("S"), anyEnd)
  .map((parts) => parts.filter((part) => part !== "").join(" | "));

const anyCase = fc.record({
  nodes: fc.constantFrom(1, 2, 2, 2),
  shares: fc.boolean(),
  script: anyScript,
  loss: anyLoss(fc.constantFrom(0, 0, 0, 1)),
});
type Case = typeof anyCase extends fc.Arbitrary<infer Each> ? Each : never;

/** The primary is lost when it has executed the BEGIN, and the standby has not. */
const beforeStandbyAnswers: Case = {
  nodes: 2,
  shares: true,
  script: `Q ${read} | ${run("BEGIN")} | S | Q ${write} | Q ${write} | Q ROLLBACK`,
  loss: { node: 0, sendsFatal: false, turns: [0, 0, 1] },
};

function check({ nodes, shares, script, loss }: Case): void {
  const begin = () => {
    const fixture = new Fixture({ nodes, shares });
    fixture.send(bytesOf(`P "begin" BEGIN | S | Q ${read}`));
    fixture.settle();
    fixture.send(bytesOf(script));
    return fixture;
  };
  for (const { fixture, report } of lostAtEachStep(begin, loss)) {
    const { rows } = fixture.store;
    const isWhole = rows === 2 && !script.includes("ROLLBACK");
    if (rows > 0 && !isWhole) report.fail(`${rows} rows are committed`);
  }
}

test(
  "no write after a lost BEGIN is committed by itself",
  async () => {
    const property = fc.property(anyCase, check);
    await fc.assert(property, { numRuns: 1, examples: [[beforeStandbyAnswers]] });
    await fc.assert(property, runParameters(3));
  },
  timeoutMs,
);
