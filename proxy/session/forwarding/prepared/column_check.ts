/**
 * Checks that a statement returns the same columns when it is prepared on another node, as a table may have
 * been altered since the client asked. PostgreSQL refuses such a statement ("cached plan must not change
 * result type"), and drivers then prepare it again. Without the error a driver would read rows of other
 * columns with the old description.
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

/** `same`: the statement may be used on the node. `wait`: the session waits, and must ask again. */
type Verdict = "same" | "wait" | "changed";

/**
 * The result without a question when a client has left the statement on this shared connection. Undefined when
 * none has, or when the columns are not known.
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

/** Refuses the client's message as PostgreSQL does. `described`: the statement of a Describe, whose parameters come before the error. */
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
  /** The answer of the node on which the statement has just been prepared. */
  #found: { readonly statement: Prepared; readonly link: NodeLink; columns: Columns } | undefined;

  constructor(session: SessionContext, parses: RepeatedParses) {
    this.#session = session;
    this.#parses = parses;
  }

  /** Whether the answer of a node has not been compared yet. */
  get isAsking(): boolean {
    return this.#found !== undefined;
  }

  /**
   * Prepares the statement on the node of `link` if that does not have it. Undefined when the client's message may go
   * there. Otherwise the result for that message: true when it was refused, and false when it must wait.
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
   * For a Describe the statement is prepared in a transaction of its own if possible: PostgreSQL accepts another
   * isolation level behind a Describe, but not behind a Parse.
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
      this.#session.waitDrained(); // the error must come behind the answers that are due
      return "wait";
    }
    if (kept !== undefined) return kept;
    const source = statement.on.find((each) => this.#session.nodes.canAsk(each));
    const isKnown = statement.columns !== undefined;
    const endsAlone = isDescribed && this.#mayEnd(link);
    const isCompared = mayChange(statement.facts) && (isKnown || source !== undefined);
    if (!isCompared && !endsAlone) {
      link.inSegment = true; // so that its answer comes even if another node must be asked next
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

  /** Whether a Sync by pgpool changes nothing for the client there. */
  #mayEnd({ status, inSegment }: NodeLink): boolean {
    const { nodes, segment } = this.#session;
    return nodes.areShared && status === IDLE && !(inSegment && segment.mayHaveSnapshot);
  }

  /**
   * Returns a function that reads the node's answer to a Describe of the statement or of its portal, and remembers it.
   * That for a portal has no parameters.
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
   * Asks a node that has the statement for its columns. That server refuses by itself when they have
   * changed there.
   */
  #askOld(statement: Prepared, link: NodeLink): void {
    const session = this.#session;
    const asking = askingFor(session, "extended");
    const collect = this.remembering(statement, link, false);
    sendDescribe(session, link, statement.nameThere, collect, asking).shows = "errors";
    sendFlushOrSync(session, link, asking);
  }

  /** Prepares the statement on the node, which becomes part of the segment. `isCompared`: asks for its columns. */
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
      // The description holds again, so that the next Describe needs no Parse and takes no snapshot.
      if (statement.description !== undefined && areEqual(statement.description.answer, answer))
        statement.description = { answer, generation };
      this.#keep(statement, link, columns);
    });
    sendDescribe(this.#session, link, statement.nameThere, collect).shows = "errors";
  }
}
