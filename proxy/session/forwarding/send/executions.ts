/** Tells the parts of a session that a statement or request was sent, in either protocol. */

import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";
import { type SequenceGuardContext, sendSequenceGuard } from "./sequence_guards.ts";
import type { StatementPoolingContext } from "./statement_pooling.ts";
import { StatementPooling } from "./statement_pooling.ts";

type ExecutionsContext = Pick<SessionCore, "ports" | "router" | "cache"> &
  SequenceGuardContext &
  StatementPoolingContext & {
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly transactions: TransactionManager;
  };

export type Execution = StatementText & {
  readonly link: NodeLink;
  readonly reason: RouteReason;
  readonly label: "" | "Execute";
  /** The analysis with the setting names from the Bind. */
  readonly bound?: StatementAnalysis | undefined;
  /** Whether more input has arrived. */
  readonly isFollowed: boolean;
};

export class Executions {
  readonly #session: ExecutionsContext;
  /** Created in statement mode. */
  #statementPooling: StatementPooling | undefined;

  constructor(session: ExecutionsContext) {
    this.#session = session;
  }

  /** Call before queuing the response of a Query or Execute. */
  onSent({ analysis, sql, link, reason, label, bound, isFollowed }: Execution): void {
    const { cache, nodes, ports, router, transactions } = this.#session;
    if (ports.leases?.rejectsBlocks === true) {
      this.#statementPooling ??= new StatementPooling(this.#session);
      this.#statementPooling.onExecute(analysis);
    }
    nodes.onExecute(analysis, link, isFollowed);
    transactions.onExecute(analysis);
    // PostgreSQL refuses a Parse of several statements, so a COMMIT among them ends nothing.
    if (label === "" || !analysis.containsTransactionEnd) router.onSent(analysis);
    cache?.onSent(analysis, link);
    sendSequenceGuard(this.#session, link, bound ?? analysis, sql);
    ports.recorder.sent(link, label, sql, bound ?? analysis, reason);
  }

  /** Call after the client's Query or Sync. `isLast`: no more input has arrived. */
  onRequestSent(link: NodeLink, isLast: boolean): void {
    this.#statementPooling?.onRequestSent();
    this.#session.transactions.onRequestSent(link, isLast);
  }

  onDrained(): void {
    this.#statementPooling?.onDrained();
  }
}
