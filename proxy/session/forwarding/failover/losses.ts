/**
 * Handles lost server connections. An idle standby is dropped. A pending read is retried on another
 * node after a shutdown; otherwise it fails, since it may have crashed the server. If the primary
 * is lost, `LostServer` responds for the rest of the transaction. The session then moves to the new
 * primary, unless session state was lost too.
 */
import { emptyMap, ownMap } from "../../../../core/base/shared_empty.ts";
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { SessionContext, SessionEnd } from "../../handler/ports.ts";
import { IDLE, IN_TRANSACTION, type NodeLink, nobody } from "../../protocol/due_response.ts";
import {
  fieldOf,
  isFarewell,
  isIdleTimeout,
  isTransactionTimeout,
} from "../../protocol/server_frames.ts";
import type { Lost } from "../due_order.ts";
import { isEndDue } from "../due_statements.ts";
import { headOf } from "../node_queue.ts";
import { DIVERGED } from "./leaving_nodes.ts";
import { connectionLost, isAnsweredBegin, LostServer } from "./lost_server.ts";

interface SessionOwner {
  finish(end: SessionEnd): void;
}

/**
 * SQLSTATEs for server-side causes: connection failure, recovery conflict, insufficient resources,
 * operator intervention, and system or internal errors.
 */
const serversReasons = /^(?:08|40|53[0-3]|57P|58|F0|XX)/;

export class Losses {
  readonly #session: SessionContext;
  readonly #owner: SessionOwner;
  /** The last errors of servers that have closed their connections. */
  #farewells: Map<NodeLink, Uint8Array> = emptyMap;
  /**
   * Standbys that sent a shutdown error, with the message, until it is known whether the server is
   * going down.
   */
  #judged: Map<NodeLink, string> = emptyMap;
  #lostServer: LostServer | undefined;

  constructor(session: SessionContext, owner: SessionOwner) {
    this.#session = session;
    this.#owner = owner;
  }

  /**
   * Whether it is still unknown if one of these servers is going down or only this backend was
   * terminated.
   */
  areJudged(links: readonly NodeLink[]): boolean {
    return this.#judged.size > 0 && links.some((link) => this.#judged.has(link));
  }

  /**
   * Saves the error until it is known whether the server is going down or only this backend was
   * terminated.
   */
  farewell(link: NodeLink, frame: Uint8Array): void {
    this.#farewells = ownMap(this.#farewells);
    this.#farewells.set(link, frame.slice());
  }

  /**
   * Handles a standby's FATAL error. A timeout terminates the session unless another server's timer
   * applies. So does a statement error made fatal by exit_on_error.
   */
  standbyEnds(link: NodeLink, frame: Uint8Array): void {
    const { ports, replies, stream, transaction } = this.#session;
    if (isIdleTimeout(frame)) {
      const isIdle = replies.empty && !stream.hasUnhandled && ports.isHeld !== true;
      if (isIdle && this.endsAtTimeout(link)) this.farewell(link, frame);
    } else if (isTransactionTimeout(frame)) {
      const isReading = headOf(link)?.main === link;
      if (isReading || (transaction.isOpen && this.#isAlone(link))) this.farewell(link, frame);
    } else if (!serversReasons.test(fieldOf(frame, "C") ?? "XX")) {
      const due = headOf(link);
      if (due?.main === link && due.shows !== "nothing") this.farewell(link, frame);
    }
  }

  /** Whether idle_in_transaction_session_timeout on this standby ends the session. */
  endsAtTimeout(link: NodeLink): boolean {
    return !this.#session.cache?.keepsResults && this.#isAlone(link);
  }

  /** Whether no other node has the transaction. */
  #isAlone(link: NodeLink): boolean {
    const { nodes, replies } = this.#session;
    const hasTransaction = (each: NodeLink | undefined) =>
      each !== undefined && each.status !== IDLE && nodes.unbegun?.has(each) !== true;
    return !replies.links.some((each) => each !== link && hasTransaction(each));
  }

  /** The terminating connection was released. The session will acquire another. */
  released(link: NodeLink): void {
    this.#farewells.delete(link);
    link.connection = "sound";
  }

  lost(link: NodeLink, message: string): void {
    const session = this.#session;
    if (link.isMidMessage) {
      // The client has received a partial message, so no error can be sent.
      session.ports.dropped(link, message);
      this.#owner.finish({ kind: "broken", why: message });
      return;
    }
    if (link === session.primaryLink) {
      this.#primaryLost(link, message);
      return;
    }
    const farewell = this.#farewells.get(link);
    // A saved error other than a shutdown terminates the session (see `onStandbyFatal`).
    if (farewell !== undefined && !isFarewell(farewell)) {
      this.end(link, `DB node ${link.id} says: ${fieldOf(farewell, "M")}`, false);
      return;
    }
    if (this.#judged.has(link)) {
      this.#leaveOut(link, message);
      return;
    }
    session.router.lost(link.id);
    session.ports.dropped(link, message);
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (this.#farewells.has(link)) {
      session.replies.replace(link, nobody);
      link.diverged = true; // its last status must not make the client's next transaction fail
      this.#judged = ownMap(this.#judged);
      this.#judged.set(link, message);
      session.ports.saidGoodbye(link);
    } else this.#leaveOut(link, message);
  }

  #leaveOut(link: NodeLink, message: string): void {
    this.#judged.delete(link);
    const saidGoodbye = this.#farewells.delete(link);
    const { replies } = this.#session;
    if (saidGoodbye && this.#askAnother(link)) {
      replies.proceed();
      return;
    }
    const hadSnapshot = this.#session.router.snapshotNode === link.id && !isEndDue(replies, link);
    const error = connectionLost("ERROR", link, message);
    const lost = replies.drop(link, error);
    if (lost !== "none") this.#failTransaction(lost);
    else if (hadSnapshot) this.#snapshotLost(error);
    replies.proceed();
    this.#session.nodes.unbegun?.heard();
    this.#session.nodesChanged();
  }

  /**
   * Retries the standby's pending requests on another node if the client has received no part of
   * the responses. Returns whether `Responses.proceed` will do so.
   */
  #askAnother(link: NodeLink): boolean {
    const { replies, stream, transaction, unanswered } = this.#session;
    if (replies.isMidRequest || !replies.isOnlyDueFrom(link)) return false;
    if (transaction.isOpen || link.status !== IDLE || stream.isMidMessage) return false;
    const bytes = unanswered.last(replies.requestsOf(link));
    if (bytes === undefined || bytes.length === 0) return false;
    replies.forget(link);
    stream.readAgain(bytes);
    return true;
  }

  /** The node has failed where the primary has not. So the reads that it was sent meanwhile fail too. */
  diverged(link: NodeLink): void {
    const error = connectionLost("ERROR", link, DIVERGED);
    const lost = this.#session.replies.distrust(link, error);
    if (lost !== "none") this.#failTransaction(lost);
  }

  /** The node with the transaction's snapshot was lost while idle. */
  #snapshotLost(error: Uint8Array): void {
    const { primaryLink, nodeTransactions } = this.#session;
    if (!primaryLink.inSegment) this.#failTransaction("none");
    else if (!primaryLink.skipping) nodeTransactions.failSegment(error);
  }

  /** A part of the transaction is lost, so it fails. */
  #failTransaction(lost: Lost): void {
    const { primaryLink, transaction, segment } = this.#session;
    if (lost === "open") segment.discarding = true;
    // The BEGIN may still be pending.
    if (primaryLink.status === IN_TRANSACTION || transaction.status === "T")
      this.#session.nodeTransactions.failOnPrimary();
    // The segment is one implicit transaction, so its Sync must not commit a SET on the other nodes.
    else if (lost === "open") segment.fail();
  }

  #primaryLost(link: NodeLink, message: string): void {
    if (link.lost) return;
    const session = this.#session;
    session.cache?.abandoned();
    session.router.lost(link.id);
    session.ports.dropped(link, message);
    const saidGoodbye = this.#farewells.has(link);
    const told = link.fatal && !saidGoodbye;
    if (told || session.left === "state" || session.nodeTransactions.hasUnknownSettings(link)) {
      this.end(link, message, told);
      return;
    }
    const lostServer = new LostServer({
      link,
      why: message,
      hasBegun: () => session.transaction.status !== "I" || isAnsweredBegin(session.replies.at(0)),
      hasSentMore: () => session.stream.hasUnhandled || session.ports.isHeld === true,
      closeSegment: () => session.segment.close(),
      deliver: (bytes) => this.#heardInstead(link, bytes),
      soon: (task) => session.ports.soon(task),
    });
    session.replies.replace(link, lostServer);
    this.#lostServer = lostServer;
    session.stream.nodeDrained(); // the lost node may have caused the backpressure
    if (saidGoodbye) session.ports.saidGoodbye(link);
    else lostServer.begin();
  }

  /** An error of the lost primary has made the session skip this statement. */
  skipped(facts: StatementFacts): void {
    this.#lostServer?.skipped(facts);
  }

  #heardInstead(link: NodeLink, bytes: Uint8Array): void {
    if (this.#session.ended) return;
    if (link.isMidMessage) {
      this.#owner.finish({ kind: "broken", why: "lost in the middle of a message" });
      return;
    }
    this.#session.replies.receiveInstead(link, bytes);
    this.#session.nodes.unbegun?.heard();
  }

  /**
   * Terminates a session that cannot continue without this node. `isReported`: the client already
   * has the error.
   */
  end(link: NodeLink, message: string, told: boolean): void {
    const { replies } = this.#session;
    if (!told && !replies.midMessage) {
      replies.toClient(this.#farewells.get(link) ?? connectionLost("FATAL", link, message));
    }
    this.#owner.finish({ kind: "broken", why: message });
  }

  /**
   * If the server is still running, only this backend was terminated, so the session terminates
   * too.
   */
  verdict(link: NodeLink, isAlive: boolean): void {
    const lostStandby = this.#judged.get(link);
    if (isAlive) this.end(link, "terminated by an administrator", false);
    else if (lostStandby !== undefined) this.#leaveOut(link, lostStandby);
    else if (link === this.#session.primaryLink) this.#lostServer?.begin();
    this.#farewells.delete(link);
  }
}
