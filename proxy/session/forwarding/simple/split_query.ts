/**
 * Splits a multi-statement query into separate Query messages, run in order. Its statements may
 * need different nodes when a standby holds the transaction's snapshot or one of its portals.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { partsInBlock, type QueryPart } from "../../../../core/sql/analysis/query_parts.ts";
import type { PendingResponse } from "../../protocol/pending_response.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import type { SessionContext } from "../context.ts";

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

const cursorKeywords = /\b(?:fetch|move|close)\b/i;

/** Returns undefined if no split is needed. */
export function splitForStandby(
  session: SessionContext,
  { portals, statements }: ClientNames,
  analysis: StatementAnalysis,
  sql: string,
): SplitQuery | undefined {
  const { multiStatement, isAnalysed, onlySettings, savepointsWithin } = analysis;
  if (!multiStatement || !isAnalysed || onlySettings || savepointsWithin === "all")
    return undefined;
  const { router, transaction, primaryLink } = session;
  if (transaction.status === "I") return undefined;
  const concernsPortal =
    portals.hasNamed &&
    (savepointsWithin === "some" || cursorKeywords.test(sql)) &&
    [...portals.values()].some(
      ({ name, isOpen, links }) => name !== "" && isOpen !== "no" && !links.includes(primaryLink),
    );
  const hasSnapshot = router.snapshotNode !== undefined;
  if (!hasSnapshot && !concernsPortal) return undefined;
  // Internal statement names are reserved on the nodes only for an unsplit query string.
  if (statements.internalNamesIn(analysis).length > 0) return undefined;
  const parts = partsInBlock(sql, (part) => router.analysis(part), hasSnapshot);
  return parts.length > 1 ? new SplitQuery(sql, parts) : undefined;
}
