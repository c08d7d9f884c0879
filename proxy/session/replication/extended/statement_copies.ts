/**
 * In native replication, tracks which nodes have which prepared statement, and prepares it on the others. A
 * statement is prepared again when its tables have changed since its Parse.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { mayUseDefaults } from "../../../../core/sql/analysis/replicated_facts.ts";
import { areSameSql } from "../../../../core/sql/syntax/any_encoding.ts";
import { statementRanges } from "../../../../core/sql/syntax/query_string.ts";
import { quoteName } from "../../../../core/sql/syntax/quoting.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { FAILED } from "../../protocol/due_response.ts";
import { anyWriteSql, mayUseNames } from "../../protocol/effects.ts";
import { endOfText, text } from "../../protocol/messages.ts";
import { closeOf, forgetOwn, parseOf, runOwn } from "../../protocol/own_messages.ts";
import { needsRenewal } from "../../routing/node_texts.ts";
import { Closing, type NameChange } from "../../statements/client_names.ts";
import { namesUsed, type Use } from "../../statements/names_used.ts";
import type { StatementText } from "../../statements/statement_ahead.ts";
import type { Replica } from "../replica.ts";
import type { Asked, MissingStatements } from "../scripts.ts";
import { type Pending, ReplicatedStatement } from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";

const noMessage = new Uint8Array(0);
const none: readonly never[] = [];

export class StatementCopies {
  readonly #session: SegmentsHost;
  /**
   * Names to close, with their nodes: the node missed the client's Close, ran a Parse that failed
   * for the client, or had the name reserved for one statement.
   */
  readonly #leftovers = new Map<string, readonly Replica[]>();

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** The nodes that have the statement, or the main node when none has. */
  knowing({ on }: ReplicatedStatement): readonly Replica[] {
    const { members } = this.#session.group;
    const known = members.filter((each) => on.includes(each));
    return known.length > 0 ? known : members.slice(0, 1);
  }

  nodesOf(statement: ReplicatedStatement): readonly NodeId[] {
    return this.knowing(statement).map(({ id }) => id);
  }

  /** Wraps the SQL-level prepared statement of this name. Binding it acts like EXECUTE. */
  madeBySql(name: string): ReplicatedStatement | undefined {
    const { names, group, router } = this.#session;
    const known = names.statements.bySql(name);
    if (known === undefined) return undefined;
    const links = group.members.filter((each) => known.isOn(each));
    const sql = `EXECUTE ${quoteName(name)}`;
    const facts = router.facts(sql);
    const statement = unseen({ name, sql, facts, links });
    statement.added = this.addedBySql(name);
    return statement;
  }

  addedBySql(name: string): ReplicatedStatement["added"] {
    const { added: asked = [], first = 0 } = this.#session.names.statements.bySql(name) ?? {};
    return asked.length === 0 ? undefined : { asked, first };
  }

  /** A statement whose Parse pgpool has not seen, so it may have any effect. */
  foreign(name: string): ReplicatedStatement {
    return unseen({ name, sql: "", facts: this.#session.router.facts(anyWriteSql), links: [] });
  }

  get hasLeftovers(): boolean {
    return this.#leftovers.size > 0;
  }

  // ---------------------------------------------------------------- schema changes

  /** Re-prepares the statements that this query executes if their tables have changed. */
  renewExecuted({ executed }: StatementFacts): void {
    const { group, router, names } = this.#session;
    if (executed.length === 0 || group.failed) return;
    for (const name of executed) {
      router.texts.renewPrepared(name);
      const parsed = names.statements.parsedNamed(name);
      if (parsed !== undefined && this.isOutdated(parsed)) this.renew(parsed, group.members);
    }
  }

  /** Whether the statement's rewrite may be stale. */
  isOutdated({ facts, parse, basis }: ReplicatedStatement): boolean {
    const { group, router } = this.#session;
    if (!mayUseDefaults(facts) || parse === undefined || group.failed) return false;
    return needsRenewal(basis, router.texts.basisOf(facts));
  }

  /** Re-prepares the statement if a timestamp default has changed since its Parse. */
  renew(statement: ReplicatedStatement, replicas: readonly Replica[]): void {
    const { router, destinations, discarding } = this.#session;
    if (discarding) return;
    const { facts, sql } = statement;
    const before = sqlOnNodes(statement);
    statement.basis = router.texts.basisOf(facts);
    statement.rewrite(destinations.rewriting(facts, sql, replicas));
    if (areSameSql(sqlOnNodes(statement), before)) return;
    for (const link of [...statement.on]) statement.moveAway(link);
  }

  // ---------------------------------------------------------------- missing statements

  /** The statements that these messages bind and that this node lacks. */
  lacking(pending: readonly Pending[], replica: Replica): MissingStatements {
    const missing = this.#closingLeftovers(replica);
    for (const { label, statement, forget, change, bytes } of pending) {
      if (forget !== undefined) missing.messages.push(forget);
      if (statement === undefined || bytes[0] === FRONTEND.Close) continue;
      if (label === "Parse" && change !== statement) {
        this.#reserveIfMissing(statement.name, replica, missing);
        continue;
      }
      // A node can describe an SQL-level prepared statement only if it has it.
      if (label === "Bind" || (bytes[0] === FRONTEND.Describe && statement.hasNoParse))
        this.#carry(statement.facts, statement.sql, replica, missing);
      if (label === "Execute") this.#reserveNames(statement.facts, statement.sql, replica, missing);
      if (change !== statement) this.#bring(statement, replica, missing);
      // one of the messages is its Parse
      else if (!statement.on.includes(replica)) statement.addLink(replica);
    }
    return missing;
  }

  /** Messages that prepare the statements that a query may execute and this node lacks. */
  carried(facts: StatementFacts, sql: string, replica: Replica): MissingStatements {
    const missing = this.#closingLeftovers(replica);
    this.#carry(facts, sql, replica, missing);
    this.#reserveNames(facts, sql, replica, missing);
    return missing;
  }

  /**
   * Prepares an empty placeholder where the query needs only a name to exist, including names of
   * internal statements. The server then rejects PREPARE and accepts DEALLOCATE.
   */
  #reserveNames(
    facts: StatementFacts,
    sql: string,
    replica: Replica,
    missing: MissingStatements,
  ): void {
    for (const name of this.#session.names.statements.ownNamesIn(facts))
      this.#reserve(name, replica, missing);
    if (replica.status === FAILED) return;
    for (const name of this.#namesUsed(facts, sql, "name"))
      this.#reserveIfMissing(name, replica, missing);
  }

  #namesUsed(facts: StatementFacts, sql: string, use: Use): readonly string[] {
    if (!mayUseNames(facts, sql)) return none;
    const uses = namesUsed({ facts, sql }, this.#session.names.statements.executedBy(facts));
    return [...uses.keys()].filter((name) => uses.get(name) === use);
  }

  /** Uses a placeholder, since the real statement's SQL may no longer be valid. */
  #reserveIfMissing(name: string, replica: Replica, missing: MissingStatements): void {
    const { statements } = this.#session.names;
    const isOn =
      statements.bySql(name)?.isOn(replica) ?? statements.parsedNamed(name)?.on.includes(replica);
    if (isOn === false) this.#reserve(name, replica, missing);
  }

  #reserve(name: string, replica: Replica, missing: MissingStatements): void {
    missing.messages.push(closeOf(name), parseOf(name, ""));
    this.#leaveAlso(name, [replica]);
  }

  #carry(facts: StatementFacts, sql: string, replica: Replica, missing: MissingStatements): void {
    const { names } = this.#session;
    // The main node runs a query first, so the transaction may have failed there but not yet here.
    if (replica.status === FAILED) return;
    for (const name of this.#namesUsed(facts, sql, "statement")) {
      const statement = names.statements.parsedNamed(name);
      if (statement !== undefined) this.#bring(statement, replica, missing);
      const known = names.statements.bySql(name);
      if (known === undefined || known.isOn(replica)) continue;
      known.addNode(replica.id);
      missing.undo.push(() => known.removeNode(replica.id));
      missing.messages.push(closeOf(name), forgetOwn, runOwn(known.text));
    }
  }

  #bring(statement: ReplicatedStatement, replica: Replica, missing: MissingStatements): void {
    const { parse, on } = statement;
    if (parse === undefined || on.includes(replica)) return;
    statement.addLink(replica);
    missing.undo.push(() => statement.forget(replica));
    // The node may have another statement of this name.
    if (statement.name !== "") missing.messages.push(closeOf(statement.name));
    missing.messages.push(parse);
  }

  /**
   * Stale statements must be closed before anything else is sent, or DEALLOCATE would find them.
   */
  #closingLeftovers(replica: Replica): MissingStatements {
    const missing: MissingStatements = { messages: [], undo: [] };
    for (const [name, on] of this.#leftovers) {
      if (!on.includes(replica)) continue;
      // A query string may have deallocated a reserved name and prepared another statement under
      // it.
      const isPrepared = this.#session.names.statements.bySql(name)?.isOn(replica) === true;
      if (!isPrepared) missing.messages.push(closeOf(name));
      // After a failed internal BEGIN the server discards the Close too.
      missing.undo.push(({ end, completed }) => {
        if (end.kind === "flush" && completed === 0) this.#leaveAlso(name, [replica]);
      });
      this.#leave(
        name,
        on.filter((each) => each !== replica),
      );
    }
    return missing;
  }

  #leave(name: string, on: readonly Replica[]): void {
    if (on.length > 0) this.#leftovers.set(name, on);
    else this.#leftovers.delete(name);
  }

  #leaveAlso(name: string, on: readonly Replica[]): void {
    this.#leave(name, [...(this.#leftovers.get(name) ?? []), ...on]);
  }

  /** These nodes have executed the message. Others did not receive it, as a later message has failed. */
  doneBy(change: NameChange<ReplicatedStatement, Replica>, by: readonly Replica[]): void {
    if (change instanceof ReplicatedStatement) {
      change.setLinks(by);
      return;
    }
    if (!(change instanceof Closing) || change.kind === "P") return;
    const { name, statement } = change;
    if (statement === undefined) return;
    const before = this.#leftovers.get(name) ?? [];
    const isThere = (each: Replica) => before.includes(each) || statement.isOn(each);
    const { members } = this.#session.group;
    this.#leave(
      name,
      members.filter((each) => isThere(each) && !by.includes(each)),
    );
  }

  /**
   * The client's Parse failed or was skipped, but these nodes executed it and must close the name.
   */
  refused(statement: ReplicatedStatement, by: readonly Replica[]): void {
    const { name } = statement;
    statement.setLinks([]);
    if (name !== "") this.#leaveAlso(name, by);
  }

  /**
   * The query or its commit failed after `count` statements. PREPARE and DEALLOCATE are not
   * transactional, so nodes that missed them catch up on next use.
   */
  doneBeforeError({ facts, sql }: StatementText, count: number, asked: readonly Asked[]): void {
    if (facts.prepares.length === 0 && facts.deallocates.length === 0 && !removesNames(facts))
      return;
    const { router, names, group } = this.#session;
    const { statements } = names;
    const ranges = statementRanges(sql, router.standardStrings).slice(0, count);
    const prepares = [...facts.prepares];
    for (const [index, { from, to }] of ranges.entries()) {
      const before = statements.names;
      const alone = router.facts(sql.slice(from, to));
      const done = { ...alone, prepares: prepares.splice(0, alone.prepares.length) };
      const by = asked.filter(
        ({ exchange }) => !exchange.lost && exchange.rowCounts.length > index,
      );
      const nodes = by.map(({ replica }) => replica.id);
      const others = group.members.filter(({ id }) => !nodes.includes(id));
      statements.sqlDone(done, nodes, router.catalog, router.texts.rewritten);
      for (const name of before) if (!statements.isTaken(name)) this.#leave(name, others);
    }
  }
}

function sqlOnNodes({ message, parse = message, added }: ReplicatedStatement): readonly string[] {
  const from = endOfText(parse, 5, parse.length) + 1;
  return [text(parse, from, endOfText(parse, from, parse.length)), ...(added?.asked ?? [])];
}

const removesNames = ({ statement: { kind } }: StatementFacts): boolean =>
  kind === "deallocate" || kind === "discard";

/** A statement whose Parse pgpool does not have. */
function unseen(
  given: Pick<ReplicatedStatement, "name" | "sql" | "facts" | "links">,
): ReplicatedStatement {
  const statement = new ReplicatedStatement({
    ...given,
    message: noMessage,
    why: "prepared_statement",
  });
  statement.origin = "sql";
  return statement;
}
