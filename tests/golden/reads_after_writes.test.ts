/**
 * Which node gets a read after a write or a BEGIN, for each value of disable_load_balance_on_write.
 */
import { describe, expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { concat, Fixture } from "./fixture.ts";

const write = "INSERT INTO t VALUES (1)";
const read = "SELECT n FROM t";
const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
/** More time passes than a write counts as recent. */
const PAUSE = "pause";
const OTHERS_WRITE = "others write";

/** Plays the turns, whose messages are separated by `|`. Returns the nodes that were sent a part of the last one. */
function nodesOfLast(value: string, shares: boolean, turns: readonly string[]): number[] {
  let now = 10_000;
  const requested = new Set<number>();
  const fixture = new Fixture({
    nodes: 2,
    shares,
    settings: { disable_load_balance_on_write: value },
    clock: () => now,
    onNode: (node, bytes) => {
      if (/SELECT n FROM t|EXECUTE r|last/.test(Buffer.from(bytes).toString())) requested.add(node);
    },
  });
  for (const turn of turns) {
    requested.clear();
    if (turn === PAUSE) now += 1000;
    else if (turn === OTHERS_WRITE) fixture.writes.record("db", ["t"]);
    else fixture.send(concat(turn.split(" | ").map(messageOf)));
    fixture.settle();
  }
  return [...requested];
}

const prepared = `Q PREPARE w AS ${write}`;
/** The read is parsed in front of these statements, and bound after them. */
const around = (...sql: string[]) => [
  `P "r" ${read} | ${sql.map(run).join(" | ")} | B "last" "r"`,
  'E "last" | S',
];
const rows: readonly [value: string, node: number, turns: string[]][] = [
  ["always", 1, [`Q PREPARE r AS ${read}`, "Q EXECUTE r"]],
  ["always", 0, [`Q PREPARE r AS ${read}`, `Q ${write}`, "Q EXECUTE r"]],
  ["always", 0, around("SET application_name = 'a'")],
  ["trans_transaction", 0, ["Q BEGIN", `Q ${write}`, "Q COMMIT", ...around("BEGIN")]],
  ["transaction", 0, ["Q BEGIN", ...around("COMMIT", "BEGIN ISOLATION LEVEL SERIALIZABLE")]],
  ["transaction", 1, [`P "r" ${read} | ${run("BEGIN")}`, 'B "last" "r" | E "last" | S']],
  ...[
    [`Q BEGIN; ${write}`],
    [`Q ${write}; BEGIN`],
    ["Q BEGIN", `Q COMMIT; BEGIN; ${write}`],
    [prepared, "Q BEGIN", "Q SELECT 1; EXECUTE w"],
    // The error makes the server skip the COMMIT.
    [
      "Q BEGIN",
      `Q ${write}`,
      "Q SAVEPOINT a",
      `${run("SELECT 1/0")} | ${run("COMMIT")} | S`,
      "Q ROLLBACK TO a",
    ],
  ].map((turns): (typeof rows)[number] => ["dml_adaptive", 0, [...turns, `Q ${read}`]]),
  ["dml_adaptive", 1, [`Q BEGIN; ${write}`, "Q COMMIT", "Q BEGIN", `Q ${read}`]],
  ["dml_adaptive", 1, [`Q ${write}`, "Q BEGIN", `Q ${read}`]],
  ...[
    [`Q ${write}; COMMIT; BEGIN`, "Q ROLLBACK"],
    ["Q BEGIN", `Q COMMIT; BEGIN; ${write}`, PAUSE, "Q COMMIT"],
    [`${run(write)} | H`, PAUSE, "S"],
    [`${run(write)} | ${run("BEGIN")} | S`, PAUSE, "Q COMMIT"],
    [prepared, "Q SELECT 1; EXECUTE w"],
  ].map((turns): (typeof rows)[number] => ["dml_adaptive_global", 0, [...turns, `Q ${read}`]]),
  ["dml_adaptive_global", 0, [`P "r" ${read}`, OTHERS_WRITE, 'B "last" "r" | E "last" | S']],
  ["dml_adaptive_global", 1, [`${run(write)} | S`, PAUSE, "Q SELECT 1", `Q ${read}`]],
];

describe.each([false, true])("shared connections: %p", (shares) => {
  test.each(rows)("with %s node %d gets the last of %j", (value, node, turns) => {
    expect(nodesOfLast(value, shares, turns)).toEqual([node]);
  });
});
