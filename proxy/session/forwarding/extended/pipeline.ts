/**
 * Decides which messages may be pipelined after a statement that went to several nodes, ends a
 * transaction or drops names. Valid only until a node responds, so any in-flight statement may
 * still fail. The note at the end explains the remaining waits.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";
import {
  beginsTransaction,
  isSavepoint,
  mayBeMultiStatement,
  mayDeallocate,
  mayDropNames,
  mayReadCopyData,
  maySetTransactionMode,
} from "../../protocol/effects.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { endsWithoutChain } from "../../protocol/transaction_ends.ts";

/**
 * The session's state if everything sent succeeds. `block`: in a transaction block on all pipeline
 * nodes. `next`: after the next block's BEGIN. `set`: after a SET outside a block. `cleared`: after
 * DISCARD ALL or Closes outside a block. `ended`: after the end of a block. `unknown`: state, names
 * and portals depend on the response.
 */
export type PipelineStage = "block" | "next" | "set" | "cleared" | "ended" | "unknown";

interface SessionDeps {
  readonly primaryLink: NodeLink;
  readonly cache: object | undefined;
}

/** A SET that PostgreSQL accepts anywhere in a transaction. */
export const isSetting = (analysis: StatementAnalysis): boolean =>
  analysis.statement.kind === "set" && !maySetTransactionMode(analysis);

/**
 * Whether the resulting transaction state, portals and prepared statements depend on the response.
 */
export const isOpaque = (analysis: StatementAnalysis): boolean =>
  mayDropNames(analysis) && (analysis.multiStatement || !endsWithoutChain(analysis));

/** Whether the query goes only to the primary, in any transaction state. */
function isForPrimary(analysis: StatementAnalysis): boolean {
  const { kind } = analysis.statement;
  if (mayReadCopyData(analysis)) return false;
  if (analysis.multiStatement)
    return (
      !analysis.onlySettings &&
      !analysis.containsTransactionEnd &&
      analysis.savepointsWithin === "none"
    );
  const isOrdinary = kind === "write" || kind === "other" || kind === "listen";
  return isOrdinary && analysis.destination === "primary";
}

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
  readonly #links: readonly NodeLink[];
  readonly #primary: NodeLink;
  #stage: PipelineStage;
  /** Reads may hit the query cache, which is checked only when no response is pending. */
  readonly #usesQueryCache: boolean;
  /** The target of single-node statements so far. */
  #node: NodeLink | undefined;
  /**
   * Changes sent to all nodes in this block, which may fail on a standby alone. `persistent`: a
   * session-level SET, which survives COMMIT, or a savepoint, which allows recovery from an error.
   */
  #changed: "nothing" | "local" | "persistent" = "nothing";
  /** Whether a deallocation may be in flight. Only complete unnamed statements may follow. */
  #deallocates = false;
  /** The statement of the last `onCompleteStatement`, until it is executed. */
  #complete: StatementAnalysis | undefined;
  /** Whether only Close and Sync are in flight, so that another Close cannot be skipped. */
  hasOnlyCloses = false;

  constructor(
    { primaryLink, cache }: SessionDeps,
    links: readonly NodeLink[],
    stage: PipelineStage,
  ) {
    this.#links = links;
    this.#primary = primaryLink;
    this.#stage = stage;
    this.#usesQueryCache = cache !== undefined;
  }

  /** Whether the last transaction statement that was sent ends a block. */
  get hasEnded(): boolean {
    return this.#stage === "ended";
  }

  /**
   * All messages of this statement have arrived, and they create no named statement or portal.
   * `name` is the statement they use.
   */
  onCompleteStatement(analysis: StatementAnalysis, name: string): void {
    this.#complete = name !== "" && this.#deallocates ? undefined : analysis;
  }

  /**
   * Records what preceded the pipeline. `work`: statements pending on the primary. `persistent`: see
   * `#changed`.
   */
  recordEarlier(what: "work" | "persistent"): void {
    if (what === "work") this.#node = this.#primary;
    else this.#changed = what;
  }

  /** Whether a message about this statement may be sent to `links` now. If so, it counts as sent. */
  admits(analysis: StatementAnalysis, links: readonly NodeLink[]): boolean {
    this.hasOnlyCloses = false;
    if (!links.every((link) => this.#links.includes(link))) return false;
    const followsWork = this.#stage === "block" && this.#node !== undefined;
    const isRead = analysis.statement.kind === "select" && !analysis.multiStatement;
    if (this.#usesQueryCache && isRead && !followsWork) return false;
    if (this.#deallocates && (analysis !== this.#complete || dependsOnDeallocate(analysis)))
      return false;
    if (this.#links.length === 1) return true; // that node keeps the order of all statements
    if (!isRead && !isForPrimary(analysis))
      return links.length === this.#links.length && this.#admitsForAll(analysis);
    const [link] = links;
    if (links.length > 1 || link !== (this.#node ?? link) || !this.#admitsOn(link, analysis))
      return false;
    this.#node = link;
    return true;
  }

  /** A statement for one node may follow those for the same node, which keeps the order. */
  #admitsOn(link: NodeLink | undefined, analysis: StatementAnalysis): boolean {
    // A query string may begin a transaction on its node alone.
    if (analysis.multiStatement && this.#stage !== "unknown") return false;
    switch (this.#stage) {
      case "block":
        return link === this.#primary || this.#changed === "nothing";
      case "cleared":
        return true;
      case "set":
        return link === this.#primary;
      case "ended":
      case "next":
      case "unknown":
        // Routing still sees the old transaction, and would send a read to the primary instead of its standby.
        return link === this.#primary && isForPrimary(analysis);
    }
  }

  #admitsForAll(analysis: StatementAnalysis): boolean {
    if (analysis.multiStatement) return false;
    // While all nodes get the same messages, they fail at the same one.
    const areInSync = this.#node === undefined;
    switch (this.#stage) {
      case "block":
        return endsWithoutChain(analysis)
          ? this.#mayEnd(analysis)
          : areInSync && (isSetting(analysis) || isSavepoint(analysis));
      case "cleared":
        return areInSync && beginsTransaction(analysis) && analysis.isStateless;
      case "set":
        return areInSync && isSetting(analysis);
      case "ended":
        return beginsTransaction(analysis) && analysis.isStateless && analysis === this.#complete;
      case "next":
      case "unknown":
        return false;
    }
  }

  /**
   * The other nodes run the COMMIT even if the primary skips it or has aborted. That is harmless if
   * the transaction leaves no state on them.
   */
  #mayEnd(analysis: StatementAnalysis): boolean {
    const isOnPrimary = (this.#node ?? this.#primary) === this.#primary;
    return isOnPrimary && analysis === this.#complete && this.#changed !== "persistent";
  }

  /**
   * Outside a block, a Sync would commit a SET on the other nodes while a later write may still
   * fail.
   */
  admitsSync(links: readonly NodeLink[]): boolean {
    return this.#stage !== "set" || this.#node === undefined || links.length === 1;
  }

  onExecute(analysis: StatementAnalysis): void {
    this.#complete = undefined;
    this.#deallocates ||= mayDeallocate(analysis);
    if (this.#stage === "unknown") return;
    if (beginsTransaction(analysis)) this.#stage = this.#stage === "ended" ? "next" : "block";
    else if (endsWithoutChain(analysis)) this.#stage = "ended";
    else if (this.#stage === "next") this.#stage = "block";
    else if (isSavepoint(analysis) || (isSetting(analysis) && setsSessionScope(analysis)))
      this.#changed = "persistent";
    else if (isSetting(analysis) && this.#changed === "nothing") this.#changed = "local";
  }
}

/*
 * Required waits, and what could happen without each:
 * - Between statements for different nodes: the second runs although the first failed, or a read
 *   sees a later write.
 * - SET, then a standby read: the standby alone rejects the SET and fails the read.
 * - SET and a single-node statement outside a block, then Sync: the statement fails, but the other
 *   nodes commit the SET.
 * - A single-node statement or Describe, then a message for several nodes: the other nodes run what
 *   the first skips after an error.
 * - A standby read, then COMMIT: the read fails, but the primary commits.
 * - COMMIT of a block with a session-level SET or a savepoint: a write fails, but the standby
 *   commits the SET, or lacks the transaction after ROLLBACK TO.
 * - COMMIT on several nodes, then a standby read: the read misses the commit.
 * - A pending Parse, or a Close under transaction pooling, then a segment that uses the statement:
 *   the message is skipped, so the server has another statement than pgpool assumes.
 * - DEALLOCATE or DISCARD ALL, then a use of a name or COPY: Bind runs a deallocated statement,
 *   pgpool forgets a new one, or COPY reads an internal Close as data.
 * - Stage `unknown`, then BEGIN or SET on several nodes: only the standby runs it, and is dropped.
 * - A Query in an open segment, also after internal messages that precede it: the server skips it
 *   after an error, so no response arrives or another node runs it alone.
 * - A deferred BEGIN, then a write after Sync: the BEGIN is cancelled and the write autocommits.
 * - Close on a standby, then a message for the primary: the standby is lost, and the primary
 *   commits a write that the client considers skipped.
 * - Before an internal command such as PGPOOL SET: it takes effect despite an earlier error.
 * - After unparsable SQL: it is a COPY, which reads the next messages as data.
 *
 * Reads also wait where they would otherwise lose load balancing (stage `unknown`) or bypass the
 * query cache, which responds only while nothing is pending.
 */
