/**
 * Decides which servers receive a fast-path request. BEGIN and COMMIT involve two nodes, and one
 * may not have started the transaction.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import {
  isOnBoth,
  isOnNeither,
  OUTSIDE,
  presenceIn,
  type Role,
  type Stage,
} from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { begins } from "../../protocol/effects.ts";

export type Way =
  /** One node gets the request. */
  | "alone"
  /** One node gets the deferred BEGIN, then the request. */
  | "behind_begin"
  /** Two nodes get a BEGIN, or the end of the transaction. */
  | "both"
  /** The transaction ends, and only one of its two nodes had started it. */
  | "one_of_two"
  /** The BEGIN is deferred because the client holds no connection. */
  | "nowhere";

export type Delivery = {
  readonly way: Way;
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

export type Nodes = { readonly primaryLink: NodeLink; readonly areShared: boolean };

/** Returns undefined if the request cannot use the fast path. */
export function deliveryOf(
  facts: StatementFacts,
  { links, stage, next }: Routed,
  { primaryLink, areShared }: Nodes,
): Delivery | undefined {
  const reader = links.find((link) => link !== primaryLink);
  const to = (way: Way, link = primaryLink): Delivery => ({
    way,
    link,
    role: link === primaryLink ? "primary" : "reader",
    other: way === "both" ? reader : undefined,
  });
  if (begins(facts)) {
    if (isOnNeither(next)) return to("nowhere");
    if (links.length === 1) return next === OUTSIDE ? undefined : to("alone");
    return isOnBoth(next) && !areShared ? to("both") : undefined;
  }
  if (links.length === 1) {
    const role = reader === undefined ? "primary" : "reader";
    if (stage === OUTSIDE) return to("alone", reader);
    const isComplete =
      next === OUTSIDE ? presenceIn(stage, "reader") === "none" : isOneStep(stage, next, role);
    if (!isComplete || presenceIn(stage, role) === "none") return undefined;
    if (presenceIn(stage, role) === "begun") return to("alone", reader);
    return facts.statement.kind === "transaction" ? undefined : to("behind_begin", reader);
  }
  if (next !== OUTSIDE || isOnNeither(stage) || presenceIn(stage, "reader") === "none")
    return undefined;
  if (isOnBoth(stage)) return to("both");
  return to("one_of_two", presenceIn(stage, "reader") === "begun" ? reader : primaryLink);
}

/** Whether a statement on this node, and nothing else, has led the transaction's nodes from `stage` to `next`. */
function isOneStep(stage: Stage, next: Stage, role: Role): boolean {
  const other = role === "primary" ? "reader" : "primary";
  return presenceIn(next, role) === "begun" && presenceIn(next, other) === presenceIn(stage, other);
}
