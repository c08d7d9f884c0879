/** Analyzes and rewrites SQL without the parser's cache, as a reference for cached results. */

import { analyzeSql, type StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { RewriteContext, Rewriting } from "../../../core/sql/rewrite/rewrite.ts";
import { planRewriting } from "../../../core/sql/rewrite/rewrite_plan.ts";
import { statementsOf } from "../../../core/sql/syntax/parse_tree.ts";
import { TokenizedSql } from "../../../core/sql/syntax/tokens.ts";
import { compileGrammar, Grammar } from "../../../proxy/parser/grammar.ts";

export type Uncached = {
  readonly analysis: (sql: string) => StatementAnalysis;
  readonly rewriting: (sql: string, context: RewriteContext) => Rewriting | undefined;
};

export async function loadUncached(): Promise<Uncached> {
  const grammar = await Grammar.instantiate(await compileGrammar());
  const parse = (sql: string) =>
    sql === "" ? ({ kind: "error", message: "empty" } as const) : grammar.parse(sql);
  return {
    analysis: (sql) => analyzeSql(sql, parse(sql)),
    rewriting: (sql, context) => {
      const outcome = parse(sql);
      if (outcome.kind !== "tree") return undefined;
      return planRewriting(new TokenizedSql(sql), statementsOf(outcome.tree), context);
    },
  };
}
