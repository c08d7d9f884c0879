/** Fuzzers of statement analysis: every input must yield a correct analysis. */

import * as fc from "fast-check";
import { normalizeQuery } from "../../core/sql/syntax/normalize.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import { sqlFromTokens, sqlWithConstants } from "../core/sql/sql_generators.ts";
import { loadUncached } from "../core/sql/uncached.ts";
import { codePoint } from "../unicode.ts";
import { type Fuzzer, fuzzer } from "./fuzzer.ts";

const parser = StatementParser.load();
const uncached = loadUncached();

const anyText = fc.oneof(
  fc.string({ unit: codePoint, maxLength: 200 }),
  sqlFromTokens,
  fc.tuple(sqlWithConstants, fc.string(), sqlWithConstants).map((parts) => parts.join("")),
);

export const sqlFuzzers: readonly Fuzzer[] = [
  fuzzer({
    name: "facts",
    claim: "any text has facts, and nothing is thrown",
    runs: 20_000,
    input: anyText,
    check: async (sql) => {
      const analysis = (await parser).analysis(sql);
      if (!["primary", "either", "both"].includes(analysis.destination)) throw new Error(sql);
    },
  }),
  fuzzer({
    name: "shape",
    claim: "a text and its shape have the same facts",
    runs: 20_000,
    input: fc.oneof(sqlWithConstants, sqlFromTokens),
    check: async (sql) => {
      const shape = normalizeQuery(sql);
      if (!shape.shareable) return;
      const { analysis } = await uncached;
      const [text, shaped] = [analysis(sql), analysis(shape.text)];
      if (!Bun.deepEquals(text, shaped)) throw new Error(shape.text);
    },
  }),
];
