/** Decides where a routed statement runs in a transaction block, and what it leaves in the block. */

import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import { isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { isReplayable, isReplayableOnPrimary } from "../../../routing/local_settings.ts";
import { hasOneSnapshot } from "../../../routing/snapshot_routing.ts";
import type { BlockLog } from "../../../transaction/block_log.ts";
import type { BlockUse, Target } from "../../../transaction/block_use.ts";
import type { ClientTransaction } from "../../../transaction/client_transaction.ts";
import type { RequestShape } from "./request_shape.ts";

/** The state of an open block and of its session. */
export interface BlockView {
  readonly transaction: ClientTransaction;
  readonly primaryLink: NodeLink;
  /** Undefined while no server has the block. */
  readonly link: NodeLink | undefined;
  /** Undefined unless the block can be replayed. */
  readonly log: BlockLog | undefined;
  /** Whether a later statement may need another connection to the primary. */
  readonly defersChoice: boolean;
  /** Whether disable_load_balance_on_write lets reads leave a block that holds table locks on the primary. */
  readonly balancesAfterWrite: boolean;
  /** Whether the statement would have to wait for a connection to this server. */
  wouldWait(link: NodeLink): boolean;
  /** Whether the server itself rejects writes. */
  isStandby(link: NodeLink): boolean;
  /** Whether the catalogs show that this read depends on nothing in its transaction. */
  isMovableRead(statement: StatementText): boolean;
}

/** A statement with its route. `size` is that of its messages. */
export type RoutedStatement = StatementText & {
  readonly link: NodeLink;
  readonly reason: RouteReason;
  readonly shape: RequestShape;
  readonly size: number;
};

export function targetInBlock(statement: RoutedStatement, block: BlockView): Target {
  const { log, transaction, link: home = block.primaryLink } = block;
  if (log !== undefined && transaction.block.isMovable)
    return targetInMovable(statement, log, block);
  const { link, reason } = statement;
  if (link !== home && mayRunAlone(statement, block)) return { link, reason, use: "alone" };
  const use = log === undefined ? "fix" : useOnPrimary(statement, log, block);
  return { link: home, reason: link === home ? reason : "open_on_primary", use };
}

/** Whether a read can use a standby although its block is fixed to the primary. */
function mayRunAlone({ analysis, link, reason, shape }: RoutedStatement, block: BlockView) {
  if (reason === "backend_pid") return true;
  // No server detects a deadlock between this read, the block and a migration's replayed lock.
  if (block.transaction.mayBlockMigration && !block.balancesAfterWrite) return false;
  // The holders of that pool may be waiting for this client's locks.
  return shape === "whole" && analysis.statement.kind !== "deallocate" && !block.wouldWait(link);
}

function targetInMovable(statement: RoutedStatement, log: BlockLog, block: BlockView): Target {
  const { analysis, link, reason, shape } = statement;
  const { primaryLink, transaction } = block;
  const to = (use: BlockUse): Target => ({ link, reason, use });
  const toPrimary = (): Target =>
    link === primaryLink ? to("fix") : { link: primaryLink, reason: "open_on_primary", use: "fix" };

  const use = useOnAnyServer(statement, log, transaction);
  if (use === "fix" || (log.needsPrimary && reason !== "failed_transaction")) return toPrimary();
  if (use === "none") return { link: block.link ?? link, reason, use };
  if (use === "log") {
    // The block may go on to write, which must not wait for a standby.
    const avoidsWait =
      link !== primaryLink && block.wouldWait(link) && !block.wouldWait(primaryLink);
    return avoidsWait ? { link: primaryLink, reason, use } : to(use);
  }
  if (reason === "backend_pid" && link !== (block.link ?? primaryLink)) return to("alone");
  if (link === primaryLink) return to(useOnPrimary(statement, log, block));
  if (hasOneSnapshot(transaction) || analysis.settingChanges.length > 0) return toPrimary();
  const needsNoBlock =
    transaction.block.isLazy && block.link === undefined && log.entries.length === 0;
  return to(needsNoBlock && shape === "whole" && block.isStandby(link) ? "alone" : "read");
}

/** A read gives up its locks only if the block has a reason to leave its connection. */
function useOnPrimary(statement: RoutedStatement, log: BlockLog, block: BlockView): BlockUse {
  const { transaction } = block;
  const use = useOnAnyServer(statement, log, transaction);
  if (use !== undefined) return use;
  const { analysis, size } = statement;
  if (block.defersChoice && isReplayableOnPrimary(analysis) && log.hasRoom(size)) return "set";
  const showsPid = analysis.userFunctions.some(({ name }) => name === "pg_backend_pid");
  const mayLeave = transaction.block.isLazy || (block.defersChoice && !showsPid);
  const isRead = mayLeave && transaction.isolation === "read_committed";
  if (!isRead || !block.isMovableRead(statement)) return "fix";
  if (analysis.settingChanges.length === 0) return "read";
  return block.defersChoice && !log.hasSavepoint && log.hasRoom(size) ? "set" : "fix";
}

/** Undefined if it depends on the server. */
function useOnAnyServer(
  { analysis, reason, shape, size }: RoutedStatement,
  log: BlockLog,
  transaction: ClientTransaction,
): "none" | "log" | "fix" | undefined {
  if (reason === "failed_transaction") return "none";
  // A portal that may stay open cannot move.
  if (shape === "portal") return "fix";
  const { kind } = analysis.statement;
  const isNameOnly = kind === "deallocate" && !analysis.multiStatement;
  if (isPlainEnd(analysis) || kind === "empty" || isNameOnly) return "none";
  if (!isReplayable(analysis, transaction)) return undefined;
  // Only the current values of computed settings can be copied, not those at a savepoint.
  if (kind === "transaction" && log.hasComputedSettings) return "fix";
  return log.hasRoom(size) ? "log" : "fix";
}
