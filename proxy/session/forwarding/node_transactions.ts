/**
 * Keeps the client's transaction in the same state on all of its nodes: when it has failed or ended on one
 * node, it fails or ends on the others.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { endOf, isChained, undoesPart } from "../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { ClientTransaction, FailurePlace } from "../../routing/client_transaction.ts";
import type { Protocol } from "../../routing/route.ts";
import { isForSession, noteSavepointsOnPrimary } from "../../routing/session_routing.ts";
import {
  type DueResponse,
  endsRequest,
  FAILED,
  FAILING,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
} from "../protocol/due_response.ts";
import { begins, isSavepoint, mayHoldSeveral, maySet, mindsReads } from "../protocol/effects.ts";
import { queryMessage } from "../protocol/messages.ts";
import {
  BEFORE_QUERY,
  OWN_NAME,
  parseOf,
  runAnew,
  runAnewKinds,
  sendSync,
} from "../protocol/own_messages.ts";
import { commitOf, endsTransaction, isTwoPhase, mayEnd } from "../protocol/transaction_ends.ts";
import type { SessionRouter } from "../routing/router.ts";
import { factsRunBy, isEndDue } from "./due_statements.ts";
import type { SessionNodes } from "./nodes.ts";
import type { Outbound } from "./outbound.ts";
import type { Replies } from "./replies.ts";
import { UnexaminedSettings } from "./unexamined_settings.ts";

/** Deliberately invalid SQL that aborts the transaction and explains why in the server log. */
const failingMessage = parseOf(OWN_NAME, "pgpool: this transaction has failed on another node");
const endMessages = { commit: queryMessage("COMMIT"), rollback: queryMessage("ROLLBACK") } as const;
const anyQuery = queryMessage("SELECT 1");
const queryKinds = ["Query"] as const;
const runMessages = runAnew("SELECT 1");

interface Leases {
  readonly refusesBlocks: boolean;
  refuseBlock(): void;
}

interface Session {
  readonly ports: { readonly leases?: Leases | undefined };
  readonly replies: Replies;
  readonly out: Outbound;
  readonly router: SessionRouter;
  readonly transaction: ClientTransaction;
  readonly nodes: SessionNodes;
  readonly segment: { readonly isOpen: boolean };
  readonly cache: { takeUnseen(): boolean } | undefined;
  readonly observer: { toNode(node: NodeId, statement: string): void } | undefined;
  /** An internal query destroyed the unnamed statement on this node. */
  queried(link: NodeLink): void;
}

export class NodeTransactions {
  readonly #session: Session;

  constructor(session: Session) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- state that depends on the
  // outcome

  /** Whether the transaction sent a session-level SET, which persists on each node that commits. */
  mayHaveSet = false;
  /** Whether ROLLBACK TO might repair the transaction after an error. */
  mayHaveSavepoint = false;

  /** Called when a client statement is sent for execution. */
  noteSent(facts: StatementFacts): void {
    this.mayHaveSet ||= isForSession(facts);
    this.mayHaveSavepoint ||= facts.multiStatement || isSavepoint(facts);
    if (this.#session.ports.leases?.refusesBlocks === true)
      this.#mayBeRefused ||=
        begins(facts) || mayHoldSeveral(facts) || facts.statement.kind === "execute";
  }
  /** Whether the request may leave a transaction block open under statement pooling. */
  #mayBeRefused = false;

  /**
   * Called after a client Query or Sync. Blocks messages that could run in a rejected transaction
   * block.
   */
  requestSent(): void {
    if (this.#mayBeRefused) this.#session.nodes.holdNext("all");
    this.#mayBeRefused = false;
  }

  /**
   * The flags persist while a segment is open, since a BEGIN would make its statements part of a
   * block.
   */
  drained(): void {
    const { ports, segment, transaction } = this.#session;
    if (transaction.isOpen) {
      if (ports.leases?.refusesBlocks === true) ports.leases.refuseBlock();
      else if (this.#goesOnWithoutSnapshot && !segment.isOpen) this.failOnPrimary();
      return;
    }
    if (!segment.isOpen) this.mayHaveSet = this.mayHaveSavepoint = false;
    this.endElsewhere();
  }

  /** Whether ROLLBACK TO has repaired a transaction whose snapshot was on a lost node. */
  get #goesOnWithoutSnapshot(): boolean {
    const { replies, router, transaction } = this.#session;
    const node = this.mayHaveSavepoint ? router.snapshotNode : undefined;
    if (node === undefined || replies.links[node] !== undefined) return false;
    return replies.empty && transaction.told === "T";
  }

  /**
   * The main node rejected or skipped a message that `link` ran. Returns whether their settings now
   * differ permanently.
   */
  hasOtherSettings(due: DueResponse, link: NodeLink): boolean {
    const facts = factsRunBy(due);
    if (facts === undefined) return false;
    if (discardsAll(facts.statement)) return true;
    if (endOf(facts.statement) === "commit") return this.mayHaveSet;
    return due.kind === "Query" && link.status === IDLE && isForSession(facts);
  }

  // ---------------------------------------------------------------- failing

  /**
   * Makes the transaction on this node fail because it has failed on another one. The server then refuses
   * the following statements itself, and COMMIT rolls back on all nodes. The client's prepared statements
   * and portals stay, even the unnamed ones.
   */
  fail(link: NodeLink): void {
    const { replies, out } = this.#session;
    replies.expectOwn("Parse", link, FAILING);
    out.send(link, failingMessage);
    link.skipping = true;
    if (!link.inSegment) sendSync(this.#session, link, FAILING);
  }

  /** A part of the transaction has failed without the primary: on a lost node, or in pgpool. */
  failOnPrimary(): void {
    const { router, nodes } = this.#session;
    router.noteError("elsewhere", true);
    this.fail(nodes.primaryLink);
  }

  /**
   * Like `failOnPrimary`, in an open segment. The primary skips the remaining messages, so the
   * client receives `error` first.
   */
  failSegment(error: Uint8Array): void {
    const { replies, out, nodes } = this.#session;
    const due = replies.expectOwn("Parse", nodes.primaryLink);
    due.shows = "errors";
    due.insteadOfError = error;
    out.send(nodes.primaryLink, failingMessage);
  }

  /** Aborts the transaction on all other nodes after an error at `where`. */
  failEverywhere(where: FailurePlace): void {
    const { router, replies } = this.#session;
    router.noteError(where, true);
    for (const link of replies.links) {
      if (link?.status !== IN_TRANSACTION || link.skipping) continue;
      if (!isEndDue(replies, link)) this.fail(link);
    }
  }

  /**
   * Only a statement that ends the failed transaction can succeed in it. The next ReadyForQuery shows the
   * new status.
   */
  noteFailureEnded(links: readonly NodeLink[]): void {
    for (const link of links) {
      if (link.status === FAILED && !link.skipping) link.status = IN_TRANSACTION;
    }
  }

  // ---------------------------------------------------------------- settings under transaction
  // pooling

  /** Created when a node first misses a SET. */
  #unexamined: UnexaminedSettings | undefined;

  noteDone(facts: StatementFacts, links: readonly NodeLink[]): void {
    // No SET or SAVEPOINT is pipelined to several nodes after AND CHAIN.
    if (isChained(facts.statement) && !facts.multiStatement)
      this.mayHaveSet = this.mayHaveSavepoint = false;
    const { nodes, router } = this.#session;
    const { areShared, primaryLink: link } = nodes;
    if (!areShared) return;
    if (isForSession(facts) && links.length < router.cluster.nodes.length) {
      this.#unexamined ??= new UnexaminedSettings(router);
      this.#unexamined.noteSet(links);
    }
    if (link.unexamined === "committed") return;
    if (maySet(facts) && links.includes(link)) link.unexamined = "uncommitted";
    if (link.unexamined === "nothing") return;
    if (commitOf(facts) === "rollback") link.unexamined = "nothing";
    else if (mayEnd(facts)) this.noteOver();
  }

  /** The client's transaction has ended, and may have committed what was set in it. */
  noteOver(): void {
    const link = this.#session.nodes.primaryLink;
    if (link.unexamined === "uncommitted") link.unexamined = "committed";
  }

  /**
   * Whether this primary may have committed an uninspected setting. Includes statements that
   * `onSuccess` has not seen because they are still pending on another node.
   */
  hasUnknownSettings(link: NodeLink): boolean {
    const { nodes, replies } = this.#session;
    if (link.unexamined === "committed") return true;
    if (!nodes.areShared) return false;
    let hasSet = link.unexamined === "uncommitted";
    const unanswered = link.held === undefined ? link.queue.peek() : undefined;
    for (let i = 0, due = replies.at(0); due && due !== unanswered; due = replies.at(++i)) {
      if (due.failed || !due.links.includes(link)) continue;
      const facts = factsRunBy(due);
      if (facts !== undefined) {
        hasSet = (hasSet || maySet(facts)) && commitOf(facts) !== "rollback";
        // After a BEGIN, the status no longer shows that the previous request committed.
        if (hasSet && (mayEnd(facts) || begins(facts))) return true;
      }
      if (hasSet && endsRequest(due) && link.status === IDLE) return true;
    }
    return false;
  }

  /** Called when this node's settings are being inspected or its connection is released. */
  noteExamined(link: NodeLink): void {
    link.unexamined = "nothing";
    if (link === this.#session.nodes.primaryLink) this.#unexamined?.noteExamined();
  }

  // ---------------------------------------------------------------- reading

  /**
   * PostgreSQL rejects some statements after a query, such as an isolation level change. If another
   * node or the query cache served the read, these nodes first run an internal query to behave the
   * same. Returns whether the statement must wait for it.
   */
  showReads(facts: StatementFacts, links: readonly NodeLink[], protocol: Protocol): boolean {
    const ends = endsTransaction(facts) || isTwoPhase(facts);
    if (!ends && !mindsReads(facts)) return false;
    const { cache, nodes, transaction, replies, out } = this.#session;
    const wasCached = cache?.takeUnseen() === true;
    const readOn = transaction.takeUnshownRead(ends);
    if (ends) return false;
    let mustWait = false;
    for (const link of links) {
      const mustRun = wasCached || (readOn !== undefined && readOn !== link.id);
      if (!mustRun || link.status !== IN_TRANSACTION || link.skipping) continue;
      // A Query would end the segment, and the primary would report settings that the statement may still undo.
      const goesOn = link.inSegment && (protocol === "extended" || link === nodes.primaryLink);
      const subject = goesOn && protocol === "simple" ? BEFORE_QUERY : undefined;
      for (const kind of goesOn ? runAnewKinds : queryKinds) replies.expectOwn(kind, link, subject);
      out.send(link, goesOn ? runMessages : anyQuery);
      mustWait ||= subject !== undefined;
    }
    return mustWait;
  }

  // ---------------------------------------------------------------- ending

  /**
   * Replication lag or a drain can move reads mid-transaction. Savepoints and the transaction end
   * must still reach the former node, or it could stay aborted. A node that ran a SET in this
   * segment also gets the BEGIN, since the transaction decides whether that SET persists.
   */
  withFormerReaders(
    facts: StatementFacts,
    why: RouteReason,
    links: readonly NodeLink[],
  ): readonly NodeLink[] {
    if (why !== "transaction_control") return links;
    const { links: all } = this.#session.replies;
    const takesPart = ({ status, inSegment }: NodeLink) =>
      status === IDLE ? inSegment && this.mayHaveSet : !begins(facts);
    const isMissed = (link: NodeLink | undefined) =>
      link !== undefined && takesPart(link) && !links.includes(link);
    if (!all.some(isMissed)) return links;
    return all
      .filter((link) => link !== undefined)
      .filter((link) => links.includes(link) || isMissed(link));
  }

  /**
   * The nodes for a statement that ends or changes a transaction. When the transaction began within a query
   * string of several statements, only the primary has it. An open segment counts as a transaction, which
   * ROLLBACK undoes.
   */
  targetsOf(
    facts: StatementFacts,
    links: readonly NodeLink[],
    main: NodeLink,
  ): readonly NodeLink[] {
    const ends = endsTransaction(facts);
    if (links.length === 1) return links;
    const { isOpen, status } = this.#session.transaction;
    if (!ends && (!isOpen || status === "I")) return links; // the segment may have ended the block
    if (this.#session.replies.pipeline !== undefined) return links; // no status may show its BEGIN yet
    if (ends && facts.onlySettings) return links; // statements after the ROLLBACK go to all nodes
    return links.filter(
      (link) => link === main || link.status !== IDLE || (ends && link.inSegment),
    );
  }

  /**
   * Whether the query must wait for pending responses. Otherwise `endByMultiStatement` would commit
   * a SET on the other nodes while the primary may be aborting.
   */
  commitsTooEarly(facts: StatementFacts): boolean {
    const { replies, nodes } = this.#session;
    if (!this.mayHaveSet || replies.empty || !facts.endsWithin || facts.onlySettings) return false;
    if (endOf(facts.statement) !== "commit") return false;
    return replies.links.some((link) => link?.isAtRest === false && link !== nodes.primaryLink);
  }

  /**
   * A multi-statement query ends the transaction on the primary alone, and may start another there.
   * The other nodes end theirs now, unless a SET depends on statements before the COMMIT, which may
   * fail.
   */
  endByText(facts: StatementFacts): void {
    const { begunOn } = this.#session.transaction;
    if (facts.undoesFirst) this.endElsewhere("rollback", true);
    else if (endsTransaction(facts) || !this.mayHaveSet || begunOn === "primary")
      this.endElsewhere("commit", true);
    else this.#awaited = facts;
  }
  #awaited: StatementFacts | undefined;

  /**
   * A multi-statement query with savepoints runs only on the primary. The other nodes could not
   * follow a later ROLLBACK TO, so they leave the transaction. A node with portals or the snapshot
   * stays, unless this query may recover an aborted transaction.
   */
  leaveSavepointsToPrimary({ statement, isAnalysed }: StatementFacts, hasPortals: boolean): void {
    const { replies, router, transaction } = this.#session;
    if (!transaction.isOpen) return;
    noteSavepointsOnPrimary(router.session, this.mayHaveSet);
    const mayHaveFailed = transaction.told === "E" || !replies.empty;
    const mayRepair = mayHaveFailed && (undoesPart(statement) || !isAnalysed);
    if ((hasPortals || router.snapshotNode !== undefined) && !mayRepair) return;
    this.endElsewhere("rollback", true);
    transaction.noteBegunInText(true);
  }

  /** If the query failed before its COMMIT, all nodes are still in the same transaction. */
  textEnded(facts: StatementFacts, { completed }: DueResponse): void {
    if (this.#awaited !== facts) return;
    this.#awaited = undefined;
    if (completed > facts.endsAfter) this.endElsewhere("commit", true);
    else this.#session.transaction.noteBegunInText(false);
  }

  /**
   * Ends the transaction on the other nodes when it ends only on the primary: by PREPARE
   * TRANSACTION or a multi-statement COMMIT. Unless `always` is set, skips nodes with pending
   * responses, which may already be ending it. Settings commit or roll back as on the primary.
   */
  endElsewhere(end: "commit" | "rollback" = "commit", always = false): void {
    const { replies, out, nodes, observer } = this.#session;
    for (const link of replies.links) {
      if (link === undefined || link === nodes.primaryLink || link.status === IDLE) continue;
      if (link.inSegment || (link.queue.size > 0 && !always)) continue;
      if (nodes.unbegun?.end(link) === true) continue;
      replies.expectOwn("Query", link);
      observer?.toNode(link.id, end.toUpperCase());
      out.send(link, endMessages[end]);
      link.status = IDLE; // an error handled from now on does not affect this node
      this.#session.queried(link);
    }
  }
}
