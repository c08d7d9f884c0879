/** Lets the statements behind a BEGIN for several nodes go out before its answer (`UnansweredBegin`). */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { IDLE, type NodeLink } from "../due_response.ts";
import { begins } from "../effects.ts";
import type { SessionContext } from "../ports.ts";
import { UnansweredBegin } from "./unanswered_begin.ts";

/**
 * Must be called before a statement is sent behind which more has been received. If it opens a transaction on
 * several nodes, the following statements are routed as if it had succeeded.
 */
export function pipelineBehind(
  session: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
): void {
  const { cache, nodes, replies, router, segment, transaction } = session;
  if (links.length === 1 || !begins(facts) || !facts.isPlain) return;
  // Shared connections begin later (`UnbegunNodes`), and the query cache may know the result of the next read.
  if (nodes.areShared || cache?.mustSeeReads === true) return;
  if (transaction.status !== "I" || segment.hasWork || !links.every(isAtRest)) return;
  if (!replies.isOnlyDueFromAll(links)) return;
  replies.unansweredBegin = new UnansweredBegin(links, nodes.primaryLink);
  router.assumeBegun(facts);
}

const isAtRest = ({ status, connection, diverged }: NodeLink): boolean =>
  status === IDLE && connection === "sound" && !diverged;
