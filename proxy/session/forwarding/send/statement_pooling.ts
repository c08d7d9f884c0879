/** pool_mode = statement: ends the session of a client whose request leaves a transaction block open. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { beginsTransaction, mayBeMultiStatement } from "../../../protocol/effects.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type StatementPoolingContext = Pick<SessionCore, "ports" | "transaction"> & {
  readonly nodes: SessionNodes;
};

export class StatementPooling {
  readonly #session: StatementPoolingContext;
  /** Whether the current request may leave a block open. */
  #mayBeRejected = false;

  constructor(session: StatementPoolingContext) {
    this.#session = session;
  }

  onExecute(analysis: StatementAnalysis): void {
    this.#mayBeRejected ||=
      beginsTransaction(analysis) ||
      mayBeMultiStatement(analysis) ||
      analysis.statement.kind === "execute";
  }

  /** Blocks the messages that could run in a rejected block. */
  onRequestSent(): void {
    if (this.#mayBeRejected) this.#session.nodes.blockNext("all");
    this.#mayBeRejected = false;
  }

  onDrained(): void {
    const { ports, transaction } = this.#session;
    if (transaction.isOpen && transaction.block.node !== undefined) ports.leases?.rejectBlock();
  }
}
