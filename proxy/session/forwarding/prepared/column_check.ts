/**
 * Checks that a re-prepared statement returns the same columns, since a table may have been
 * altered. PostgreSQL raises "cached plan must not change result type" in that case, and drivers
 * prepare again. Without the error they would decode rows with a stale description.
 */

import { areEqual } from "../../../../core/wire/compare.ts";
import { flushMessage } from "../../../protocol/internal_messages.ts";
import { transactionFailed } from "../../../protocol/messages.ts";
import { IDLE, type NodeLink, type PendingResponse } from "../../../protocol/pending_response.ts";
import {
  areSameColumns,
  type Columns,
  columnsChanged,
  columnsReader,
  descriptionReader,
  mayChangeColumns,
} from "../../statements/columns.ts";
import { parametersByName } from "../../statements/parameters.ts";
import type { SharedStatement } from "../../statements/shared_statements.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { InternalQueriesContext } from "../connections/internal_queries.ts";
import { queryMarker } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import { sendClose, sendDescribe, sendFlushOrSync, sendSync } from "../queue/internal_sends.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Rejections } from "../transactions/rejections.ts";
import { expectedColumns } from "./prepared_columns.ts";
import type { Repreparer } from "./repreparer.ts";
import type { SharedCopiesContext } from "./shared_copies.ts";
import { findUsableCopy } from "./shared_copies.ts";

export type ColumnCheckContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "transaction" | "waitDrained"
> &
  InternalQueriesContext &
  SharedCopiesContext & {
    readonly nodes: SessionNodes;
    readonly segment: Segment;
    readonly rejections: Rejections;
    readonly repreparer: Repreparer;
  };

/** `same`: the statement is usable on the node. `wait`: retry after the pending responses. */
type Comparison = "same" | "wait" | "changed";

/** Whether the pooled connection has a usable copy whose columns need no Describe. */
export function hasVerifiedCopy(
  session: ColumnCheckContext,
  statement: Prepared,
  link: NodeLink,
): boolean {
  const { columns, analysis } = statement;
  const found = findUsableCopy(session, statement, link);
  if (found === undefined) return false;
  return columns === undefined || found.columns !== undefined || !mayChangeColumns(analysis);
}

/**
 * Rejects the message as PostgreSQL does. `described`: the target of a Describe, whose
 * ParameterDescription precedes the error.
 */
export function rejectChangedColumns(
  { rejections, responses, router, transaction }: ColumnCheckContext,
  described: string | undefined,
): true {
  if (transaction.rejectsStatements) return rejections.failSegment(transactionFailed);
  const parameters =
    described === undefined ? undefined : parametersByName(router.statements, described);
  if (parameters !== undefined) responses.toClient(parameters);
  return rejections.failSegment(columnsChanged);
}

export class ColumnCheck {
  readonly #session: ColumnCheckContext;
  /** The columns reported by the node that just prepared the statement. */
  #found: { readonly statement: Prepared; readonly link: NodeLink; columns: Columns } | undefined;

  constructor(session: ColumnCheckContext) {
    this.#session = session;
  }

  /** Whether a Describe result has yet to be compared. */
  get isPending(): boolean {
    return this.#found !== undefined;
  }

  /**
   * Prepares the statement on `link` if needed. Returns undefined if the message may be sent, true
   * if it was rejected, and false if it must wait.
   */
  prepareOrReject(statement: Prepared, link: NodeLink, isDescribed: boolean): boolean | undefined {
    const comparison = this.#compareOn(statement, link, isDescribed);
    if (comparison === "same") return undefined;
    if (comparison === "wait") return false;
    statement.removeLink(link);
    // Other clients may use a shared statement.
    if (statement.shared === undefined) sendClose(this.#session, link, statement.name);
    return rejectChangedColumns(this.#session, isDescribed ? statement.name : undefined);
  }

  /**
   * For a Describe, prepares in a separate transaction if possible: PostgreSQL allows an isolation
   * level change after Describe, but not after Parse.
   */
  #compareOn(statement: Prepared, link: NodeLink, isDescribed: boolean): Comparison {
    const found = this.#found;
    const isOnNode = statement.on.includes(link);
    if (isOnNode && found?.statement === statement && found.link === link) {
      this.#found = undefined;
      const { replaysWal } = this.#session.router;
      return areSameColumns(statement.columns, found.columns, replaysWal) ? "same" : "changed";
    }
    if (statement.hasNoParse || isOnNode) return "same";
    if (hasVerifiedCopy(this.#session, statement, link)) {
      statement.addLink(link);
      return "same";
    }
    const source = statement.on.find((each) => this.#session.nodes.canQuery(each));
    if (statement.on.some((each) => this.#session.nodes.mayReplayOwnLock(each)))
      statement.columns = expectedColumns(statement);
    const isKnown = statement.columns !== undefined;
    const needsSync = isDescribed && this.#maySync(link);
    const isCompared = mayChangeColumns(statement.analysis) && (isKnown || source !== undefined);
    if (!isCompared && !needsSync) {
      link.joinSegment(); // so that the response is flushed even if another node is queried next
      this.#session.repreparer.prepareOn(link, statement);
      return "same";
    }
    const session = this.#session;
    if (!session.responses.empty || !session.nodes.mayFollow(link)) {
      session.waitDrained();
      return "wait";
    }
    if (isCompared && !isKnown && source !== undefined) this.#describeOld(statement, source);
    else this.#prepare(statement, link, isCompared, needsSync);
    return "wait";
  }

  /** Whether an internal Sync is invisible to the client. */
  #maySync({ status, inSegment }: NodeLink): boolean {
    const { nodes, segment } = this.#session;
    return nodes.isPooled && status === IDLE && !(inSegment && segment.mayHaveSnapshot);
  }

  /**
   * Returns a callback that caches the Describe response for the statement or its portal. A
   * portal's has no parameters.
   */
  collector(statement: Prepared, link: NodeLink, isPortal: boolean): PendingResponse["collect"] {
    const { shared } = statement; // it may be promoted before the response
    const store = (columns: Columns) => {
      statement.columns ??= columns;
      this.#store(shared, link, columns);
    };
    if (isPortal) return columnsReader(store);
    return descriptionReader((response, columns) => {
      statement.description ??= { response, generation: statement.generation };
      store(columns);
    });
  }

  #store(shared: SharedStatement | undefined, link: NodeLink, columns: Columns): void {
    const { statements } = this.#session.ports;
    if (shared !== undefined) statements?.describe(link, shared, columns);
  }

  /**
   * Describes the statement on a node that has it. That server raises the error itself if the
   * columns changed.
   */
  #describeOld(statement: Prepared, link: NodeLink): void {
    const session = this.#session;
    const marker = queryMarker(session, "extended");
    const collect = this.collector(statement, link, false);
    sendDescribe(session, link, statement.serverName, collect, marker, "errors");
    sendFlushOrSync(session, link, marker);
  }

  /**
   * Prepares the statement on the node, which joins the segment. `isCompared`: also describes it.
   */
  #prepare(statement: Prepared, link: NodeLink, isCompared: boolean, needsSync: boolean): void {
    link.joinSegment();
    this.#session.repreparer.prepareOn(link, statement);
    if (isCompared) this.#describeNew(statement, link);
    // The node stays part of the segment, so that no other client gets the connection.
    if (needsSync) sendSync(this.#session, link, queryMarker(this.#session, "extended"));
    else this.#session.out.send(link, flushMessage);
  }

  #describeNew(statement: Prepared, link: NodeLink): void {
    const found = { statement, link, columns: undefined as Columns };
    this.#found = found;
    const { generation } = this.#session.router.catalog.database;
    const collect = descriptionReader((response, columns) => {
      found.columns = columns;
      // Revalidate the description, so that the next Describe needs no Parse and takes no snapshot.
      if (statement.description !== undefined && areEqual(statement.description.response, response))
        statement.description = { response, generation };
      this.#store(statement.shared, link, columns);
    });
    sendDescribe(this.#session, link, statement.serverName, collect, undefined, "errors");
  }
}
