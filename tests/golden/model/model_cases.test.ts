/**
 * Rare conversations, which the random ones of model.test.ts reach only with some seeds. One model
 * server is the reference.
 */
import { test } from "bun:test";
import { messageOf } from "../conversation.ts";
import { check, checkInTurn } from "./model_runner.ts";

const turnsOf = (steps: readonly string[]) => steps.map((step) => step.split(" | ").map(messageOf));

test.each([false, true])(
  "a COMMIT waits after a Describe that a standby refuses (shared connections: %p)",
  (shares) => {
    const steps = [
      'P s SELECT 1 | B "" s | E "" | S | Q BEGIN | Q UPDATE busy SET n = 1',
      'D S s | P "" COMMIT | B "" "" | E "" | S',
    ];
    const turns = turnsOf(steps);
    check({ nodes: 2, shares }, turns.flat(), [], [0]);
    checkInTurn({ nodes: 2, shares }, turns, [0]);
  },
);

test("a Bind with a value for BEGIN is rejected where pgpool would answer that BEGIN itself", () => {
  const script = 'P "" BEGIN | B "" "" 1 | E "" | S | Q SELECT 1'.split(" | ").map(messageOf);
  for (const nodes of [1, 2]) check({ nodes, shares: true }, script, [], [0]);
});

test("a shared statement is prepared again after a Parse of the same SQL was refused", () => {
  const insert = "INSERT INTO t VALUES ($1)";
  const steps = [
    `Q BEGIN | P s1 ${insert} | S | Q SAVEPOINT a | Q SELECT 1/0`,
    `P s2 ${insert} | S`,
    'D S s1 | S | Q ROLLBACK TO a | B "" s1 1 | E "" | S | Q COMMIT',
  ];
  const turns = turnsOf(steps);
  for (const nodes of [1, 2]) checkInTurn({ nodes, shares: true }, turns, [0]);
});

test("in native replication a Describe finds no statement whose Parse was refused in the segment before", () => {
  const output = 'P s SELECT n FROM missing | B "" s | E "" | S | D S s | S';
  check({ nodes: 2, mode: "native_replication" }, output.split(" | ").map(messageOf), [], [0]);
});

test("the standby runs a DISCARD ALL in the segment that ends a transaction which it lacks", () => {
  const steps = [
    "Q BEGIN; SELECT n FROM t",
    'P "" ROLLBACK | B "" "" | E "" | P s DISCARD ALL | B "" s | E "" | S',
    "P s BEGIN | S",
  ];
  checkInTurn({ nodes: 2 }, turnsOf(steps), [0]);
});

test.each([
  ["in its segment", "P s1 SELECT n FROM missing | P s2 SELECT n FROM missing | S"],
  ["in the next one", "P s1 SELECT n FROM missing | S | P s2 SELECT n FROM missing | S"],
])("a refused Parse of shared SQL creates no statement for the same Parse %s", (_, refused) => {
  for (const nodes of [1, 2])
    checkInTurn({ nodes, shares: true }, turnsOf([refused, "P s2 SELECT 1 | S"]), [0]);
});

test("a shared statement is found in a pipeline after a refused Parse of the same SQL", () => {
  const insert = "INSERT INTO t VALUES ($1)";
  const steps = [`Q BEGIN | P s1 ${insert} | S | Q SELECT 1/0`, `P s2 ${insert} | S | D S s1 | S`];
  for (const nodes of [1, 2]) checkInTurn({ nodes, shares: true }, turnsOf(steps), [0]);
});

test("in native replication the response to a Query closes no portal that was bound after it", () => {
  const steps = ['Q SELECT 1 | P "" SELECT 1 | B "" "" | H', 'E "" | S'];
  for (const nodes of [1, 2])
    checkInTurn({ nodes, mode: "native_replication" }, turnsOf(steps), [0]);
});

test("in native replication a changed parameter comes before the ReadyForQuery of a pipelined BEGIN", () => {
  const steps = [
    "Q INSERT INTO t VALUES (1) | Q BEGIN | Q SET application_name = 'app' | Q SELECT 1/0",
    'P "" COMMIT | B "" "" | E "" | P "" BEGIN | B "" "" | E "" | S | P "" INSERT INTO t VALUES (1) | B "" "" | E "" | S',
  ];
  for (const nodes of [1, 2])
    checkInTurn({ nodes, mode: "native_replication" }, turnsOf(steps), [0]);
});

test("a shared statement keeps its name when an error discards its Close in the segment before a Parse", () => {
  const output =
    'P s UPDATE busy SET n = 1 | B "" s | E "" | C S s | S | P s INSERT INTO t VALUES (1) | S';
  for (const nodes of [1, 2]) checkInTurn({ nodes, shares: true }, turnsOf([output]), [0]);
});
