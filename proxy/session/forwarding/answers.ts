/**
 * Applies each response to the session: prepared statements and portals, routing state, and segment
 * and transaction state.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { holding } from "../../../core/sql/analysis/holdings.ts";
import {
  isForSession,
  noteResetUndone,
  noteSavepointsOnPrimary,
} from "../../routing/session_routing.ts";
import type { SessionContext } from "../handler/ports.ts";
import {
  type DueResponse,
  endsRequest,
  FAILING,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
} from "../protocol/due_response.ts";
import { anyWriteSql, mayHoldSeveral, mayLastInPart } from "../protocol/effects.ts";
import { placeBehind, withPlace } from "../protocol/messages.ts";
import { BEFORE_QUERY } from "../protocol/own_messages.ts";
import { fieldOf, isBeforePortal, isFatal } from "../protocol/server_frames.ts";
import { endsTransaction, hasUndone } from "../protocol/transaction_ends.ts";
import { isChange } from "../statements/client_names.ts";
import { inWordsOf } from "../statements/shared_statements.ts";
import { Portal, Prepared, UNKNOWN } from "../statements/statements.ts";
import type { AnswerEvents } from "./due_order.ts";
import { factsOf } from "./due_statements.ts";
import type { Extended } from "./extended.ts";
import { leavesNothing } from "./failover/leaving_nodes.ts";
import type { Losses } from "./failover/losses.ts";
import { NodeSettings, type SettingSession } from "./node_settings.ts";
import { DescribedParse } from "./prepared/descriptions.ts";
import { OwnName } from "./prepared/repeated_parses.ts";
import { AWAITED, isAsking } from "./questions.ts";
import { handleReport } from "./restoring.ts";
import { Joining } from "./unbegun.ts";

const noNodes: readonly NodeLink["id"][] = [];

export class Answers implements AnswerEvents {
  readonly #session: SessionContext & SettingSession;
  readonly #extended: Extended;
  readonly #losses: Losses;
  /** RESET ALL removed primary-only settings, and its segment is still open. */
  #isResetOpen = false;
  /** Created by the first SET under session pooling. */
  settings: NodeSettings | undefined;

  constructor(session: SessionContext & SettingSession, extended: Extended, losses: Losses) {
    this.#session = session;
    this.#extended = extended;
    this.#losses = losses;
  }

  // ---------------------------------------------------------------- complete responses

  settled(due: DueResponse): void {
    if (due.subject instanceof Joining) {
      this.#session.nodes.unbegun?.joined(due, due.subject);
      return;
    }
    const { cache, copyIn, router, nodes, segment, transaction, nodeTransactions } = this.#session;
    if (this.#isResetOpen) this.#followReset(due);
    this.settings?.noteSettled(due);
    cache?.settled(due);
    copyIn.settled(due);
    // A Sync that COPY has ignored ends nothing, and the node's status is still that of an earlier request.
    if (due.kind === "Sync" && due.isRead === "no") return;
    const status = nodes.primaryLink.statusLetter;
    if (endsRequest(due)) router.noteReady(status);
    switch (due.kind) {
      case "Query":
        this.#queryDone(due);
        break;
      case "FunctionCall":
        if (!due.failed) this.#noteWrite(due);
        break;
      case "Sync":
        if (due.isRead === "maybe") segment.syncOthers(due.links);
        break;
      case "Execute":
        if (!due.failed) this.#executed(due);
        else if (due.outcome === "skipped") transaction.mayLackBegin ||= due.asked > 1;
        else if (due.subject instanceof Prepared) this.#noteFailed(due.subject.facts, due);
        return;
      case "Parse":
      case "Bind":
      case "Close":
        this.#nameSettled(due);
        return;
      case "Describe":
        if (due.subject instanceof DescribedParse)
          this.#extended.descriptions.settled(due.subject, due.main);
        return;
    }
    if (status === "I") {
      if (due.failed || due.kind === "Sync") router.noteOver();
      if (due.main === nodes.primaryLink) this.settings?.noteIdle();
      const hasFailed = due.kind === "Query" && due.failed && due.main === nodes.primaryLink;
      const mustUndoSet = hasFailed && nodeTransactions.mayHaveSet;
      this.#transactionEnded(due.shows === "all", mustUndoSet ? "rollback" : "commit");
    } else if (due.subject !== FAILING && transaction.told === "E") {
      nodeTransactions.failEverywhere(status === "E" ? "primary" : "elsewhere");
    }
  }

  /** Called when a stateless statement, sent as one request, has succeeded. */
  succeededPlainly(facts: StatementFacts, links: readonly NodeLink[]): void {
    const { router, primaryLink, transaction } = this.#session;
    router.noteReady(primaryLink.statusLetter);
    this.#note(links, facts);
    if (transaction.isOpen) return;
    if (links[0] === primaryLink) this.settings?.noteIdle();
    this.#transactionEnded(true, "commit");
  }

  /** Called when a Parse, Bind or Close completes. */
  #nameSettled(due: DueResponse): void {
    const { subject, links, outcome } = due;
    const { names, repeatedParses } = this.#extended;
    if (subject instanceof Prepared) repeatedParses.settled(subject, due);
    if (subject instanceof OwnName) subject.settled(due.failed);
    if (isChange(subject)) names.settled(subject, links, outcome);
    if (outcome !== "skipped" || !(subject instanceof Prepared) || subject.name !== "") return;
    // A node that did not fail has run the skipped Parse, replacing its previous unnamed statement.
    const earlier = names.statements.parsed("");
    if (earlier?.state !== "confirmed") return;
    for (const link of links) if (!link.skipping) earlier.moveAway(link);
  }

  /** `byClient` is false if an internal message ended it while the client's segment is open. */
  #transactionEnded(isClients: boolean, end: "commit" | "rollback"): void {
    const { nodes, nodeTransactions, replies, router, segment } = this.#session;
    const { portals } = this.#extended.names;
    if (isClients) router.noteIdle();
    if (replies.empty && !segment.isOpen) portals.clear();
    else if (isClients) portals.transactionEnded();
    nodeTransactions.noteOver();
    nodeTransactions.endElsewhere(end);
    nodes.unbegun?.transactionEnded();
  }

  #queryDone(due: DueResponse): void {
    if (due.failed && due.part?.isLast === false) this.#session.dropStalled();
    let isUndone = due.failed;
    if (due.shows === "all") {
      const facts = due.subject as StatementFacts;
      isUndone = hasUndone(facts, due);
      this.#session.nodeTransactions.textEnded(facts, due);
      this.#extended.places.noteForgotten(facts, due);
      if (!due.failed) this.#querySucceeded(due, facts);
      else this.#queryFailed(due, facts);
      // The other nodes applied the leading COMMIT before its result was known.
      const commitFailed = facts.multiStatement && endsTransaction(facts) && due.completed === 0;
      if (facts.savepointsWithin === "some" || commitFailed) this.settings?.noteDivided();
      // The query string may have started the transaction itself.
      if (facts.savepointsWithin === "some" && due.completed > 0)
        noteSavepointsOnPrimary(
          this.#session.router.session,
          this.#session.nodeTransactions.mayHaveSet,
        );
    }
    const { nodeTransactions, router, segment, transaction } = this.#session;
    // The other nodes commit the segment's SET now. On the primary it has become a part of a block, which may roll back.
    if (segment.isLeftOpen && nodeTransactions.mayHaveSet && transaction.begunOn === "primary") {
      router.session.setOnPrimary = "session";
      this.settings?.noteDivided();
    }
    segment.queryEnded(isUndone);
  }

  #querySucceeded(due: DueResponse, facts: StatementFacts): void {
    this.#noteDone(due, facts);
    const { transaction, primaryLink } = this.#session;
    if (transaction.isOpen || !due.links.includes(primaryLink)) return;
    this.#session.noteCommitted(facts);
    this.settings?.noteCommitted(facts, due.links);
  }

  /** Effects before the error may persist. */
  #queryFailed(due: DueResponse, facts: StatementFacts): void {
    if (facts.multiStatement && due.completed === 0) return;
    this.#extended.places.noteFailed(facts, due);
    this.#noteFailed(facts, due);
  }

  #executed(due: DueResponse): void {
    const { subject, links } = due;
    if (subject === UNKNOWN) this.#noteWrite(due);
    else if (isAsking(subject)) subject.answered();
    else if (subject instanceof Prepared) {
      const { facts } = subject;
      subject.definitions = subject.sentUnder;
      if (facts.statement.kind === "transaction")
        this.#session.nodeTransactions.noteFailureEnded(links);
      if (facts.statement.kind === "deallocate") this.#extended.places.noteForgotten(facts, due);
      this.#isResetOpen ||= this.#resetsSettingsOfPrimary(facts);
      this.#noteDone(due, facts);
    }
  }

  /** Whether this is a RESET ALL, and the session may have settings that only the primary has. */
  #resetsSettingsOfPrimary({ statement }: StatementFacts): boolean {
    if (statement.kind !== "set" || statement.form !== "reset_all") return false;
    const { setOnPrimary, ran } = this.#session.router.session;
    return setOnPrimary === "session" || ran.size > 0;
  }

  /** An error, ROLLBACK or BEGIN in the same segment may undo the RESET ALL. */
  #followReset(due: DueResponse): void {
    const facts = factsOf(due);
    const mayUndo = facts && (facts.statement.kind === "transaction" || mayHoldSeveral(facts));
    const isUndone = due.failed || mayUndo === true;
    if (isUndone) noteResetUndone(this.#session.router.session);
    if (isUndone || endsRequest(due)) this.#isResetOpen = false;
  }

  /** A statement with unknown effects has run, so later reads of the transaction go to the same node. */
  #noteWrite({ links }: DueResponse): void {
    this.#note(links, this.#session.router.facts(anyWriteSql));
    this.#session.transaction.noteLock();
  }

  #noteDone(due: DueResponse, facts: StatementFacts): void {
    const { links } = due;
    this.#note(links, facts);
    if (due.joinsWork) this.#noteWrite(due); // the work before the BEGIN may have written
    const { statements } = this.#extended.names;
    if (facts.statement.kind === "execute" && !facts.multiStatement)
      for (const executed of statements.executedBy(facts)) this.#note(links, executed.facts);
    else for (const name of facts.executed) this.#noteInPart(statements.parsed(name)?.facts);
  }

  #noteFailed(facts: StatementFacts, { completed }: DueResponse): void {
    const { primaryLink, transaction } = this.#session;
    if (mayLastInPart(facts, transaction.isOpen, completed)) this.#noteInPart(facts);
    // No rollback releases an advisory lock that was taken before the error, or unloads a library.
    const lasting =
      holding.advisoryLocks | (facts.multiStatement ? holding.other : holding.nothing);
    if (!primaryLink.lost && (facts.holdings.takes & lasting) !== 0) this.#session.noteLeft(facts);
  }

  /** Records a statement that may or may not have been rolled back. */
  #noteInPart(facts: StatementFacts | undefined): void {
    if (facts === undefined) return;
    this.#session.router.noteDoneInPart(facts);
    this.#noteLeft(facts);
    this.settings?.noteDoneInPart(facts, this.#session.nodes.write);
  }

  #noteLeft(facts: StatementFacts): void {
    const session = this.#session;
    session.noteLeft(facts);
    if (session.settingsHeld !== holding.nothing && !session.nodes.areShared)
      this.settings ??= new NodeSettings(session);
  }

  #note(links: readonly NodeLink[], facts: StatementFacts): void {
    const { router, cache, primaryLink, transaction } = this.#session;
    const { kind } = facts.statement;
    // A pipelined statement may be routed before its BEGIN, or the previous transaction's end,
    // completes.
    if ((kind === "write" || kind === "select") && links.length === 1 && links[0] === primaryLink)
      transaction.noteSnapshot(primaryLink.id);
    this.#extended.places.noteDone(facts, links);
    this.#extended.names.sqlDone(facts);
    const isKept = facts.prepares.length > 0 || isForSession(facts);
    router.noteDone(facts, isKept ? links.map(({ id }) => id) : noNodes);
    if (facts.counter === "select") cache?.noteSelect();
    this.#noteLeft(facts);
    this.settings?.noteDone(facts, links);
    this.#session.nodeTransactions.noteDone(facts, links);
  }

  // ---------------------------------------------------------------- asynchronous messages

  parameterStatus(link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    const name = link === session.primaryLink ? session.router.noteParameter(frame) : undefined;
    if (name === "client_encoding") this.#extended.plain.encodingChanged();
    const outcome = name === undefined ? "hidden" : handleReport(session, name, frame);
    session.ports.parameterStatus(link, frame);
    session.cache?.parameterChanged(link, outcome === "hidden" ? undefined : name);
    return outcome === "passed";
  }

  notified(link: NodeLink): void {
    // The client may now query for the change that caused the notification.
    if (link === this.#session.primaryLink) this.#session.cache?.freshness?.sawPrimary();
  }

  unasked(link: NodeLink, frame: Uint8Array): boolean {
    if (link === this.#session.primaryLink) return link.fatal;
    this.#losses.standbyEnds(link, frame);
    return false;
  }

  // ---------------------------------------------------------------- errors

  noteFatal(link: NodeLink, frame: Uint8Array): void {
    this.#session.ports.notes.serverEnds?.(link, frame);
  }

  hasOtherSettings(due: DueResponse, link: NodeLink): boolean {
    return this.#session.nodeTransactions.hasOtherSettings(due, link);
  }

  leavesNothing(due: DueResponse): boolean {
    return !this.#session.nodeTransactions.mayHaveSet && leavesNothing(due);
  }

  refusedOwn(link: NodeLink, due: DueResponse, frame: Uint8Array): "none" | "filtered" | "shown" {
    if (due.shows === "errors")
      return isAsking(due.subject) && this.#extended.questions.recover(link, frame)
        ? "filtered"
        : "none";
    if (this.#session.nodes.unbegun?.refused(link, due, frame) === true) return "filtered";
    return this.#showsCancel(due, link, frame) ? "shown" : "none";
  }

  /** Handles an ErrorResponse. Returns whether to forward it unchanged. */
  failed(due: DueResponse, link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    if (due.shows === "nothing") return true;
    if (session.copyIn.probeRead(due, frame)) session.dropStalled();
    session.ports.notes.refused(link, frame, due.kind === "Query");
    if (due.kind === "Bind" && due.subject instanceof Portal && isBeforePortal(frame))
      due.subject.state = "refused";
    const { primaryLink } = session;
    if (link !== primaryLink && primaryLink.status === IN_TRANSACTION && !primaryLink.skipping) {
      session.nodeTransactions.fail(primaryLink);
    }
    // The implicit commit failed, but the other nodes still commit the SET at their Sync.
    if (due.kind === "Sync" && (!link.lost || link.status === IDLE)) this.settings?.noteDivided();
    const where = link === primaryLink ? "primary" : "elsewhere";
    session.router.noteError(where, session.transaction.isOpen || link.status !== IDLE);
    // In an aborted transaction PostgreSQL sends nothing before the error.
    if (due.beforeError !== undefined && fieldOf(frame, "C") !== "25P02")
      session.replies.aside(due.beforeError);
    const said = errorInstead(due, frame);
    if (said !== undefined) session.replies.aside(said);
    if (due.kind === "Sync" && due.shows === "errors") {
      due.shows = "all";
      session.dropStalled(); // this is the waiting Query's response
    }
    if (!endsRequest(due)) this.#skips(due, link);
    return said === undefined;
  }

  /**
   * A cancel request or statement_timeout can hit an internal message in the client's segment. The
   * server then skips the client's later messages, so the error must be forwarded. Returns whether
   * it is.
   */
  #showsCancel(due: DueResponse, link: NodeLink, frame: Uint8Array): boolean {
    const isOwn = due.main === link && !due.failed && !endsRequest(due);
    if (!isOwn || due.subject === FAILING || due.subject instanceof Joining) return false;
    if (fieldOf(frame, "C") !== "57014" || !this.#isInClientsSegment(link)) return false;
    due.shows = "errors";
    return true;
  }

  /** Whether the next Sync of this node is the client's, and no error has ended that segment for the client. */
  #isInClientsSegment({ queue, inSegment }: NodeLink): boolean {
    for (const due of queue) {
      if (due.outcome === "skipped") return false;
      if (due.kind === "Sync") return due.shows === "all";
    }
    return inSegment && !this.#session.segment.discarding;
  }

  /** The segment has failed. The server ignores messages until the Sync, and so does pgpool. */
  #skips({ subject }: DueResponse, link: NodeLink): void {
    const { ports, segment } = this.#session;
    if (isAsking(subject)) this.#extended.questions.failed(link, subject);
    if (subject instanceof Portal && subject.statement.shared !== undefined)
      ports.statements?.doubt(link, subject.statement.shared);
    let isForQuery =
      subject === BEFORE_QUERY || (isAsking(subject) && subject.protocol === "simple");
    for (const later of link.queue) {
      isForQuery ||= later.subject === BEFORE_QUERY;
      if (later.kind !== "Sync" || later.isRead === "no") continue;
      if (later.subject === AWAITED) {
        later.shows = "all";
        this.#session.dropStalled();
      } else if (isAsking(later.subject)) later.subject.failed();
      // Only this node was sent the Sync, as COPY might have read it.
      if (later.isRead === "maybe") segment.fail(link);
      return;
    }
    if (!link.inSegment) return;
    if (isForQuery) {
      segment.failQuery(link);
      this.#session.dropStalled();
      return;
    }
    // The segment is one implicit transaction, so its work on other nodes is undone.
    segment.discarding = true;
    segment.fail(link);
  }
}

/**
 * Returns the error that PostgreSQL would raise first, or this error with the client's query
 * position or statement name.
 */
function errorInstead(due: DueResponse, error: Uint8Array): Uint8Array | undefined {
  const { subject, insteadOfError, part } = due;
  if (part !== undefined && !isFatal(error)) return withPlace(error, placeBehind(part.before));
  if (insteadOfError !== undefined && fieldOf(error, "V") === "ERROR") return insteadOfError;
  if (!(subject instanceof Portal)) return undefined;
  const { name, shared } = subject.statement;
  return shared && inWordsOf(name, shared, error);
}
