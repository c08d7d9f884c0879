/**
 * Checks that a re-prepared statement returns the same columns, since a table may have been
 * altered. PostgreSQL raises "cached plan must not change result type" in that case, and drivers
 * prepare again. Without the error they would decode rows with a stale description.
 */

import { areEqual } from "../../../../core/wire/compare.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { type DueResponse, IDLE, type NodeLink } from "../../protocol/due_response.ts";
import { transactionFailed } from "../../protocol/messages.ts";
import {
  flushMessage,
  sendClose,
  sendDescribe,
  sendFlushOrSync,
  sendSync,
} from "../../protocol/own_messages.ts";
import {
  areSame,
  type Columns,
  columnsChanged,
  columnsFor,
  descriptionFor,
  mayChange,
} from "../../statements/columns.ts";
import { parametersByName } from "../../statements/parameters.ts";
import type { Prepared } from "../../statements/statements.ts";
import { askingFor } from "../questions.ts";
import type { RepeatedParses } from "./repeated_parses.ts";

/** `same`: the statement is usable on the node. `wait`: retry after the pending responses. */
type Verdict = "same" | "wait" | "changed";

/**
 * Compares without a Describe if the pooled connection already has the statement. Undefined if it
 * does not, or its columns are unknown.
 */
export function keptVerdict(
  { ports, router }: SessionContext,
  { shared, columns, facts }: Prepared,
  link: NodeLink,
): "same" | "changed" | undefined {
  const found = shared && ports.statements?.find(link, shared);
  if (found === undefined) return undefined;
  if (columns !== undefined && found.columns === undefined && mayChange(facts)) return undefined;
  return areSame(columns, found.columns, router.replaysWal) ? "same" : "changed";
}

/**
 * Rejects the message as PostgreSQL does. `described`: the target of a Describe, whose
 * ParameterDescription precedes the error.
 */
export function refuseColumns(
  { replies, router, segment, transaction }: SessionContext,
  described: string | undefined,
): true {
  if (transaction.refusesStatements) return segment.refuse(transactionFailed);
  const parameters =
    described === undefined ? undefined : parametersByName(router.statements, described);
  if (parameters !== undefined) replies.toClient(parameters);
  return segment.refuse(columnsChanged);
}

export class ColumnCheck {
  readonly #session: SessionContext;
  readonly #parses: RepeatedParses;
  /** The columns reported by the node that just prepared the statement. */
  #found: { readonly statement: Prepared; readonly link: NodeLink; columns: Columns } | undefined;

  constructor(session: SessionContext, parses: RepeatedParses) {
    this.#session = session;
    this.#parses = parses;
  }

  /** Whether a Describe result has yet to be compared. */
  get isAsking(): boolean {
    return this.#found !== undefined;
  }

  /**
   * Prepares the statement on `link` if needed. Returns undefined if the message may be sent, true
   * if it was rejected, and false if it must wait.
   */
  prepareOrRefuse(statement: Prepared, link: NodeLink, isDescribed: boolean): boolean | undefined {
    const verdict = this.#compareOn(statement, link, isDescribed);
    if (verdict === "same") return undefined;
    if (verdict === "wait") return false;
    statement.forget(link);
    // Other clients may use a shared statement.
    if (statement.shared === undefined) sendClose(this.#session, link, statement.name);
    return refuseColumns(this.#session, isDescribed ? statement.name : undefined);
  }

  /**
   * For a Describe, prepares in a separate transaction if possible: PostgreSQL allows an isolation
   * level change after Describe, but not after Parse.
   */
  #compareOn(statement: Prepared, link: NodeLink, isDescribed: boolean): Verdict {
    const found = this.#found;
    const isHere = statement.on.includes(link);
    if (isHere && found?.statement === statement && found.link === link) {
      this.#found = undefined;
      const { replaysWal } = this.#session.router;
      return areSame(statement.columns, found.columns, replaysWal) ? "same" : "changed";
    }
    if (statement.hasNoParse || isHere) return "same";
    const kept = keptVerdict(this.#session, statement, link);
    if (kept === "same") statement.addLink(link);
    if (kept === "changed" && !this.#session.replies.empty) {
      this.#session.waitDrained(); // the error must follow the pending responses
      return "wait";
    }
    if (kept !== undefined) return kept;
    const source = statement.on.find((each) => this.#session.nodes.canAsk(each));
    const isKnown = statement.columns !== undefined;
    const endsAlone = isDescribed && this.#mayEnd(link);
    const isCompared = mayChange(statement.facts) && (isKnown || source !== undefined);
    if (!isCompared && !endsAlone) {
      link.inSegment = true; // so that the response is flushed even if another node is queried next
      this.#parses.prepareOn(link, statement);
      return "same";
    }
    const session = this.#session;
    if (!session.replies.empty || !session.nodes.mayFollow(link.alone, link)) {
      session.waitDrained();
      return "wait";
    }
    if (isCompared && !isKnown && source !== undefined) this.#askOld(statement, source);
    else this.#prepare(statement, link, isCompared, endsAlone);
    return "wait";
  }

  /** Whether an internal Sync is invisible to the client. */
  #mayEnd({ status, inSegment }: NodeLink): boolean {
    const { nodes, segment } = this.#session;
    return nodes.areShared && status === IDLE && !(inSegment && segment.mayHaveSnapshot);
  }

  /**
   * Returns a callback that caches the Describe response for the statement or its portal. A
   * portal's has no parameters.
   */
  remembering(statement: Prepared, link: NodeLink, isPortal: boolean): DueResponse["collect"] {
    const remember = (columns: Columns) => {
      statement.columns ??= columns;
      this.#keep(statement, link, columns);
    };
    if (isPortal) return columnsFor(remember);
    return descriptionFor((answer, columns) => {
      statement.description ??= { answer, generation: statement.generation };
      remember(columns);
    });
  }

  #keep({ shared }: Prepared, link: NodeLink, columns: Columns): void {
    const { statements } = this.#session.ports;
    if (shared !== undefined) statements?.describe(link, shared, columns);
  }

  /**
   * Describes the statement on a node that has it. That server raises the error itself if the
   * columns changed.
   */
  #askOld(statement: Prepared, link: NodeLink): void {
    const session = this.#session;
    const asking = askingFor(session, "extended");
    const collect = this.remembering(statement, link, false);
    sendDescribe(session, link, statement.nameThere, collect, asking).shows = "errors";
    sendFlushOrSync(session, link, asking);
  }

  /**
   * Prepares the statement on the node, which joins the segment. `isCompared`: also describes it.
   */
  #prepare(statement: Prepared, link: NodeLink, isCompared: boolean, endsAlone: boolean): void {
    link.inSegment = true;
    this.#parses.prepareOn(link, statement);
    if (isCompared) this.#askNew(statement, link);
    // The node stays part of the segment, so that no other client gets the connection.
    if (endsAlone) sendSync(this.#session, link, askingFor(this.#session, "extended"));
    else this.#session.out.send(link, flushMessage);
  }

  #askNew(statement: Prepared, link: NodeLink): void {
    const found = { statement, link, columns: undefined as Columns };
    this.#found = found;
    const { generation } = this.#session.router.catalog;
    const collect = descriptionFor((answer, columns) => {
      found.columns = columns;
      // Revalidate the description, so that the next Describe needs no Parse and takes no snapshot.
      if (statement.description !== undefined && areEqual(statement.description.answer, answer))
        statement.description = { answer, generation };
      this.#keep(statement, link, columns);
    });
    sendDescribe(this.#session, link, statement.nameThere, collect).shows = "errors";
  }
}
