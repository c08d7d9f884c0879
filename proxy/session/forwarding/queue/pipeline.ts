/**
 * Decides which messages may follow a pending statement that ends a transaction or removes names.
 * It is valid only until the server responds.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { mayBeMultiStatement, mayDeallocate, mayReadCopyData } from "../../../protocol/effects.ts";

/**
 * A DEALLOCATE's response determines which statements exist. It may also trigger an internal Close,
 * which would break a COPY.
 */
function dependsOnDeallocate(analysis: StatementAnalysis): boolean {
  const { kind } = analysis.statement;
  const usesNames = kind === "prepare" || kind === "execute" || analysis.executes !== undefined;
  return usesNames || mayBeMultiStatement(analysis) || mayReadCopyData(analysis);
}

export class Pipeline {
  /** Whether a deallocation may be in flight. Only complete unnamed statements may follow. */
  #deallocates = false;
  /** The statement of the last `onCompleteStatement`, until it is executed. */
  #complete: StatementAnalysis | undefined;

  /**
   * All messages of this statement have arrived, and they create no named statement or portal.
   * `name` is the statement that they use.
   */
  onCompleteStatement(analysis: StatementAnalysis, name = ""): void {
    this.#complete = name !== "" && this.#deallocates ? undefined : analysis;
  }

  admits(analysis: StatementAnalysis): boolean {
    return !this.#deallocates || (analysis === this.#complete && !dependsOnDeallocate(analysis));
  }

  onExecute(analysis: StatementAnalysis): void {
    this.#complete = undefined;
    this.#deallocates ||= mayDeallocate(analysis);
  }
}
