/**
 * Tracks which nodes have which prepared statement, made by Parse or by SQL's PREPARE. Prepares a statement
 * on the primary before that executes it, and removes one from the other nodes when it was removed on one.
 */
import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { leftPrepared } from "../../../../core/sql/analysis/prepared_facts.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { type DueResponse, type NodeLink, noLinks } from "../../protocol/due_response.ts";
import { mayUseNames } from "../../protocol/effects.ts";
import { transactionFailed } from "../../protocol/messages.ts";
import {
  BEFORE_QUERY,
  OWN_NAME,
  sendClose,
  sendFlushOrSync,
  sendSync,
} from "../../protocol/own_messages.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { namesUsed } from "../../statements/names_used.ts";
import type { StatementRegistry } from "../../statements/statement_registry.ts";
import type { Prepared } from "../../statements/statements.ts";
import { AWAITED, type Questions } from "../questions.ts";
import { refuseColumns } from "./column_check.ts";
import { PreparedColumns } from "./prepared_columns.ts";
import type { RepeatedParses } from "./repeated_parses.ts";
import type { ReservedNames } from "./reserved_names.ts";

export class StatementPlaces {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #questions: Questions;
  readonly #parses: RepeatedParses;
  readonly #reserved: ReservedNames;
  get #statements(): StatementRegistry {
    return this.#names.statements;
  }
  /** Created lazily, since few sessions use PREPARE. */
  get #columns(): PreparedColumns {
    this.#knownColumns ??= new PreparedColumns(this.#session);
    return this.#knownColumns;
  }
  #knownColumns: PreparedColumns | undefined;

  constructor(
    session: SessionContext,
    names: ClientNames,
    questions: Questions,
    parses: RepeatedParses,
    reserved: ReservedNames,
  ) {
    this.#session = session;
    this.#names = names;
    this.#questions = questions;
    this.#parses = parses;
    this.#reserved = reserved;
  }

  /** Records the statements that a successful query prepared. */
  noteDone(facts: StatementFacts, links: readonly NodeLink[]): void {
    if (facts.prepares.length > 0) this.#columns.learn(facts, links[0]);
  }

  /** Records the statements that a query prepared before it failed. */
  noteFailed(facts: StatementFacts, { completed, main }: DueResponse): void {
    if (facts.prepares.length === 0 || completed === 0 || main === undefined) return;
    const { ports, router } = this.#session;
    this.#statements.prepared(facts, leftPrepared(facts, completed), [main.id], router.catalog);
    this.noteDone(facts, main.alone);
    // A final PREPARE gets no CommandComplete if the commit fails. It must not leak to the next
    // client.
    ports.leases?.ranUnknown(main.id);
  }

  /**
   * The name of the executed statement, if its columns have changed. Only the first statement of a
   * query string counts, since PostgreSQL runs those before a rejected one.
   */
  changedFor(facts: StatementFacts): string | undefined {
    if (this.#knownColumns?.anyChanged !== true) return undefined;
    const executing = [
      facts,
      ...this.#statements.executedBy(facts).map((executed) => executed.facts),
    ];
    return executing.map(nameExecuted).find((name) => this.hasChanged(name));
  }

  hasChanged(name = ""): boolean {
    if (name === "" || this.#knownColumns?.anyChanged !== true) return false;
    return this.#knownColumns.haveChanged(name, this.#statements.parsed(name));
  }

  /** SQL's PREPARE must be repeated on the primary first, which a failed transaction does not allow. */
  waitToPrepare(): boolean {
    const { transaction, replies, segment } = this.#session;
    if (!transaction.failed || !replies.empty) return this.#session.waitDrained();
    return segment.refuse(transactionFailed);
  }

  /**
   * Rejects an extended-protocol message that uses a statement whose columns have changed.
   * `described`: the target of a Describe.
   */
  refuseChanged(name: string, described?: string): boolean {
    if (!this.#session.replies.empty) return this.#session.waitDrained();
    this.takeBack(name);
    return refuseColumns(this.#session, described);
  }

  takeBack(name: string): void {
    this.#knownColumns?.takeBack(name);
  }

  /** The nodes on which SQL finds a statement of Parse; undefined when no node was sent its Parse. */
  nodesOf({ on, named }: Prepared): readonly NodeId[] | undefined {
    if (on.length === 0) return undefined;
    const { links } = this.#session.replies;
    const known = named.filter((link) => links[link.id] === link);
    return known.map(({ id }) => id).sort((a, b) => a - b);
  }

  /**
   * Prepares the statement of SQL's PREPARE on the primary, where it is bound. Returns false when that is
   * not possible yet.
   */
  prepareForBind(name: string): boolean {
    const { transaction, replies, primaryLink } = this.#session;
    if (this.#statements.parsed(name) !== undefined) return true;
    const known = this.#statements.bySql(name);
    if (known === undefined || known.isOn(primaryLink)) return true;
    if (transaction.failed || !replies.empty) return false;
    if (!this.#session.nodes.mayFollow(this.#session.nodes.write, primaryLink)) return false;
    if (this.#columns.askHolder(name, primaryLink, "extended")) return false;
    this.#prepareBySql(primaryLink, name);
    primaryLink.inSegment = true;
    return !this.#columns.compare(primaryLink, name);
  }

  /** Whether a SQL PREPARE statement exists only on lost or released connections. */
  isNowhere(name: string): boolean {
    const nodes = this.#statements.bySql(name)?.nodes;
    return nodes?.every((id) => this.#session.replies.links[id] === undefined) === true;
  }

  /** The nodes on which SQL's PREPARE has made a statement of this name. */
  preparedBySql(name: string): readonly NodeLink[] | undefined {
    const nodes = this.#statements.bySql(name)?.nodes;
    return nodes && this.#session.nodes.linksOf(nodes);
  }

  /**
   * Prepares the statements that this one executes. Returns false if it must wait for responses.
   */
  prepareUsed(
    facts: StatementFacts,
    sql: string,
    protocol: Protocol,
    links: readonly NodeLink[],
  ): boolean {
    const { primaryLink } = this.#session;
    this.#toReserve = undefined;
    // A standby may lack the statement that it executes when it has the transaction's snapshot.
    const executes = facts.statement.kind === "execute" || facts.executes !== undefined;
    return links.every(
      (link) =>
        (link !== primaryLink && !executes) || this.#prepareUsedOn(link, facts, sql, protocol),
    );
  }

  #prepareUsedOn(to: NodeLink, facts: StatementFacts, sql: string, protocol: Protocol): boolean {
    const { replies, transaction } = this.#session;
    if (!mayUseNames(facts, sql)) return true;
    const uses = namesUsed({ facts, sql }, this.#statements.executedBy(facts));
    if (!replies.empty && [...uses.keys()].some((name) => this.#isUnsettled(name))) return false;
    const missing = [...uses.keys()].filter((name) => this.#statements.isMissingOn(to, name));
    if (missing.length === 0) return true;
    // Only then is it known whether the transaction has failed: it may have ended before an error.
    if (!replies.empty) return false;
    const isNeeded = (name: string) => uses.get(name) === "statement";
    const executed = transaction.failed ? [] : missing.filter(isNeeded);
    const undone = missing.filter((name) => !isNeeded(name));
    if (executed.length + undone.length === 0) return true;
    if (!this.#session.nodes.mayFollow(to.alone, to)) return false;
    if (executed.some((name) => this.#askHolder(name, to, protocol))) return false;
    if (executed.length > 0) {
      const inSegment = protocol === "extended" || to.inSegment;
      const compared = executed.filter((name) => this.#prepareHere(to, name));
      if (!inSegment) sendSync(this.#session, to, AWAITED);
      // After an error in the segment, the server would skip the Query and send no ReadyForQuery.
      else if (protocol === "simple") sendClose(this.#session, to, OWN_NAME, BEFORE_QUERY);
      to.inSegment = inSegment;
      if (protocol === "simple" || compared.length > 0) return false;
    }
    if (undone.length > 0) this.#toReserve = { link: to, names: undone, protocol };
    return true;
  }

  /** Whether an error may still skip the client's Close of this name, or pgpool's Parse of it in an earlier segment. */
  #isUnsettled(name: string): boolean {
    const { state, parsedIn } = this.#statements.parsed(name) ?? {};
    const isRepeated = state === "repeated" && parsedIn !== this.#session.segment.number;
    return isRepeated || this.#names.isClosing(name);
  }

  /** The names that the present message needs on a node that lacks their statements. */
  #toReserve:
    | { readonly link: NodeLink; readonly names: readonly string[]; readonly protocol: Protocol }
    | undefined;

  /**
   * Call only once the message can no longer stall, since a retry would reserve the names again.
   */
  reserveNames(): void {
    if (this.#toReserve === undefined) return;
    const { link, names, protocol } = this.#toReserve;
    this.#toReserve = undefined;
    const missing = names.filter((name) => this.#statements.isMissingOn(link, name));
    for (const name of missing) this.#reserved.reserve(link, name);
    if (protocol === "extended" || link.inSegment) link.inSegment = true;
    else if (missing.length > 0) sendSync(this.#session, link);
  }

  /**
   * Reserves the internal statement names that the next statement uses, so that the server rejects
   * a PREPARE and accepts a DEALLOCATE.
   */
  reserveOwnNames(facts: StatementFacts, links: readonly NodeLink[]): void {
    const names = this.#statements.ownNamesIn(facts);
    if (names.length === 0) return;
    this.#ownNames ??= new Set();
    for (const name of names) this.#ownNames.add(name);
    for (const link of this.#session.nodes.begun(links)) {
      for (const name of names) this.#reserved.reserve(link, name);
      if (!link.inSegment) sendSync(this.#session, link);
    }
  }
  #ownNames: Set<string> | undefined;

  /**
   * Frees the reserved internal names, since a client's Close of one reaches no server. A name that
   * is no longer internal was deallocated by the server.
   */
  drained(): void {
    this.#knownColumns?.drained();
    const names = this.#ownNames;
    if (names === undefined) return;
    // A server that skips messages until the Sync would skip the Close, too.
    if (this.#session.replies.links.some((link) => link?.skipping)) return;
    this.#ownNames = undefined;
    for (const name of names) {
      if (!this.#statements.isOwn(name)) continue;
      const links = this.#linksKnowing(name, this.#reserved.linksOf(name));
      for (const link of links) this.#forgetOn(link, name);
    }
  }

  /**
   * Describes the statement on a node that has it, if needed. Returns whether a Describe was sent.
   */
  #askHolder(name: string, to: NodeLink, protocol: Protocol): boolean {
    const statement = this.#statements.parsed(name);
    return statement === undefined
      ? this.#columns.askHolder(name, to, protocol)
      : this.#columns.askHolderOf(statement, to, protocol);
  }

  /** Returns whether to wait for the column comparison. */
  #prepareHere(link: NodeLink, name: string): boolean {
    const statement = this.#statements.parsed(name);
    if (statement !== undefined) {
      this.#parses.nameOn(link, statement);
      return this.#columns.compareParsed(link, statement);
    }
    this.#prepareBySql(link, name);
    return this.#columns.compare(link, name);
  }

  /** Repeats a PREPARE of the client on another node. */
  #prepareBySql(link: NodeLink, name: string): void {
    const statement = this.#statements.bySql(name);
    this.#reserved.free(link, name);
    if (statement === undefined || this.#parses.parseTyped(link, statement)) return;
    this.#questions.run(link, statement.sql, () => statement.addNode(link.id));
  }

  /**
   * DEALLOCATE has removed statements on the nodes that ran it: they are closed on the other nodes, too.
   */
  noteForgotten(facts: StatementFacts, { completed, links, main }: DueResponse): void {
    const { statement, multiStatement, deallocates, deallocatesAfter } = facts;
    if (statement.kind === "deallocate" && !multiStatement) {
      if (completed === 0) return;
      this.#forget(statement.name ?? "", links);
      if (main && statement.name) this.#reserved.deallocated(main, statement.name);
      return;
    }
    for (const [index, name] of deallocates.entries()) {
      if (completed < (deallocatesAfter[index] ?? 0)) this.#leavePlace(name);
      else this.#forget(name, links);
    }
  }

  /** The query failed before its DEALLOCATE ran. */
  #leavePlace(name: string): void {
    const { primaryLink } = this.#session;
    const on = this.#linksKnowing(name);
    const isKnown = on.length > 0 || this.#statements.parsed(name)?.shared !== undefined;
    if (isKnown && !on.includes(primaryLink)) this.#forgetOn(primaryLink, name);
  }

  /** An empty `name` means all statements. `done`: nodes that have removed them already. */
  #forget(name: string, done: readonly NodeLink[]): void {
    for (const each of name === "" ? this.#statements.names : [name]) {
      for (const link of this.#linksKnowing(each, this.#reserved.linksOf(each))) {
        if (!done.includes(link)) this.#forgetOn(link, each);
      }
      this.#statements.delete(each);
    }
  }

  /** The nodes with this statement, and those of `reserved`, where only its name is taken. */
  #linksKnowing(name: string, reserved = noLinks): readonly NodeLink[] {
    const { links } = this.#session.replies;
    return links.filter(
      (link) => link && (this.#statements.isOn(link, name) || reserved.includes(link)),
    ) as NodeLink[];
  }

  #forgetOn(link: NodeLink, name: string): void {
    sendClose(this.#session, link, name);
    // The client's next message may wait for this response, which the server would otherwise
    // buffer.
    sendFlushOrSync(this.#session, link);
  }
}

const nameExecuted = ({ statement, executes }: StatementFacts): string | undefined =>
  statement.kind === "execute" ? statement.name : executes?.name;
