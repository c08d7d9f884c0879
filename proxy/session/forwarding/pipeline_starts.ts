/** Starts a `Pipeline` when the session state allows it, and keeps it updated. */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { SessionContext } from "../handler/ports.ts";
import { IDLE, IN_TRANSACTION, type NodeLink } from "../protocol/due_response.ts";
import { begins, isSavepoint } from "../protocol/effects.ts";
import { endsPlainly, mayFollowFailure } from "../protocol/transaction_ends.ts";
import { isOpaque, isSetting, Pipeline, type PipelineStage } from "./pipeline.ts";

/** Call before sending a statement for execution. `isFollowed`: more input follows it. */
export function pipelineBehind(
  session: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
  isFollowed: boolean,
): void {
  const { replies, router, transaction } = session;
  if (isFollowed) replies.pipeline ??= pipelineFrom(session, facts, links);
  if (replies.pipeline === undefined) return;
  // The following statements are routed as if a BEGIN had succeeded.
  if (begins(facts) && links.length > 1 && transaction.status === "I") {
    router.questions.doubtIsolation();
    router.assumeBegun(facts);
  }
  replies.pipeline.executes(facts);
}

function pipelineFrom(
  session: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
): Pipeline | undefined {
  const stage = stageBehind(session, facts, links);
  if (stage === undefined) return undefined;
  const { nodes, replies } = session;
  // With a deferred BEGIN, the pipeline starts when a server receives it.
  if (begins(facts) && nodes.unbegun?.has(nodes.primaryLink) === true) return undefined;
  if (links.length > 1 && !replies.isOnlyDueFromAll(links, nodes.primaryLink)) return undefined;
  const isForPrimary = links.length === 1 && links[0] === nodes.primaryLink;
  const inUse = stage === "unknown" && isForPrimary ? linksInUse(session) : links;
  const pipeline = new Pipeline(session, inUse, stage);
  if (mayLast(session)) pipeline.noteEarlier("lasting");
  return pipeline;
}

/**
 * Call before sending the primary a Close with more input after it. A Close preceded only by Closes
 * cannot fail.
 */
export function pipelineBehindClose(session: SessionContext): void {
  const { nodes, replies, segment } = session;
  if (!replies.empty || segment.hasWork || nodes.areShared) return;
  const links = linksInUse(session);
  const isInBlock = isBlockOn(session, links);
  if (!isInBlock && !isOutsideOn(session, links)) return;
  replies.pipeline = new Pipeline(session, links, isInBlock ? "block" : "cleared");
  replies.pipeline.hasOnlyCloses = true;
  if (mayLast(session)) replies.pipeline.noteEarlier("lasting");
}

/** The nodes to which the session's next statements may go. */
function linksInUse({ nodes, replies, router }: SessionContext): readonly NodeLink[] {
  const all = replies.links.filter((link) => link !== undefined);
  const reader = all.find(({ id }) => router.keepsReadsOn(id));
  return reader ? all.filter((link) => link === reader || link === nodes.primaryLink) : all;
}

/** Undefined when no pipeline begins with this statement. */
function stageBehind(
  session: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
): PipelineStage | undefined {
  const { nodes, router, segment, transaction } = session;
  const { kind } = facts.statement;
  if (kind !== "transaction" && kind !== "set" && !isOpaque(facts)) return undefined;
  const isOutside = isOutsideOn(session, links);
  const isInBlock = isBlockOn(session, links);
  // The Sync would commit a SET on the other nodes, although a statement before it may still fail on the primary.
  if (segment.hasWork && segment.links.length > 1 && !isInBlock) return undefined;
  if (isOpaque(facts) || transaction.failed) {
    if (!links.every(isSound)) return undefined;
    // The response may show that the snapshot's standby was lost.
    if (router.snapshotNode !== undefined && links.includes(nodes.primaryLink)) return undefined;
    if (transaction.failed && !mayFollowFailure(facts)) return undefined;
    const isAlone = !facts.multiStatement && isOutside && !segment.hasWork;
    return discardsAll(facts.statement) && isAlone ? "cleared" : "unknown";
  }
  if (!links.includes(nodes.primaryLink)) return undefined;
  if (endsPlainly(facts))
    return isInBlock || (isOutside && links.length === 1) ? "ended" : undefined;
  if (links.length === 1) return undefined; // that node keeps the order of all other statements
  if (isInBlock) return isSetting(facts) || isSavepoint(facts) ? "block" : undefined;
  if (!isOutside || segment.hasWork) return undefined;
  if (begins(facts)) return facts.isPlain ? "block" : undefined;
  return isSetting(facts) ? "set" : undefined;
}

/**
 * Call when all messages of a statement have arrived and create no named statement or portal. A
 * COMMIT starts a pipeline if the BEGIN has completed and only the primary has pending statements.
 */
export function noteWhole(
  session: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
  name = "",
): void {
  const { nodes, replies } = session;
  if (replies.pipeline === undefined && endsPlainly(facts) && links.length > 1 && !replies.empty) {
    if (!isBlockOn(session, links) || nodes.isHeld || mayLast(session)) return;
    if (!replies.isOnlyDueFrom(nodes.primaryLink)) return;
    replies.pipeline = new Pipeline(session, links, "block");
    replies.pipeline.noteEarlier("work");
  }
  replies.pipeline?.noteWhole(facts, name);
}

const mayLast = ({ nodeTransactions }: SessionContext): boolean =>
  nodeTransactions.mayHaveSet || nodeTransactions.mayHaveSavepoint;

/** Whether these nodes are in the client's transaction block. A node in an open segment counts, as its status shows the BEGIN only after the Sync. */
const isBlockOn = ({ transaction }: SessionContext, links: readonly NodeLink[]): boolean =>
  transaction.status === "T" &&
  !transaction.failed &&
  transaction.begunOn !== "primary" &&
  links.every(
    (link) =>
      (link.status === IDLE ? link.inSegment : link.status === IN_TRANSACTION) && isSound(link),
  );

const isOutsideOn = ({ transaction }: SessionContext, links: readonly NodeLink[]): boolean =>
  transaction.status === "I" && links.every((link) => link.status === IDLE && isSound(link));

const isSound = ({ connection, diverged, skipping }: NodeLink): boolean =>
  connection === "sound" && !diverged && !skipping;
