/** A block that moves between servers and connections gets the responses of a single server. */

import { test } from "bun:test";
import * as fc from "fast-check";
import { check, checkInTurn, runParameters, timeoutMs } from "./model_runner.ts";
import {
  bind,
  block,
  describeOf,
  execute,
  parse,
  query,
  type Script,
  sync,
} from "./model_scripts.ts";

const texts = fc.constantFrom(
  ...["SELECT 1", "SELECT n FROM t", "SELECT n FROM t", "SELECT 1/0", "SELECT n FROM missing"],
  ...["SAVEPOINT a", "SAVEPOINT a", "ROLLBACK TO a", "ROLLBACK TO a", "RELEASE a"],
  ...["SET LOCAL statement_timeout = '7'", "SHOW statement_timeout", "SET statement_timeout = '9'"],
  ...["INSERT INTO t VALUES (1)", "COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "BEGIN"],
);
const run = (sql: string): Script => [
  parse("", sql),
  bind("", ""),
  describeOf("P", ""),
  execute(""),
];
const request = fc.oneof(
  { weight: 4, arbitrary: texts.map((sql): Script => [query(sql)]) },
  { weight: 4, arbitrary: texts.map((sql): Script => [...run(sql), sync]) },
  fc.array(texts, { minLength: 2, maxLength: 3 }).map((all): Script => [...all.flatMap(run), sync]),
  block,
);
const requests = fc
  .array(request, { minLength: 3, maxLength: 12, size: "max" })
  .map((all) => [[query("BEGIN")], ...all, [query("COMMIT")], [query("SELECT n FROM t")]]);

const recovery = ["BEGIN", "SAVEPOINT a", "SELECT 1/0", "ROLLBACK TO a", "SELECT 1", "COMMIT"].map(
  (sql): Script => [query(sql)],
);

test.each([
  { nodes: 1, shares: true, isLazy: true },
  { nodes: 2, shares: true, isLazy: true },
  { nodes: 2, shares: true },
  { nodes: 2 },
])(
  "%j",
  async (cluster) => {
    const property = fc.property(requests, fc.boolean(), (turns, waits) => {
      if (waits) checkInTurn(cluster, turns, [0.5]);
      else check(cluster, turns.flat(), [], [0.5]);
    });
    await fc.assert(property, { numRuns: 1, examples: [[recovery, true]] });
    await fc.assert(property, runParameters());
  },
  timeoutMs,
);
