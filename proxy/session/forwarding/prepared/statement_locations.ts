/**
 * Tracks which nodes have which prepared statement, made by Parse or by SQL's PREPARE. Prepares a statement
 * on the primary before that executes it, and removes one from the other nodes when it was removed on one.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { stillPrepared } from "../../../../core/sql/analysis/prepare_analysis.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { mayPrepare, mayUseNames } from "../../../protocol/effects.ts";
import { INTERNAL_NAME } from "../../../protocol/internal_messages.ts";
import {
  type NodeLink,
  noLinks,
  type PendingResponse,
} from "../../../protocol/pending_response.ts";
import type { Protocol } from "../../../routing/route.ts";
import { namesUsed } from "../../statements/names_used.ts";
import type { StatementRegistry } from "../../statements/statement_registry.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import { sendClose, sendFlushOrSync, sendSync } from "../queue/internal_sends.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { AWAITED, BEFORE_QUERY } from "../queue/subjects.ts";
import type { ColumnCheckContext } from "./column_check.ts";
import { rejectChangedColumns } from "./column_check.ts";
import type { PreparedColumnsContext } from "./prepared_columns.ts";
import { PreparedColumns } from "./prepared_columns.ts";
import type { Repreparer } from "./repreparer.ts";
import type { ReservedNames } from "./reserved_names.ts";

export type StatementLocationsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "names" | "primaryLink" | "waitDrained"
> &
  ColumnCheckContext &
  PreparedColumnsContext & {
    readonly nodes: SessionNodes;
    readonly internalQueries: InternalQueries;
    readonly repreparer: Repreparer;
    readonly reserved: ReservedNames;
    readonly segment: Segment;
  };

export class StatementLocations {
  readonly #session: StatementLocationsContext;
  get #statements(): StatementRegistry {
    return this.#session.names.statements;
  }
  /** Created lazily, since few sessions use PREPARE. */
  get #columns(): PreparedColumns {
    this.#lazyColumns ??= new PreparedColumns(this.#session);
    return this.#lazyColumns;
  }
  #lazyColumns: PreparedColumns | undefined;

  constructor(session: StatementLocationsContext) {
    this.#session = session;
  }

  /** Whether SQL that is running may define names of prepared statements. */
  mayDefineNames = false;

  onExecute(analysis: StatementAnalysis): void {
    this.mayDefineNames ||= mayPrepare(analysis);
  }

  onAllExecuted(): void {
    this.mayDefineNames = false;
  }

  /** Call for each Query, even if no server receives it. */
  onQuery(analysis: StatementAnalysis): void {
    this.onExecute(analysis);
    this.#session.names.querySent(analysis, this.#session.transaction.reportedStatus === "E");
  }

  /** Records the statements that a successful query prepared. */
  onSuccess(analysis: StatementAnalysis, link: NodeLink): void {
    if (analysis.prepares.length > 0) this.#columns.onPrepare(analysis, link);
  }

  /** Records the statements that a query prepared before it failed. */
  onFailure(analysis: StatementAnalysis, { completed, link }: PendingResponse): void {
    if (analysis.prepares.length === 0 || completed === 0) return;
    const { ports, router } = this.#session;
    this.#statements.prepared(
      analysis,
      stillPrepared(analysis, completed),
      [link.id],
      router.catalog,
    );
    this.onSuccess(analysis, link);
    // A final PREPARE gets no CommandComplete if the commit fails. It must not leak to the next
    // client.
    ports.leases?.state.ranUnknown(link.id);
  }

  /**
   * The name of the executed statement, if its columns have changed. Only the first statement of a
   * query string counts, since PostgreSQL runs those before a rejected one.
   */
  changedFor(analysis: StatementAnalysis): string | undefined {
    if (this.#lazyColumns?.anyChanged !== true) return undefined;
    const executing = [
      analysis,
      ...this.#statements.executedBy(analysis).map((executed) => executed.analysis),
    ];
    return executing.map(nameExecuted).find((name) => this.hasChanged(name));
  }

  hasChanged(name = ""): boolean {
    if (name === "" || this.#lazyColumns?.anyChanged !== true) return false;
    return this.#lazyColumns.haveChanged(name, this.#statements.parsed(name));
  }

  /**
   * Rejects an extended-protocol message that uses a statement whose columns have changed.
   * `described`: the target of a Describe.
   */
  rejectChanged(name: string, described?: string): boolean {
    if (!this.#session.responses.empty) return this.#session.waitDrained();
    this.closeChanged(name);
    return rejectChangedColumns(this.#session, described);
  }

  closeChanged(name: string): void {
    this.#lazyColumns?.closeChanged(name);
  }

  /** The nodes on which SQL finds a statement of Parse; undefined when no node was sent its Parse. */
  nodesOf({ on, named }: Prepared): readonly NodeId[] | undefined {
    if (on.length === 0) return undefined;
    const { links } = this.#session.responses;
    const known = named.filter((link) => links[link.id] === link);
    return known.map(({ id }) => id).sort((a, b) => a - b);
  }

  /** Whether only SQL's PREPARE has defined this name, and the node lacks its statement. */
  lacksSqlStatement(link: NodeLink, name: string): boolean {
    if (this.#statements.parsed(name) !== undefined) return false;
    return this.#statements.bySql(name)?.isOn(link) === false;
  }

  /** Repeats SQL's PREPARE for a Bind or Describe. Returns false if that must wait. */
  prepareForBind(link: NodeLink, name: string): boolean {
    if (this.#columns.describeOnHolder(name, link, "extended")) return false;
    this.#prepareBySql(link, name);
    link.joinSegment();
    return !this.#columns.compare(link, name);
  }

  /** Whether a SQL PREPARE statement exists only on lost, released or possibly blocked connections. */
  isOnNoNode(name: string): boolean {
    return this.#usableNodes(name)?.length === 0;
  }

  #usableNodes(name: string): readonly NodeId[] | undefined {
    const { nodes, responses } = this.#session;
    return this.#statements.bySql(name)?.nodes.filter((id) => {
      const link = responses.links[id];
      return link !== undefined && !nodes.mayReplayOwnLock(link);
    });
  }

  /** A node on which SQL's PREPARE has made a statement of this name. */
  preparedBySql(name: string): NodeLink | undefined {
    const links = this.linksPreparedBySql(name);
    return links && this.#session.nodes.aliveOf(links);
  }

  linksPreparedBySql(name: string): readonly NodeLink[] | undefined {
    return this.#usableNodes(name)?.map((id) => this.#session.nodes.linkTo(id));
  }

  /**
   * Prepares the statements that this one executes. Returns false if it must wait for responses.
   */
  prepareUsed(analysis: StatementAnalysis, sql: string, protocol: Protocol, to: NodeLink): boolean {
    const { responses, transaction } = this.#session;
    this.#toReserve = undefined;
    if (!mayUseNames(analysis, sql)) return true;
    const uses = namesUsed({ analysis, sql }, this.#statements.executedBy(analysis));
    if (!responses.empty && [...uses.keys()].some((name) => this.#isUnconfirmed(name)))
      return false;
    const missing = [...uses.keys()].filter((name) => this.#statements.isMissingOn(to, name));
    if (missing.length === 0) return true;
    // Only then is it known whether the transaction has failed: it may have ended before an error.
    if (!responses.empty) return false;
    const isNeeded = (name: string) => uses.get(name) === "statement";
    const executed = transaction.failed ? [] : missing.filter(isNeeded);
    const nameOnly = missing.filter((name) => !isNeeded(name));
    if (executed.length + nameOnly.length === 0) return true;
    if (!this.#session.nodes.mayFollow(to)) return false;
    if (executed.some((name) => this.#describeOnHolder(name, to, protocol))) return false;
    if (executed.length > 0) {
      const inSegment = protocol === "extended" || to.inSegment;
      const compared = executed.filter((name) => this.#prepareOn(to, name));
      if (!inSegment) sendSync(this.#session, to, AWAITED);
      // After an error in the segment, the server would skip the Query and send no ReadyForQuery.
      else if (protocol === "simple") sendClose(this.#session, to, INTERNAL_NAME, BEFORE_QUERY);
      if (inSegment) to.joinSegment();
      else to.leaveSegment();
      if (protocol === "simple" || compared.length > 0) return false;
    }
    if (nameOnly.length > 0) this.#toReserve = { link: to, names: nameOnly, protocol };
    return true;
  }

  /** Whether an error may still skip the client's Close of this name, or pgpool's Parse of it in an earlier segment. */
  #isUnconfirmed(name: string): boolean {
    const { state, parsedIn } = this.#statements.parsed(name) ?? {};
    const isRepeated = state === "repeated" && parsedIn !== this.#session.segment.number;
    return isRepeated || this.#session.names.isClosing(name);
  }

  /** The names that the present message needs on a node that lacks their statements. */
  #toReserve:
    | { readonly link: NodeLink; readonly names: readonly string[]; readonly protocol: Protocol }
    | undefined;

  /**
   * Call only once the message cannot have to wait any more, since a retry would reserve the names again.
   */
  reserveNames(): void {
    if (this.#toReserve === undefined) return;
    const { link, names, protocol } = this.#toReserve;
    this.#toReserve = undefined;
    const missing = names.filter((name) => this.#statements.isMissingOn(link, name));
    for (const name of missing) this.#session.reserved.reserve(link, name);
    if (protocol === "extended" || link.inSegment) link.joinSegment();
    else if (missing.length > 0) sendSync(this.#session, link);
  }

  /**
   * Reserves the internal statement names that the next statement uses, so that the server rejects
   * a PREPARE and accepts a DEALLOCATE.
   */
  reserveInternalNames(analysis: StatementAnalysis, link: NodeLink): void {
    const names = this.#statements.internalNamesIn(analysis);
    if (names.length === 0) return;
    this.#internalNames ??= new Set();
    for (const name of names) this.#internalNames.add(name);
    for (const name of names) this.#session.reserved.reserve(link, name);
    if (!link.inSegment) sendSync(this.#session, link);
  }
  #internalNames: Set<string> | undefined;

  /**
   * Frees the reserved internal names, since a client's Close of one reaches no server. A name that
   * is no longer internal was deallocated by the server.
   */
  onDrained(): void {
    this.#lazyColumns?.onDrained();
    const names = this.#internalNames;
    if (names === undefined) return;
    // A server that skips messages until the Sync would skip the Close, too.
    if (this.#session.responses.links.some((link) => link?.skipping)) return;
    this.#internalNames = undefined;
    for (const name of names) {
      if (!this.#statements.isInternal(name)) continue;
      const links = this.#linksWith(name, this.#session.reserved.linksOf(name));
      for (const link of links) this.#closeOn(link, name);
    }
  }

  /**
   * Describes the statement on a node that has it, if needed. Returns whether a Describe was sent.
   */
  #describeOnHolder(name: string, to: NodeLink, protocol: Protocol): boolean {
    const statement = this.#statements.parsed(name);
    return statement === undefined
      ? this.#columns.describeOnHolder(name, to, protocol)
      : this.#columns.describeParsedOnHolder(statement, to, protocol);
  }

  /** Returns whether to wait for the column comparison. */
  #prepareOn(link: NodeLink, name: string): boolean {
    const statement = this.#statements.parsed(name);
    if (statement !== undefined) {
      this.#session.repreparer.nameOn(link, statement);
      return this.#columns.compareParsed(link, statement);
    }
    this.#prepareBySql(link, name);
    return this.#columns.compare(link, name);
  }

  /** Repeats a PREPARE of the client on another node. */
  #prepareBySql(link: NodeLink, name: string): void {
    const statement = this.#statements.bySql(name);
    this.#session.reserved.free(link, name);
    if (statement === undefined || this.#session.repreparer.parseTyped(link, statement)) return;
    this.#session.internalQueries.run(link, statement.sql, () => statement.addNode(link.id));
  }

  /** DEALLOCATE or DISCARD ALL has removed statements on its node. They are closed on the others too. */
  onDeallocate(analysis: StatementAnalysis, { completed, link }: PendingResponse): void {
    const { statement, multiStatement, deallocates, deallocatesAfter } = analysis;
    if (discardsAll(statement) && completed > 0) this.#deallocate("", link);
    if (statement.kind === "deallocate" && !multiStatement) {
      if (completed === 0) return;
      this.#deallocate(statement.name ?? "", link);
      if (statement.name) this.#session.reserved.deallocated(link, statement.name);
      return;
    }
    for (const [index, name] of deallocates.entries()) {
      if (completed < (deallocatesAfter[index] ?? 0)) this.#undoReservation(name);
      else this.#deallocate(name, link);
    }
  }

  /** The query failed before its DEALLOCATE ran. */
  #undoReservation(name: string): void {
    const { primaryLink } = this.#session;
    const on = this.#linksWith(name);
    const isKnown = on.length > 0 || this.#statements.parsed(name)?.shared !== undefined;
    if (isKnown && !on.includes(primaryLink)) this.#closeOn(primaryLink, name);
  }

  /** An empty `name` means all statements. `done` has removed them already. */
  #deallocate(name: string, done: NodeLink): void {
    for (const each of name === "" ? this.#statements.names : [name]) {
      for (const link of this.#linksWith(each, this.#session.reserved.linksOf(each))) {
        if (link !== done) this.#closeOn(link, each);
      }
      this.#statements.delete(each);
    }
  }

  /** The nodes with this statement, and those of `reserved`, where only its name is taken. */
  #linksWith(name: string, reserved = noLinks): readonly NodeLink[] {
    const { links } = this.#session.responses;
    return links.filter(
      (link) => link && (this.#statements.isOn(link, name) || reserved.includes(link)),
    ) as NodeLink[];
  }

  #closeOn(link: NodeLink, name: string): void {
    sendClose(this.#session, link, name);
    // The client's next message may wait for this response, which the server would otherwise
    // buffer.
    sendFlushOrSync(this.#session, link);
  }
}

const nameExecuted = ({ statement, executes }: StatementAnalysis): string | undefined =>
  statement.kind === "execute" ? statement.name : executes?.name;
