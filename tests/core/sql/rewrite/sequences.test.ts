/** Queries that read and set sequence values. Their effects are covered by cluster tests. */
import { expect, test } from "bun:test";
import {
  catchUpSql,
  parseSequenceValues,
  sequenceValuesSql,
} from "../../../../core/sql/rewrite/sequences.ts";

test("only used sequences are returned, with quoted names", () => {
  const received =
    '[["public", "t_id_seq", 1, true, "7"], ["A\\"b", "s", 1, true, "-9223372036854775808"], ["x", "y", 1, true, null], ["x", "z", 20, true, "40"], ["x", "w", 1, false, null]]';
  expect(parseSequenceValues(received)).toEqual({
    values: [
      { name: '"public"."t_id_seq"', last: "7" },
      { name: '"A""b"."s"', last: "-9223372036854775808" },
    ],
    unreadable: [
      'sequence "x"."z" caches 20 values per session',
      'permission denied for sequence "x"."w"',
    ],
  });
  for (const nothing of [null, undefined, "null", "[]", "{}"]) {
    expect(parseSequenceValues(nothing)).toEqual({ values: [], unreadable: [] });
  }
});

test("names that need quotes keep them", () => {
  expect(sequenceValuesSql([{ kind: "row", table: `"o'clock"."t"` }])).toContain(
    `to_regclass('"o''clock"."t"')`,
  );
  expect(catchUpSql([{ name: `"o'clock"."s"`, last: "7" }])).toContain(
    `(pg_catalog.to_regclass('"o''clock"."s"'), '7'::pg_catalog.int8)`,
  );
});
