/** A template built from one query rewrites every query of its pattern as the parser does. */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import {
  type RewriteContext,
  type Rewriting,
  withLiterals,
} from "../../../../core/sql/rewrite/rewrite.ts";
import { RewritingTemplate } from "../../../../core/sql/rewrite/rewrite_template.ts";
import { noTable, type TableColumns } from "../../../../core/sql/rewrite/table_columns.ts";
import { matchesBytes } from "../../../../core/sql/syntax/byte_pattern.ts";
import { timestampText } from "../../../../core/sql/syntax/time_expressions.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

const parser = await StatementParser.load();

/** The last column of table `t` has the time as its default. Other tables have no such column. */
const t: TableColumns = {
  ...noTable,
  columns: [
    { name: "a", type: "integer", category: "N", timeDefault: undefined },
    { name: "ts", type: "timestamp with time zone", category: "D", timeDefault: "now()" },
  ],
};
const context: RewriteContext = {
  columnsOf: ({ name }) => (name === "t" ? t : noTable),
  addedParameters: () => [],
};

const rewritingOf = (sql: string) =>
  parser.rewriting(sql, parser.analysis(sql), context) as Rewriting;
const queryOf = (sql: string) => encodeFrontend({ kind: "Query", sql });

function templateOf(sql: string): RewritingTemplate | undefined {
  const rewriting = rewritingOf(sql);
  expect(rewriting).toBeDefined();
  return RewritingTemplate.of(parser.patternOf(sql) as Uint8Array, sql, rewriting);
}

const number = fc.oneof(fc.nat(9), fc.nat(999_999_999));
const string = fc
  .array(fc.constantFrom(...'a1 ,)"é日😀', "f(now())", "--", "x".repeat(300)), { maxLength: 4 })
  .map((pieces) => pieces.join(""));
const constants = fc.array(fc.tuple(number, string), { minLength: 6, maxLength: 6 });
const moment = fc.integer({ min: 0, max: 2 ** 50 }).map(timestampText);

/** In a form `#` stands for a number and `?` for a string. */
function filled(form: string, values: readonly (readonly [number, string])[]): string {
  let next = 0;
  return form.replace(/[#?]/g, (mark) => {
    const [number, string] = values[next++] ?? [0, ""];
    return mark === "#" ? String(number) : `'${string}'`;
  });
}

test.each([
  "INSERT INTO u VALUES (CURRENT_TIMESTAMP)",
  "INSERT INTO u (a, b, c, d) VALUES (#, #, -#, CURRENT_TIMESTAMP);",
  "INSERT INTO u VALUES (?, now(), #, ?)",
  "INSERT INTO u VALUES (now(),?,CURRENT_TIMESTAMP,#,pg_catalog.now( ),?)",
  "UPDATE u SET b = ?, ts = transaction_timestamp() WHERE a = #",
  "DELETE FROM u WHERE ts < now() AND b = ?",
  "INSERT INTO u VALUES (#, ?, now()), (#, ?, now())",
  "INSERT INTO u VALUES (#, 'now'::timestamptz, #)",
  "INSERT INTO t VALUES (#, now()) RETURNING ?",
])("%s", async (form) => {
  await fc.assert(
    fc.property(constants, constants, moment, (learned, values, time) => {
      const [first, sql] = [filled(form, learned), filled(form, values)];
      const bytes = Buffer.from(sql);
      expect(matchesBytes(parser.patternOf(first) as Uint8Array, bytes, 0, bytes.length)).toBe(
        true,
      );
      const template = templateOf(first);
      const rewriting = rewritingOf(sql);
      expect(template?.rewritingOf(sql)).toEqual(rewriting);
      const expected = queryOf(withLiterals(sql, rewriting, [time]));
      expect(template?.queryOf(queryOf(sql), time)).toEqual(new Uint8Array(expected));
    }),
    { seed: 7, numRuns: 100 },
  );
});

test.each([
  ["another time than that of the transaction", "INSERT INTO u VALUES (1, clock_timestamp())"],
  ["a time that depends on the time zone", "INSERT INTO u VALUES (1, LOCALTIMESTAMP)"],
  ["a precision", "INSERT INTO u VALUES (1, CURRENT_TIMESTAMP(3))"],
  ["a default", "INSERT INTO t (a) VALUES (1)"],
])("no template is made for %s", (_, sql) => {
  expect(templateOf(sql)).toBeUndefined();
});
