/** A minimal model of `TransactionBlock`, for tests that route statements without a session. */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/statement_analysis.ts";
import type { TransactionStatus } from "../../../core/wire/backend.ts";
import { primaryOf } from "../../../proxy/routing/balance.ts";
import { isReplayable } from "../../../proxy/routing/local_settings.ts";
import type { RoutingSession } from "../../../proxy/routing/session_routing.ts";
import { mayBeginOnStandby } from "../../../proxy/routing/transaction_blocks.ts";
import type { RoutingView } from "../../../proxy/routing/view.ts";

type Executed = {
  readonly analysis: StatementAnalysis;
  readonly node: NodeId;
  /** The transaction status after the statement. */
  readonly status: TransactionStatus;
};

/** Updates `session.block`. Call before `onReady` and `recordSuccess`. */
export function updateBlock(
  session: RoutingSession,
  { analysis, node, status }: Executed,
  { cluster, rules }: RoutingView,
): void {
  if (rules.replicates) return;
  const place = (node: NodeId | undefined, isMovable: boolean) => {
    Object.assign(session, { block: { node, isMovable, isLazy: false } });
  };
  const { statement } = analysis;
  if (status === "I") place(undefined, false);
  else if (session.status === "I") {
    const isDeclared =
      statement.kind === "transaction" &&
      statement.control.kind === "begin" &&
      !analysis.multiStatement &&
      mayBeginOnStandby(statement.control, session, cluster, rules);
    place(isDeclared ? undefined : node, isDeclared);
  } else if (session.block.isMovable) {
    const isStandbyRead = node !== primaryOf(cluster) && session.isolation === "read_committed";
    place(node, isStandbyRead || isReplayable(analysis, session));
  }
}
