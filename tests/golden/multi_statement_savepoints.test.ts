/** Savepoints within query strings, with standbys: the client sees one transaction, with its own writes and settings. */
import { test } from "bun:test";
import * as fc from "fast-check";
import { messageOf } from "./conversation.ts";
import { checkInTurn, randomFraction, runParameters, timeoutMs } from "./model/model_runner.ts";
import { query } from "./model/model_scripts.ts";

const insert = "INSERT INTO t VALUES (1)";
const looks = ["SELECT n FROM t", "SHOW statement_timeout"];

function check(shares: boolean, texts: readonly string[], draws: readonly number[] = [0]): void {
  const turns = ["BEGIN", ...texts, ...looks, "COMMIT", ...looks].map((sql) => [query(sql)]);
  checkInTurn({ nodes: 2, shares }, turns, draws);
  checkInTurn({ nodes: 2, shares }, [turns.flat()], draws);
}

test.each(
  [
    ["SAVEPOINT a", "SELECT 1/0", "ROLLBACK TO a; RELEASE a", insert],
    ["SAVEPOINT a", "UPDATE busy SET n = 1", `ROLLBACK TO a; ${insert}`],
    ["SAVEPOINT a", "SET statement_timeout = '7'", "ROLLBACK TO a; RELEASE a"],
    ["SAVEPOINT a", "SET statement_timeout = '7'", "SELECT 1; ROLLBACK TO a"],
    ["SAVEPOINT a", "SET statement_timeout = '7'", "ROLLBACK TO a; COMMIT; SAVEPOINT a"],
    ["SAVEPOINT a", insert, "RELEASE a; SAVEPOINT a", "ROLLBACK TO a"],
    ["SAVEPOINT a", `${insert}; SAVEPOINT a; SELECT 1/0`, "ROLLBACK TO a"],
  ].map((texts) => [texts]),
)("%j", (texts) => {
  for (const shares of [false, true]) check(shares, texts);
});

test(
  "in any order",
  async () => {
    const statement = fc.constantFrom(
      ...["SAVEPOINT a", "SAVEPOINT a", "ROLLBACK TO a", "ROLLBACK TO a", "RELEASE a"],
      ...["SET statement_timeout = '7'", "SET LOCAL statement_timeout = '8'"],
      ...[insert, "SELECT 1/0", "UPDATE busy SET n = 1", ...looks],
      ...["BEGIN", "COMMIT", "ROLLBACK"],
    );
    const text = fc.array(statement, { minLength: 1, maxLength: 3 }).map((all) => all.join("; "));
    const texts = fc.array(fc.oneof(statement, text), { maxLength: 8 });
    const draws = fc.array(randomFraction, { minLength: 1, maxLength: 4 });
    await fc.assert(fc.property(fc.boolean(), texts, draws, check), runParameters());
  },
  timeoutMs,
);

test.each([false, true])(
  "a standby keeps its portal after a ROLLBACK TO that repairs nothing (shared connections: %p)",
  (shares) => {
    const steps = [
      ...["Q BEGIN", 'P "" SELECT generate_series(1, 5) | B p "" | E p 2 | S', "Q SAVEPOINT a"],
      ...["Q ROLLBACK TO a; SET LOCAL statement_timeout = '8'", "E p | S"],
    ];
    checkInTurn(
      { nodes: 2, shares },
      steps.map((step) => step.split(" | ").map(messageOf)),
      [0],
    );
  },
);

test(
  "a standby keeps its portal through query strings in any order",
  async () => {
    const statement = fc.constantFrom(
      ...["SAVEPOINT a", "SAVEPOINT a", "ROLLBACK TO a", "RELEASE a", "CLOSE p"],
      ...["SET LOCAL statement_timeout = '8'", insert, "SELECT 1/0", ...looks],
    );
    const text = fc.array(statement, { minLength: 1, maxLength: 4 }).map((all) => all.join("; "));
    const opening = ["Q BEGIN", 'P "" SELECT generate_series(1, 5) | B p "" | E p 2 | S'];
    const draws = fc.array(randomFraction, { minLength: 1, maxLength: 4 });
    const property = fc.property(
      fc.boolean(),
      fc.array(text, { maxLength: 4 }),
      draws,
      (shares, texts, drawn) => {
        const steps = [...opening, ...texts.map((sql) => `Q ${sql}`), "E p | S", "Q COMMIT"];
        const turns = steps.map((step) => step.split(" | ").map(messageOf));
        checkInTurn({ nodes: 2, shares }, turns, drawn);
        checkInTurn({ nodes: 2, shares }, [turns.flat()], drawn);
      },
    );
    await fc.assert(property, runParameters());
  },
  timeoutMs,
);
