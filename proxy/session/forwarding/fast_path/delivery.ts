/**
 * Decides which servers receive a fast-path request. BEGIN and COMMIT involve two nodes, and one
 * may not have started the transaction.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import {
  beginStateIn,
  isOnBoth,
  isOnNeither,
  NO_TRANSACTION,
  type Role,
  type Stage,
} from "../../../routing/stage.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";

export type DeliveryMode =
  /** One node gets the request. */
  | "alone"
  /** One node gets the deferred BEGIN, then the request. */
  | "after_begin"
  /** Two nodes get a BEGIN, or the end of the transaction. */
  | "both"
  /** The transaction ends, and only one of its two nodes had started it. */
  | "one_of_two"
  /** The BEGIN is deferred because the client holds no connection. */
  | "deferred";

export type Delivery = {
  readonly mode: DeliveryMode;
  /** The node whose response is forwarded. */
  readonly link: NodeLink;
  readonly role: Role;
  /** The standby that gets the request too. */
  readonly other: NodeLink | undefined;
};

/** The nodes chosen for a statement, and the stages before and after it succeeds. */
export type Routed = {
  readonly links: readonly NodeLink[];
  readonly stage: Stage;
  readonly next: Stage;
};

export type Nodes = { readonly primaryLink: NodeLink; readonly isPooled: boolean };

/** Returns undefined if the request cannot use the fast path. */
export function deliveryOf(
  analysis: StatementAnalysis,
  { links, stage, next }: Routed,
  { primaryLink, isPooled }: Nodes,
): Delivery | undefined {
  const reader = links.find((link) => link !== primaryLink);
  const to = (mode: DeliveryMode, link = primaryLink): Delivery => ({
    mode,
    link,
    role: link === primaryLink ? "primary" : "reader",
    other: mode === "both" ? reader : undefined,
  });
  if (beginsTransaction(analysis)) {
    if (isOnNeither(next)) return to("deferred");
    if (links.length === 1) return next === NO_TRANSACTION ? undefined : to("alone");
    return isOnBoth(next) && !isPooled ? to("both") : undefined;
  }
  if (links.length === 1) {
    const role = reader === undefined ? "primary" : "reader";
    if (stage === NO_TRANSACTION) return to("alone", reader);
    const isComplete =
      next === NO_TRANSACTION
        ? beginStateIn(stage, "reader") === "none"
        : isOneStep(stage, next, role);
    if (!isComplete || beginStateIn(stage, role) === "none") return undefined;
    if (beginStateIn(stage, role) === "begun") return to("alone", reader);
    return analysis.statement.kind === "transaction" ? undefined : to("after_begin", reader);
  }
  if (next !== NO_TRANSACTION || isOnNeither(stage) || beginStateIn(stage, "reader") === "none")
    return undefined;
  if (isOnBoth(stage)) return to("both");
  return to("one_of_two", beginStateIn(stage, "reader") === "begun" ? reader : primaryLink);
}

/** Whether a statement on this node, and nothing else, has led the transaction's nodes from `stage` to `next`. */
function isOneStep(stage: Stage, next: Stage, role: Role): boolean {
  const other = role === "primary" ? "reader" : "primary";
  return (
    beginStateIn(next, role) === "begun" && beginStateIn(next, other) === beginStateIn(stage, other)
  );
}
