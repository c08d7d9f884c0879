import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";

export type StatementText = { readonly analysis: StatementAnalysis; readonly sql: string };
