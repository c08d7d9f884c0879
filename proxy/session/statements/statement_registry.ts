/**
 * The prepared statements of a session, by name. As in PostgreSQL, Parse and SQL's PREPARE share one name
 * space. So do the statements that pgpool answers itself.
 *
 * A Parse takes its name when it is sent, and a PREPARE when it has succeeded. Until a Parse is answered, its
 * `previous` keeps what the name stood for.
 */

import type { NodeId } from "../../../core/base/state.ts";
import { changesByCallsToo } from "../../../core/sql/analysis/cache_facts.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { leftPrepared } from "../../../core/sql/analysis/prepared_facts.ts";
import { snapshotPlace } from "../../../core/sql/analysis/snapshot_place.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { CatalogLookups } from "../../routing/catalog_lookups.ts";
import type { KnownStatement, PreparedStatements } from "../../routing/prepared_statements.ts";
import { type NodeLink, nowhere } from "../protocol/due_response.ts";
import { mayUseNames } from "../protocol/effects.ts";
import { type NodeText, OwnStatement, SqlStatement } from "./settled_statements.ts";
import { type NamedStatement, Prepared, TrustedNames } from "./statements.ts";

/** Knows which connections the session still has. */
export interface ParsedPlaces<S extends Prepared> {
  /** The nodes on which SQL finds a statement of Parse, ascending; undefined when it does not exist for SQL. */
  nodesOf(statement: S): readonly NodeId[] | undefined;
}

const none: readonly never[] = [];

export class StatementRegistry<S extends Prepared = Prepared>
  extends TrustedNames<NamedStatement<S>>
  implements PreparedStatements
{
  /** Is set as soon as there is a session. */
  places: ParsedPlaces<S> | undefined;
  /** The number of names that stand for a statement of SQL's PREPARE. */
  #sqlCount = 0;
  /**
   * The names of the statements that a node may have. A client may keep thousands of statements, of which a shared
   * connection has only those of the last transaction.
   */
  #placed: Set<string> | undefined;

  override set(name: string, statement: NamedStatement<S>): void {
    this.#uncount(name);
    if (statement instanceof SqlStatement) this.#sqlCount++;
    super.set(name, statement);
    this.#notePlaced(statement);
  }

  override delete(name: string): void {
    this.#uncount(name);
    this.#placed?.delete(name);
    super.delete(name);
  }

  override clearNamed(): void {
    this.#sqlCount = 0;
    this.#placed?.clear();
    super.clearNamed();
  }

  override reopen(closed: NamedStatement<S> | undefined): void {
    super.reopen(closed);
    if (closed !== undefined) this.#notePlaced(closed);
  }

  #notePlaced(statement: NamedStatement): void {
    if (statement.name === "") return;
    this.#placed ??= new Set();
    statement.placedNames = this.#placed.add(statement.name);
  }

  #uncount(name: string): void {
    if (this.#sqlCount > 0 && this.get(name) instanceof SqlStatement) this.#sqlCount--;
  }

  // ---------------------------------------------------------------- what a name stands for

  /** The statement of this name if a Parse has made it for servers. */
  parsed(name: string): S | undefined {
    const statement = this.get(name);
    return statement instanceof Prepared ? statement : undefined;
  }

  /** The same as SQL sees it, which cannot name the unnamed statement. */
  parsedNamed(name: string): S | undefined {
    return name === "" ? undefined : this.parsed(name);
  }

  /** The statement of this name if SQL's PREPARE has made it. A later Parse of the name is expected to fail. */
  bySql(name: string): SqlStatement | undefined {
    return sqlIn(this.getNamed(name));
  }

  get hasBySql(): boolean {
    return this.#sqlCount > 0;
  }

  /** Whether PostgreSQL would refuse a second statement of this name. */
  isTaken(name: string): boolean {
    return this.getNamed(name) !== undefined;
  }

  /** Whether pgpool answers the statement of this name itself. */
  isOwn(name: string): boolean {
    return this.getNamed(name) instanceof OwnStatement;
  }

  /**
   * The names of statements that pgpool answers itself and that a text prepares or deallocates. No server has
   * them, so they must be reserved where the text runs.
   */
  ownNamesIn({ prepares, deallocates }: StatementFacts): readonly string[] {
    if (prepares.length === 0 && deallocates.length === 0) return none;
    const names = new Set([...prepares.map(({ name }) => name), ...deallocates]);
    return [...names].filter((name) => this.isOwn(name));
  }

  /** The names of all statements but the unnamed one. */
  get names(): readonly string[] {
    return [...this.values()].map(({ name }) => name).filter((name) => name !== "");
  }

  /** The statements that SQL's EXECUTE runs. One made by Parse can be an EXECUTE itself. */
  executedBy({ statement }: StatementFacts): readonly S[] {
    const found: S[] = [];
    let executes = statement;
    while (executes.kind === "execute") {
      const next = this.parsed(executes.name);
      if (next === undefined || found.includes(next)) break;
      found.push(next);
      executes = next.facts.statement;
    }
    return found;
  }

  /** For SQL's EXECUTE of a SET or RESET that a Parse has made, the facts of that statement. Otherwise `facts`. */
  settingRunBy(facts: StatementFacts): StatementFacts {
    if (facts.statement.kind !== "execute" || facts.multiStatement) return facts;
    const run = this.executedBy(facts).at(-1)?.facts;
    return run?.statement.kind === "set" ? run : facts;
  }

  known(name: string): KnownStatement | undefined {
    const bySql = this.bySql(name);
    if (bySql !== undefined) return bySql;
    const statement = this.parsedNamed(name);
    const nodes = statement && this.places?.nodesOf(statement);
    return statement && nodes && knownAs(statement, nodes);
  }

  // ---------------------------------------------------------------- which nodes have it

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
    return this.known(last ?? "")?.nodes ?? none;
  }

  /**
   * The connection to this node has none of the statements any more. Returns whether it may have had one under a
   * name of the client.
   */
  moveAway(link: NodeLink): boolean {
    // A repeated PREPARE may have run there although it has ended with an error.
    let hadNames = this.parsed("")?.moveAway(link) === true || this.hasBySql;
    for (const name of this.#placed ?? none) {
      const bySql = this.bySql(name);
      bySql?.removeNode(link.id);
      if (this.parsed(name)?.moveAway(link) === true || bySql !== undefined) hadNames = true;
      this.#checkPlaced(name);
    }
    return hadNames;
  }

  /** The node does not have this shared statement any more. */
  loseShared(link: NodeLink, shared: S["shared"], except?: S): void {
    for (const name of ["", ...(this.#placed ?? none)]) {
      const each = this.parsed(name);
      if (each === undefined || each.shared !== shared || each === except) continue;
      each.loseOn(link);
      this.#checkPlaced(name);
    }
  }

  #checkPlaced(name: string): void {
    const isPlaced =
      this.parsed(name)?.isPlaced === true || this.bySql(name)?.nodes[0] !== undefined;
    if (!isPlaced) this.#placed?.delete(name);
  }

  /** The session has a new connection to this node. Statements of Parse refer to the old one. */
  reconnected(node: NodeId): void {
    for (const statement of this.values()) sqlIn(statement)?.removeNode(node);
  }

  // ---------------------------------------------------------------- SQL

  /**
   * A text has succeeded on these nodes, and may have removed and prepared statements. `rewritten` has those
   * that the nodes got in another form.
   */
  sqlDone(
    facts: StatementFacts,
    nodes: readonly NodeId[],
    catalog: Pick<CatalogLookups, "columns">,
    rewritten?: ReadonlyMap<string, NodeText>,
  ): void {
    const { statement, deallocates, multiStatement } = facts;
    // DISCARD PLANS removes plans and not statements. (Pgpool-II forgets the statements too.)
    if (discardsAll(statement)) this.clearNamed();
    if (statement.kind === "deallocate" && !multiStatement) this.#deallocate(statement.name ?? "");
    for (const name of deallocates) this.#deallocate(name);
    this.prepared(facts, leftPrepared(facts), nodes, catalog, rewritten);
  }

  /** These nodes have run some `prepares` of a text. No error behind a PREPARE undoes it. */
  prepared(
    facts: StatementFacts,
    prepares: StatementFacts["prepares"],
    nodes: readonly NodeId[],
    catalog: Pick<CatalogLookups, "columns">,
    rewritten?: ReadonlyMap<string, NodeText>,
  ): void {
    for (const prepare of prepares) {
      const made = new SqlStatement(prepare, facts, nodes);
      made.filled = made.fills.map((table) => catalog.columns(table));
      made.rewrite(rewritten?.get(prepare.sql) ?? made);
      this.#add(made);
    }
  }

  /** An empty `name` means all names. */
  #deallocate(name: string): void {
    if (name === "") this.clearNamed();
    else this.delete(name);
  }

  /** Parse messages of the same name may have been sent behind the PREPARE. It comes before them. */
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
      this.#notePlaced(statement);
    }
  }

  // ---------------------------------------------------------------- answers to Parse and Close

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
  notClosed(closing: NamedStatement<S> | undefined): void {
    let statement = closing;
    while (statement instanceof Prepared && !statement.exists) statement = statement.previous;
    this.reopen(statement);
  }

  /**
   * The Parse has failed on `links`. `skipped`: it was discarded. An unnamed Parse removes the earlier
   * statement only when the server has read it.
   */
  notParsed(statement: S, links: readonly NodeLink[], skipped: boolean): void {
    for (const link of links) statement.forget(link);
    // A connection may have lost the shared statement meanwhile, which the client never had.
    if (statement.state === "sent") statement.forget(nowhere);
    if (statement.exists) return;
    if (!skipped && statement.name === "") statement.previous = undefined;
    this.undo(statement);
  }
}

/** The statement of SQL's PREPARE that has the name, or had it before Parse messages that are not answered. */
function sqlIn(named: NamedStatement | undefined): SqlStatement | undefined {
  let statement = named;
  while (statement instanceof Prepared) statement = statement.previous;
  return statement instanceof SqlStatement ? statement : undefined;
}

/** A statement of Parse as routing needs it for SQL's EXECUTE and DEALLOCATE. */
const knownAs = ({ facts, sql, added }: Prepared, nodes: readonly NodeId[]): KnownStatement => ({
  nodes,
  reads: facts.destination === "either",
  readFacts: facts.destination === "either" ? facts : undefined,
  readTables: facts.maybeTemporary,
  calledFunctions: facts.calledFunctions,
  changedTables: facts.changedTables,
  fills: facts.fills,
  inserts: facts.inserts,
  added: added?.asked ?? none,
  changes: changesByCallsToo(facts.cache),
  snapshotPlace: snapshotPlace(facts),
  setting: facts,
  usesNames: mayUseNames(facts, sql),
});
