/**
 * In native replication, tracks which nodes have which prepared statement, and prepares it on the others. A
 * statement is prepared again when its tables have changed since its Parse.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { mayUseDefaults } from "../../../../core/sql/analysis/replication_analysis.ts";
import { areSameSql } from "../../../../core/sql/syntax/any_encoding.ts";
import { statementRanges } from "../../../../core/sql/syntax/query_string.ts";
import { quoteName } from "../../../../core/sql/syntax/quoting.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { anyWriteSql, mayUseNames } from "../../../protocol/effects.ts";
import {
  closeInternal,
  closeOf,
  parseOf,
  runInternal,
} from "../../../protocol/internal_messages.ts";
import { cstringEnd, text } from "../../../protocol/messages.ts";
import { FAILED } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { needsReprepare } from "../../router/statement_rewriter.ts";
import { Closing, type NameChange } from "../../statements/client_names.ts";
import { namesUsed, type Use } from "../../statements/names_used.ts";
import type { Replica } from "../replica.ts";
import type { MissingStatements, NodeExchange } from "../scripts.ts";
import { type BatchMessage, ReplicatedStatement } from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";

const noMessage = new Uint8Array(0);
const none: readonly never[] = [];

export class StatementCopies {
  readonly #session: SegmentsHost;
  /**
   * Names to close, with their nodes: the node missed the client's Close, ran a Parse that failed
   * for the client, or had the name reserved for one statement.
   */
  readonly #pendingCloses = new Map<string, readonly Replica[]>();

  constructor(session: SegmentsHost) {
    this.#session = session;
  }

  /** The nodes that have the statement, or the main node when none has. */
  holdersOf({ on }: ReplicatedStatement): readonly Replica[] {
    const { members } = this.#session.group;
    const known = members.filter((each) => on.includes(each));
    return known.length > 0 ? known : members.slice(0, 1);
  }

  nodesOf(statement: ReplicatedStatement): readonly NodeId[] {
    return this.holdersOf(statement).map(({ id }) => id);
  }

  /** Wraps the SQL-level prepared statement of this name. Binding it acts like EXECUTE. */
  preparedBySql(name: string): ReplicatedStatement | undefined {
    const { names, group, router } = this.#session;
    const known = names.statements.bySql(name);
    if (known === undefined) return undefined;
    const links = group.members.filter((each) => known.isOn(each));
    const sql = `EXECUTE ${quoteName(name)}`;
    const analysis = router.analysis(sql);
    const statement = withoutParse({ name, sql, analysis, links });
    statement.added = this.addedBySql(name);
    return statement;
  }

  addedBySql(name: string): ReplicatedStatement["added"] {
    const { added: requested = [], first = 0 } = this.#session.names.statements.bySql(name) ?? {};
    return requested.length === 0 ? undefined : { expressions: requested, first };
  }

  /** A statement whose Parse pgpool has not seen, so it may have any effect. */
  unknownStatement(name: string): ReplicatedStatement {
    return withoutParse({
      name,
      sql: "",
      analysis: this.#session.router.analysis(anyWriteSql),
      links: [],
    });
  }

  get hasPendingCloses(): boolean {
    return this.#pendingCloses.size > 0;
  }

  // ---------------------------------------------------------------- schema changes

  /** Re-prepares the statements that this query executes if their tables have changed. */
  reprepareExecuted({ executed }: StatementAnalysis): void {
    const { group, router, names } = this.#session;
    if (executed.length === 0 || group.failed) return;
    for (const name of executed) {
      router.rewriter.reprepare(name);
      const parsed = names.statements.parsedNamed(name);
      if (parsed !== undefined && this.isOutdated(parsed)) this.reprepare(parsed, group.members);
    }
  }

  /** Whether the statement's rewrite may be stale. */
  isOutdated({ analysis, parse, rewriteDeps }: ReplicatedStatement): boolean {
    const { group, router } = this.#session;
    if (!mayUseDefaults(analysis) || parse === undefined || group.failed) return false;
    return needsReprepare(rewriteDeps, router.rewriter.dependenciesOf(analysis));
  }

  /** Re-prepares the statement if a timestamp default has changed since its Parse. */
  reprepare(statement: ReplicatedStatement, replicas: readonly Replica[]): void {
    const { router, destinations, discarding } = this.#session;
    if (discarding) return;
    const { analysis, sql } = statement;
    const before = sqlOnNodes(statement);
    statement.rewriteDeps = router.rewriter.dependenciesOf(analysis);
    statement.rewrite(destinations.rewriting(analysis, sql, replicas));
    if (areSameSql(sqlOnNodes(statement), before)) return;
    for (const link of [...statement.on]) statement.evictFrom(link);
  }

  // ---------------------------------------------------------------- missing statements

  /** The statements that these messages bind and that this node lacks. */
  missingForBatch(pending: readonly BatchMessage[], replica: Replica): MissingStatements {
    const missing = this.#takePendingCloses(replica);
    for (const { label, statement, closeFirst, change, bytes } of pending) {
      if (closeFirst !== undefined) missing.messages.push(closeFirst);
      if (statement === undefined || bytes[0] === FRONTEND.Close) continue;
      if (label === "Parse" && change !== statement) {
        this.#reserveIfMissing(statement.name, replica, missing);
        continue;
      }
      // A node can describe an SQL-level prepared statement only if it has it.
      if (label === "Bind" || (bytes[0] === FRONTEND.Describe && statement.hasNoParse))
        this.#prepareReferenced(statement.analysis, statement.sql, replica, missing);
      if (label === "Execute")
        this.#reserveNames(statement.analysis, statement.sql, replica, missing);
      if (change !== statement) this.#prepareOn(statement, replica, missing);
      // one of the messages is its Parse
      else if (!statement.on.includes(replica)) statement.addLink(replica);
    }
    return missing;
  }

  /** Messages that prepare the statements that a query may execute and this node lacks. */
  missingForQuery(analysis: StatementAnalysis, sql: string, replica: Replica): MissingStatements {
    const missing = this.#takePendingCloses(replica);
    this.#prepareReferenced(analysis, sql, replica, missing);
    this.#reserveNames(analysis, sql, replica, missing);
    return missing;
  }

  /**
   * Prepares an empty placeholder where the query needs only a name to exist, including names of
   * internal statements. The server then rejects PREPARE and accepts DEALLOCATE.
   */
  #reserveNames(
    analysis: StatementAnalysis,
    sql: string,
    replica: Replica,
    missing: MissingStatements,
  ): void {
    for (const name of this.#session.names.statements.internalNamesIn(analysis))
      this.#reserve(name, replica, missing);
    if (replica.status === FAILED) return;
    for (const name of this.#namesUsed(analysis, sql, "name"))
      this.#reserveIfMissing(name, replica, missing);
  }

  #namesUsed(analysis: StatementAnalysis, sql: string, use: Use): readonly string[] {
    if (!mayUseNames(analysis, sql)) return none;
    const uses = namesUsed({ analysis, sql }, this.#session.names.statements.executedBy(analysis));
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
    this.#addPendingClose(name, [replica]);
  }

  #prepareReferenced(
    analysis: StatementAnalysis,
    sql: string,
    replica: Replica,
    missing: MissingStatements,
  ): void {
    const { names } = this.#session;
    // The main node runs a query first, so the transaction may have failed there but not yet here.
    if (replica.status === FAILED) return;
    for (const name of this.#namesUsed(analysis, sql, "statement")) {
      const statement = names.statements.parsedNamed(name);
      if (statement !== undefined) this.#prepareOn(statement, replica, missing);
      const known = names.statements.bySql(name);
      if (known === undefined || known.isOn(replica)) continue;
      known.addNode(replica.id);
      missing.undo.push(() => known.removeNode(replica.id));
      missing.messages.push(closeOf(name), closeInternal, runInternal(known.text));
    }
  }

  #prepareOn(statement: ReplicatedStatement, replica: Replica, missing: MissingStatements): void {
    const { parse, on } = statement;
    if (parse === undefined || on.includes(replica)) return;
    statement.addLink(replica);
    missing.undo.push(() => statement.removeLink(replica));
    // The node may have another statement of this name.
    if (statement.name !== "") missing.messages.push(closeOf(statement.name));
    missing.messages.push(parse);
  }

  /**
   * Stale statements must be closed before anything else is sent, or DEALLOCATE would find them.
   */
  #takePendingCloses(replica: Replica): MissingStatements {
    const missing: MissingStatements = { messages: [], undo: [] };
    for (const [name, on] of this.#pendingCloses) {
      if (!on.includes(replica)) continue;
      // A query string may have deallocated a reserved name and prepared another statement under
      // it.
      const isPrepared = this.#session.names.statements.bySql(name)?.isOn(replica) === true;
      if (!isPrepared) missing.messages.push(closeOf(name));
      // After a failed internal BEGIN the server discards the Close too.
      missing.undo.push(({ end, completed }) => {
        if (end.kind === "flush" && completed === 0) this.#addPendingClose(name, [replica]);
      });
      this.#setPendingClose(
        name,
        on.filter((each) => each !== replica),
      );
    }
    return missing;
  }

  #setPendingClose(name: string, on: readonly Replica[]): void {
    if (on.length > 0) this.#pendingCloses.set(name, on);
    else this.#pendingCloses.delete(name);
  }

  #addPendingClose(name: string, on: readonly Replica[]): void {
    this.#setPendingClose(name, [...(this.#pendingCloses.get(name) ?? []), ...on]);
  }

  /** These nodes have executed the message. Others did not receive it, as a later message has failed. */
  onExecuted(change: NameChange<ReplicatedStatement, Replica>, by: readonly Replica[]): void {
    if (change instanceof ReplicatedStatement) {
      change.setLinks(by);
      return;
    }
    if (!(change instanceof Closing) || change.kind === "P") return;
    const { name, statement } = change;
    if (statement === undefined) return;
    const before = this.#pendingCloses.get(name) ?? [];
    const isThere = (each: Replica) => before.includes(each) || statement.isOn(each);
    const { members } = this.#session.group;
    this.#setPendingClose(
      name,
      members.filter((each) => isThere(each) && !by.includes(each)),
    );
  }

  /**
   * The client's Parse failed or was skipped, but these nodes executed it and must close the name.
   */
  onParseFailed(statement: ReplicatedStatement, by: readonly Replica[]): void {
    const { name } = statement;
    statement.setLinks([]);
    if (name !== "") this.#addPendingClose(name, by);
  }

  /**
   * The query or its commit failed after `count` statements. PREPARE and DEALLOCATE are not
   * transactional, so nodes that missed them catch up on next use.
   */
  onPartialSuccess(
    { analysis, sql }: StatementText,
    count: number,
    requested: readonly NodeExchange[],
  ): void {
    if (
      analysis.prepares.length === 0 &&
      analysis.deallocates.length === 0 &&
      !removesNames(analysis)
    )
      return;
    const { router, names, group } = this.#session;
    const { statements } = names;
    const ranges = statementRanges(sql, router.standardStrings).slice(0, count);
    const prepares = [...analysis.prepares];
    for (const [index, { from, to }] of ranges.entries()) {
      const before = statements.names;
      const single = router.analysis(sql.slice(from, to));
      const done = { ...single, prepares: prepares.splice(0, single.prepares.length) };
      const by = requested.filter(
        ({ exchange }) => !exchange.lost && exchange.rowCounts.length > index,
      );
      const nodes = by.map(({ replica }) => replica.id);
      const others = group.members.filter(({ id }) => !nodes.includes(id));
      statements.onSqlDone(done, nodes, router.catalog, router.rewriter.rewritten);
      for (const name of before) if (!statements.isTaken(name)) this.#setPendingClose(name, others);
    }
  }
}

function sqlOnNodes({ message, parse = message, added }: ReplicatedStatement): readonly string[] {
  const from = cstringEnd(parse, 5, parse.length) + 1;
  return [text(parse, from, cstringEnd(parse, from, parse.length)), ...(added?.expressions ?? [])];
}

const removesNames = ({ statement: { kind } }: StatementAnalysis): boolean =>
  kind === "deallocate" || kind === "discard";

/** A statement whose Parse pgpool does not have. */
function withoutParse(
  given: Pick<ReplicatedStatement, "name" | "sql" | "analysis" | "links">,
): ReplicatedStatement {
  const statement = new ReplicatedStatement({
    ...given,
    message: noMessage,
    why: "prepared_statement",
  });
  statement.origin = "sql";
  return statement;
}
