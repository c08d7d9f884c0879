/** Whichever servers are lost, and whenever: a transaction that was sent whole commits all of its writes or none. */
import { test } from "bun:test";
import fc from "fast-check";
import { messagesIn } from "../../proxy/session/forwarding/unbegun.ts";
import { messageOf } from "./conversation.ts";
import { Fate } from "./model_fate.ts";
import { numRuns, Report, seed, timeoutMs, traceOf } from "./model_play.ts";
import { concat, Stage } from "./stage.ts";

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
  /** At each step one of those goes on that can: a server answers one message, or pgpool answers in its place. */
  turns: fc.array(fc.nat(5), { maxLength: 30, size: "max" }),
  lost: fc.constantFrom(0, 0, 0, 1),
  goodbye: fc.boolean(),
});
type Case = typeof anyCase extends fc.Arbitrary<infer Each> ? Each : never;

/** The primary is lost when it has executed the BEGIN, and the standby has not. */
const beforeStandbyAnswers: Case = {
  nodes: 2,
  shares: true,
  script: `Q ${read} | ${run("BEGIN")} | S | Q ${write} | Q ${write} | Q ROLLBACK`,
  turns: [0, 0, 1],
  lost: 0,
  goodbye: false,
};

/** Loses the node after so many steps. Returns false when all was answered before that. */
function checkAt(steps: number, { nodes, shares, script, turns, lost, goodbye }: Case): boolean {
  const stage = new Stage({ nodes, shares });
  stage.say(bytesOf(`P "begin" BEGIN | S | Q ${read}`));
  stage.settle();
  const from = stage.seen.length;
  stage.say(bytesOf(script));
  for (let step = 0; step < steps; step++) {
    const working = stage.nodes.filter(({ idle }) => !idle);
    if (working.length === 0 && !stage.session.busy) return false;
    // A turn may have nothing to do. After the given turns the first one goes on that can.
    const node = working[(turns[step] ?? 0) % (working.length + 1)];
    if (node === undefined) stage.runTasks();
    else stage.hear(node, 1);
  }
  const fate = new Fate(stage, []);
  fate.move({ kind: "lose", id: lost, goodbye, bytes: 10_000 });
  fate.conclude();
  const { rows } = stage.store;
  if (rows === 0 || (rows === 2 && !script.includes("ROLLBACK"))) return true;
  const report = new Report();
  report.note("the client was told", traceOf(messagesIn(stage.seen.subarray(from))));
  return report.fail(`${rows} rows are committed after a loss at step ${steps}`);
}

test(
  "no write behind a lost BEGIN is committed by itself",
  () => {
    const check = (given: Case) => {
      for (let steps = 0; checkAt(steps, given); ) steps++;
    };
    const options = { seed, numRuns: Math.ceil(numRuns / 3), includeErrorInReport: true };
    fc.assert(fc.property(anyCase, check), { ...options, examples: [[beforeStandbyAnswers]] });
  },
  timeoutMs,
);
