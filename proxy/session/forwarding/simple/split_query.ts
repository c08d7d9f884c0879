/**
 * Splits a multi-statement query into separate Query messages, run in order. While its block is fixed
 * to a standby, a statement may need the primary, as do those after the block's end.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { partsInBlock, type QueryPart } from "../../../../core/sql/analysis/query_parts.ts";
import type { PendingResponse } from "../../protocol/pending_response.ts";
import type { SessionCore } from "../session_core.ts";

export type SplitQueryContext = Pick<SessionCore, "router" | "names">;

export class SplitQuery {
  /** The original query string. */
  readonly sql: string;
  readonly #parts: readonly QueryPart[];
  /** The number of parts that were sent. */
  sent = 0;

  constructor(sql: string, parts: readonly QueryPart[]) {
    this.sql = sql;
    this.#parts = parts;
  }

  get isSent(): boolean {
    return this.sent === this.#parts.length;
  }

  /** The text of the next part. */
  get text(): string {
    const part = this.#parts[this.sent];
    return this.sql.slice(part?.from, part?.to);
  }

  /** Advances to the next part. */
  takePart(): PendingResponse["part"] {
    const before = this.sql.slice(0, this.#parts[this.sent++]?.from);
    return { before, isLast: this.isSent };
  }
}

/** Returns undefined if no split is needed. */
export function splitForStandby(
  { names, router }: SplitQueryContext,
  analysis: StatementAnalysis,
  sql: string,
): SplitQuery | undefined {
  const { multiStatement, isAnalysed, savepointsWithin } = analysis;
  if (!multiStatement || !isAnalysed || savepointsWithin === "all") return undefined;
  if (router.fixedStandby === undefined) return undefined;
  // Internal statement names are reserved on the nodes only for an unsplit query string.
  if (names.statements.internalNamesIn(analysis).length > 0) return undefined;
  const parts = partsInBlock(sql, (part) => router.analysis(part));
  return parts.length > 1 ? new SplitQuery(sql, parts) : undefined;
}
