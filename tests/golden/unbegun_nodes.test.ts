/** A standby on which the transaction has not begun follows the primary through its failures. */
import { test } from "bun:test";
import { check } from "./model_play.ts";
import { parse, query, runs, type Script, sync } from "./model_scripts.ts";

const extended = (sql: string): Script => [parse("", sql), ...runs("")];

/**
 * The first Parse goes to both nodes, and the second one fails. The COMMIT waits for all answers, so the primary
 * alone gets the Sync.
 */
const failedSegment = [
  parse("", "BEGIN"),
  parse("", "SELECT n FROM missing"),
  ...extended("COMMIT"),
];

test.each([
  ["a ROLLBACK TO that fails", extended("ROLLBACK TO b")],
  ["a simple ROLLBACK TO that fails", [query("ROLLBACK TO b")]],
  ["a ROLLBACK TO that succeeds", extended("ROLLBACK TO a")],
  ["a SAVEPOINT", extended("SAVEPOINT b")],
  ["a BEGIN", extended("BEGIN")],
  ["a simple BEGIN", [query("BEGIN")]],
  ["ROLLBACK AND CHAIN", extended("ROLLBACK AND CHAIN")],
])("the standby stays when a failed segment is followed by %s", (_, next) => {
  const begun = ["BEGIN", "INSERT INTO t VALUES (1)", "SAVEPOINT a"].map(query);
  const rest = ["ROLLBACK AND CHAIN", "SELECT n FROM t", "COMMIT"].map(query);
  check(
    { nodes: 2, shares: true },
    [...begun, ...failedSegment, ...next, ...rest, sync],
    [],
    [0.5],
  );
});
