/** Matches the statements of a process's clients against the operator's blocks. */

import {
  type StatementBlock,
  StatementBlocked,
  whyNotBlockable,
} from "../../../core/reports/console/statement_blocks.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { toErrorResponse } from "../../../core/wire/backend.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { statementFingerprint } from "../../stats/statement_stats.ts";
import type { StatementPolicy } from "./statement_policies.ts";

export class StatementBlocks implements StatementPolicy {
  readonly isPure = true;
  #list: readonly StatementBlock[] = [];
  /** The ErrorResponse for each statement ID. */
  #errors = new Map<string, Uint8Array>();
  /** Queries that share an analysis share their ID. Null: not blocked. */
  #results = new WeakMap<StatementAnalysis, Uint8Array | null>();

  get list(): readonly StatementBlock[] {
    return this.#list;
  }

  replace(list: readonly StatementBlock[]): void {
    this.#list = list;
    this.#errors = new Map(
      list.map((block) => [block.query_id, toErrorResponse(new StatementBlocked(block))]),
    );
    this.#results = new WeakMap();
  }

  check(statement: StatementText): Uint8Array | undefined {
    const { analysis } = statement;
    const cached = this.#results.get(analysis);
    if (cached !== undefined) return cached ?? undefined;
    const { id, query } = statementFingerprint(analysis, statement.sql);
    const found = this.#errors.get(id);
    // The text of a forced block was not known when it was added.
    const error = found && whyNotBlockable(query) === undefined ? found : undefined;
    if (analysis.isAnalysed) this.#results.set(analysis, error ?? null);
    return error;
  }
}
