/**
 * A session's prepared statements by name. As in PostgreSQL, Parse and PREPARE share one namespace,
 * which also holds internal statements.
 *
 * Parse registers its name when sent, and PREPARE on success. While a Parse is pending, its
 * `previous` holds the name's prior entry.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { changesIncludingCalls } from "../../../core/sql/analysis/cache_analysis.ts";
import { stillPrepared } from "../../../core/sql/analysis/prepare_analysis.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { mayUseNames } from "../../protocol/effects.ts";
import { type NodeLink, nullLink } from "../../protocol/pending_response.ts";
import type { CatalogLookups } from "../../routing/catalog_lookups.ts";
import type { PreparedInfo, PreparedStatements } from "../../routing/prepared_statements.ts";
import { InternalStatement, type RewrittenPrepare, SqlStatement } from "./confirmed_statements.ts";
import { type NamedStatement, OptimisticNames, Prepared } from "./statements.ts";

/** Locates statements on the session's current connections. */
export interface StatementLocator<S extends Prepared> {
  /**
   * The nodes where a protocol-level statement is visible to SQL, ascending; undefined if it does
   * not exist for SQL.
   */
  nodesOf(statement: S): readonly NodeId[] | undefined;
}

const none: readonly never[] = [];
const STATEMENT_BYTES = 1024;

export class StatementRegistry<S extends Prepared = Prepared>
  extends OptimisticNames<NamedStatement<S>>
  implements PreparedStatements
{
  /** Set once the session exists. */
  locator: StatementLocator<S> | undefined;
  /** The number of SQL-level prepared statements. */
  #sqlCount = 0;
  /**
   * Names that may exist on a node. A client may have thousands of statements, while a pooled
   * connection has only those of the last transaction.
   */
  #onServers: Set<string> | undefined;

  override set(name: string, statement: NamedStatement<S>): void {
    this.#uncount(name);
    if (statement instanceof SqlStatement) this.#sqlCount++;
    super.set(name, statement);
    this.#trackName(statement);
  }

  override delete(name: string): void {
    this.#uncount(name);
    this.#onServers?.delete(name);
    super.delete(name);
  }

  override clearNamed(): void {
    this.#sqlCount = 0;
    this.#onServers?.clear();
    super.clearNamed();
  }

  override reopen(closed: NamedStatement<S> | undefined): void {
    super.reopen(closed);
    if (closed !== undefined) this.#trackName(closed);
  }

  #trackName(statement: NamedStatement): void {
    if (statement.name === "") return;
    this.#onServers ??= new Set();
    statement.namesOnServers = this.#onServers.add(statement.name);
  }

  #uncount(name: string): void {
    if (this.#sqlCount > 0 && this.get(name) instanceof SqlStatement) this.#sqlCount--;
  }

  /** The approximate memory of the statements, which store their SQL as text and as a message unless the pool does. */
  estimateBytes(): number {
    let bytes = 0;
    for (const each of this.values()) {
      const isPooled = each instanceof Prepared && each.entry?.parse !== undefined;
      const hasText = !isPooled && !(each instanceof InternalStatement);
      bytes += STATEMENT_BYTES + (hasText ? 2 * each.sql.length : 0);
    }
    return bytes;
  }

  // ---------------------------------------------------------------- lookup by name

  /** The protocol-level statement of this name, unless it is internal. */
  parsed(name: string): S | undefined {
    const statement = this.get(name);
    return statement instanceof Prepared ? statement : undefined;
  }

  /** Like `parsed`, excluding the unnamed statement, which SQL cannot reference. */
  parsedNamed(name: string): S | undefined {
    return name === "" ? undefined : this.parsed(name);
  }

  /**
   * The SQL-level prepared statement of this name. A later Parse of the name is expected to fail.
   */
  bySql(name: string): SqlStatement | undefined {
    return findSqlStatement(this.getNamed(name));
  }

  get hasBySql(): boolean {
    return this.#sqlCount > 0;
  }

  /** Whether PostgreSQL would reject this name as a duplicate. */
  isTaken(name: string): boolean {
    return this.getNamed(name) !== undefined;
  }

  isInternal(name: string): boolean {
    return this.getNamed(name) instanceof InternalStatement;
  }

  /**
   * The internal statement names that a query prepares or deallocates. No server has them, so they
   * must be reserved where it runs.
   */
  internalNamesIn({ prepares, deallocates }: StatementAnalysis): readonly string[] {
    if (prepares.length === 0 && deallocates.length === 0) return none;
    const names = new Set([...prepares.map(({ name }) => name), ...deallocates]);
    return [...names].filter((name) => this.isInternal(name));
  }

  /** The names of all statements but the unnamed one. */
  get names(): readonly string[] {
    return [...this.values()].map(({ name }) => name).filter((name) => name !== "");
  }

  /**
   * The chain of statements that EXECUTE runs. A protocol-level statement can itself be an EXECUTE.
   */
  executedBy({ statement }: StatementAnalysis): readonly S[] {
    const found: S[] = [];
    let executes = statement;
    while (executes.kind === "execute") {
      const next = this.parsed(executes.name);
      if (next === undefined || found.includes(next)) break;
      found.push(next);
      executes = next.analysis.statement;
    }
    return found;
  }

  /**
   * For an EXECUTE of a protocol-level SET or RESET, returns that statement's analysis; otherwise
   * `analysis`.
   */
  settingRunBy(analysis: StatementAnalysis): StatementAnalysis {
    if (analysis.statement.kind !== "execute" || analysis.multiStatement) return analysis;
    const run = this.executedBy(analysis).at(-1)?.analysis;
    return run?.statement.kind === "set" ? run : analysis;
  }

  infoOf(name: string): PreparedInfo | undefined {
    const bySql = this.bySql(name);
    if (bySql !== undefined) return bySql;
    const statement = this.parsedNamed(name);
    const nodes = statement && this.locator?.nodesOf(statement);
    return statement && nodes && toPreparedInfo(statement, nodes);
  }

  // ---------------------------------------------------------------- node tracking

  /** Whether SQL finds a statement of this name on the node. */
  isOn(link: NodeLink, name: string): boolean {
    return this.getNamed(name)?.isOn(link) === true || this.bySql(name)?.isOn(link) === true;
  }

  /** Whether the client has a statement of this name that the node lacks, and that pgpool can prepare there. */
  isMissingOn(link: NodeLink, name: string): boolean {
    if (this.bySql(name)?.isOn(link) === false) return true;
    const statement = this.parsedNamed(name);
    return statement !== undefined && !statement.hasNoParse && !statement.isOn(link);
  }

  lastPreparedOn(): readonly NodeId[] {
    const { names } = this;
    const last =
      names.findLast((name) => this.bySql(name)) ?? names.findLast((name) => this.parsed(name));
    return this.infoOf(last ?? "")?.nodes ?? none;
  }

  /**
   * Marks all statements as missing on this connection. Returns whether it may have had one under a
   * client's name.
   */
  evictFrom(link: NodeLink): boolean {
    // A replayed PREPARE may have taken effect despite an error.
    let hadNames = this.parsed("")?.evictFrom(link) === true || this.hasBySql;
    for (const name of this.#onServers ?? none) {
      const bySql = this.bySql(name);
      bySql?.removeNode(link.id);
      if (this.parsed(name)?.evictFrom(link) === true || bySql !== undefined) hadNames = true;
      this.#pruneName(name);
    }
    return hadNames;
  }

  /** The node does not have this shared statement any more. */
  evictShared(link: NodeLink, shared: S["shared"], except?: S): void {
    for (const name of ["", ...(this.#onServers ?? none)]) {
      const each = this.parsed(name);
      if (each === undefined || each.shared !== shared || each === except) continue;
      each.markMissingOn(link);
      this.#pruneName(name);
    }
  }

  #pruneName(name: string): void {
    const isOnAnyNode =
      this.parsed(name)?.isOnAnyNode === true || this.bySql(name)?.nodes[0] !== undefined;
    if (!isOnAnyNode) this.#onServers?.delete(name);
  }

  /** Called for a new connection to this node. Protocol-level statements refer to the old link. */
  reconnected(node: NodeId): void {
    for (const statement of this.values()) findSqlStatement(statement)?.removeNode(node);
  }

  // ---------------------------------------------------------------- SQL

  /**
   * Applies the PREPAREs and DEALLOCATEs of a query that succeeded on these nodes. `rewritten` has
   * the PREPAREs that were rewritten.
   */
  onSqlDone(
    analysis: StatementAnalysis,
    nodes: readonly NodeId[],
    catalog: Pick<CatalogLookups, "columns">,
    rewritten?: ReadonlyMap<string, RewrittenPrepare>,
  ): void {
    const { statement, deallocates, multiStatement } = analysis;
    // DISCARD PLANS removes plans, not statements. (Pgpool-II drops the statements too.)
    if (discardsAll(statement)) this.clearNamed();
    if (statement.kind === "deallocate" && !multiStatement) this.#deallocate(statement.name ?? "");
    for (const name of deallocates) this.#deallocate(name);
    this.prepared(analysis, stillPrepared(analysis), nodes, catalog, rewritten);
  }

  /** Registers `prepares` that ran on these nodes. A later error does not undo PREPARE. */
  prepared(
    analysis: StatementAnalysis,
    prepares: StatementAnalysis["prepares"],
    nodes: readonly NodeId[],
    catalog: Pick<CatalogLookups, "columns">,
    rewritten?: ReadonlyMap<string, RewrittenPrepare>,
  ): void {
    for (const prepare of prepares) {
      const created = new SqlStatement(prepare, analysis, nodes);
      created.targetColumns = created.fills.map((table) => catalog.columns.of(table));
      created.rewrite(rewritten?.get(prepare.sql) ?? created);
      this.#add(created);
    }
  }

  /** An empty `name` means all names. */
  #deallocate(name: string): void {
    if (name === "") this.clearNamed();
    else this.delete(name);
  }

  /**
   * Inserts the statement before any pending Parse of the same name that was sent after the
   * PREPARE.
   */
  #add(statement: SqlStatement): void {
    let later: Prepared | undefined;
    let each: NamedStatement | undefined = this.get(statement.name);
    while (each instanceof Prepared && each.state !== "confirmed") {
      later = each;
      each = each.previous;
    }
    if (later === undefined) this.set(statement.name, statement);
    else {
      later.previous = statement;
      this.#trackName(statement);
    }
  }

  // ---------------------------------------------------------------- Parse and Close responses

  /** Removes the earlier entries of the name too, which a discarded Close may have left. */
  closed(name: string, serial: number): void {
    let later: NamedStatement | undefined = this.get(name);
    if (later === undefined) return;
    if (later.serial < serial) {
      this.delete(name);
      return;
    }
    while (later.previous !== undefined && later.previous.serial > serial) later = later.previous;
    later.previous = undefined;
  }

  /** The Close of this statement was discarded. */
  undoClose(closing: NamedStatement<S> | undefined): void {
    let statement = closing;
    while (statement instanceof Prepared && !statement.exists) statement = statement.previous;
    this.reopen(statement);
  }

  /**
   * The Parse has failed on `links`. `skipped`: it was discarded. An unnamed Parse removes the earlier
   * statement only when the server has read it.
   */
  undoParse(statement: S, links: readonly NodeLink[], skipped: boolean): void {
    for (const link of links) statement.removeLink(link);
    // The shared statement may have been evicted meanwhile, although it never existed for the
    // client.
    if (statement.state === "sent") statement.removeLink(nullLink);
    if (statement.exists) return;
    if (!skipped && statement.name === "") statement.previous = undefined;
    this.undo(statement);
  }
}

/** The SQL-level statement that has the name, skipping pending Parse messages. */
function findSqlStatement(named: NamedStatement | undefined): SqlStatement | undefined {
  let statement = named;
  while (statement instanceof Prepared) statement = statement.previous;
  return statement instanceof SqlStatement ? statement : undefined;
}

/** Adapts a protocol-level statement for routing EXECUTE and DEALLOCATE. */
const toPreparedInfo = (
  { analysis, sql, added }: Prepared,
  nodes: readonly NodeId[],
): PreparedInfo => ({
  nodes,
  reads: analysis.destination === "either",
  readAnalysis: analysis.destination === "either" ? analysis : undefined,
  readTables: analysis.maybeTemporary,
  calledFunctions: analysis.calledFunctions,
  changedTables: analysis.changedTables,
  fills: analysis.fills,
  inserts: analysis.inserts,
  added: added?.expressions ?? none,
  changes: changesIncludingCalls(analysis.cache),
  setting: analysis,
  usesNames: mayUseNames(analysis, sql),
});
