/** Starts a `Pipeline` when the session state allows it, and keeps it updated. */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { beginsTransaction, isSavepoint } from "../../protocol/effects.ts";
import { IDLE, IN_TRANSACTION, type NodeLink } from "../../protocol/pending_response.ts";
import { endsWithoutChain, isAllowedWhenAborted } from "../../protocol/transaction_ends.ts";
import type { SessionContext } from "../context.ts";
import { isOpaque, isSetting, Pipeline, type PipelineStage } from "./pipeline.ts";

/** Call before sending a statement for execution. `isFollowed`: more input follows it. */
export function pipelineAfter(
  session: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
  isFollowed: boolean,
): void {
  const { responses, router, transaction } = session;
  if (isFollowed) responses.pipeline ??= pipelineFrom(session, analysis, links);
  if (responses.pipeline === undefined) return;
  // The following statements are routed as if a BEGIN had succeeded.
  if (beginsTransaction(analysis) && links.length > 1 && transaction.status === "I") {
    router.lookups.expireIsolation();
    router.assumeBegun(analysis);
  }
  responses.pipeline.onExecute(analysis);
}

function pipelineFrom(
  session: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
): Pipeline | undefined {
  const stage = stageAfter(session, analysis, links);
  if (stage === undefined) return undefined;
  const { nodes, responses } = session;
  // With a deferred BEGIN, the pipeline starts when a server receives it.
  if (beginsTransaction(analysis) && nodes.deferred?.has(nodes.primaryLink) === true)
    return undefined;
  if (links.length > 1 && !responses.isOnlyPendingOnAll(links, nodes.primaryLink)) return undefined;
  const isForPrimary = links.length === 1 && links[0] === nodes.primaryLink;
  const inUse = stage === "unknown" && isForPrimary ? linksInUse(session) : links;
  const pipeline = new Pipeline(session, inUse, stage);
  if (mayPersist(session)) pipeline.recordEarlier("persistent");
  return pipeline;
}

/**
 * Call before sending the primary a Close with more input after it. A Close preceded only by Closes
 * cannot fail.
 */
export function pipelineAfterClose(session: SessionContext): void {
  const { nodes, responses, segment } = session;
  if (!responses.empty || segment.hasWork || nodes.isPooled) return;
  const links = linksInUse(session);
  const isInBlock = isBlockOn(session, links);
  if (!isInBlock && !isOutsideOn(session, links)) return;
  responses.pipeline = new Pipeline(session, links, isInBlock ? "block" : "cleared");
  responses.pipeline.hasOnlyCloses = true;
  if (mayPersist(session)) responses.pipeline.recordEarlier("persistent");
}

/** The nodes to which the session's next statements may go. */
function linksInUse({ nodes, responses, router }: SessionContext): readonly NodeLink[] {
  const all = responses.links.filter((link) => link !== undefined);
  const reader = all.find(({ id }) => router.keepsReadsOn(id));
  return reader ? all.filter((link) => link === reader || link === nodes.primaryLink) : all;
}

/** Undefined when no pipeline begins with this statement. */
function stageAfter(
  session: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
): PipelineStage | undefined {
  const { nodes, router, segment, transaction } = session;
  const { kind } = analysis.statement;
  if (kind !== "transaction" && kind !== "set" && !isOpaque(analysis)) return undefined;
  const isOutside = isOutsideOn(session, links);
  const isInBlock = isBlockOn(session, links);
  // The Sync would commit a SET on the other nodes, although a statement before it may still fail on the primary.
  if (segment.hasWork && segment.links.length > 1 && !isInBlock) return undefined;
  if (isOpaque(analysis) || transaction.failed) {
    if (!links.every(isHealthy)) return undefined;
    // The response may show that the snapshot's standby was lost.
    if (router.snapshotNode !== undefined && links.includes(nodes.primaryLink)) return undefined;
    if (transaction.failed && !isAllowedWhenAborted(analysis)) return undefined;
    const isAlone = !analysis.multiStatement && isOutside && !segment.hasWork;
    return discardsAll(analysis.statement) && isAlone ? "cleared" : "unknown";
  }
  if (!links.includes(nodes.primaryLink)) return undefined;
  if (endsWithoutChain(analysis))
    return isInBlock || (isOutside && links.length === 1) ? "ended" : undefined;
  if (links.length === 1) return undefined; // that node keeps the order of all other statements
  if (isInBlock) return isSetting(analysis) || isSavepoint(analysis) ? "block" : undefined;
  if (!isOutside || segment.hasWork) return undefined;
  if (beginsTransaction(analysis)) return analysis.isStateless ? "block" : undefined;
  return isSetting(analysis) ? "set" : undefined;
}

/**
 * Call when all messages of a statement have arrived and create no named statement or portal. A
 * COMMIT starts a pipeline if the BEGIN has completed and only the primary has pending statements.
 */
export function onCompleteStatement(
  session: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
  name = "",
): void {
  const { nodes, responses } = session;
  if (
    responses.pipeline === undefined &&
    endsWithoutChain(analysis) &&
    links.length > 1 &&
    !responses.empty
  ) {
    if (!isBlockOn(session, links) || nodes.isBlocked || mayPersist(session)) return;
    if (!responses.isOnlyPendingOn(nodes.primaryLink)) return;
    responses.pipeline = new Pipeline(session, links, "block");
    responses.pipeline.recordEarlier("work");
  }
  responses.pipeline?.onCompleteStatement(analysis, name);
}

const mayPersist = ({ nodeTransactions }: SessionContext): boolean =>
  nodeTransactions.mayHaveSet || nodeTransactions.mayHaveSavepoint;

/** Whether these nodes are in the client's transaction block. A node in an open segment counts, as its status shows the BEGIN only after the Sync. */
const isBlockOn = ({ transaction }: SessionContext, links: readonly NodeLink[]): boolean =>
  transaction.status === "T" &&
  !transaction.failed &&
  transaction.begunOn !== "primary" &&
  links.every(
    (link) =>
      (link.status === IDLE ? link.inSegment : link.status === IN_TRANSACTION) && isHealthy(link),
  );

const isOutsideOn = ({ transaction }: SessionContext, links: readonly NodeLink[]): boolean =>
  transaction.status === "I" && links.every((link) => link.status === IDLE && isHealthy(link));

const isHealthy = ({ connection, diverged, skipping }: NodeLink): boolean =>
  connection === "open" && !diverged && !skipping;
