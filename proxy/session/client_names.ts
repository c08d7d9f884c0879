/**
 * The names that a client has given: to prepared statements and portals of the extended protocol, to
 * statements of SQL's PREPARE and cursors of DECLARE, and to statements that pgpool answers itself. This
 * class knows which names a simple query replaces and which ones SQL removes. When a message turns out to
 * be discarded, it restores the earlier meaning of the name.
 */
import type { NodeId } from "../../core/cluster/state.ts";
import { emptySet, ownSet } from "../../core/shared_empty.ts";
import { changesByCallsToo } from "../../core/sql/cache_facts.ts";
import type { StatementFacts } from "../../core/sql/facts.ts";
import type { NameTarget } from "../../core/wire/frontend.ts";
import { isPrimarys, type Parsed, type SqlPrepared } from "../routing/session_routing.ts";
import type { NodeLink, Outcome } from "./due_response.ts";
import { declares, mayUseNames, portalsClosed } from "./effects.ts";
import { endOfText, text } from "./messages.ts";
import type { OwnStatements } from "./own_statements.ts";
import { Portal, PortalNames, Prepared, PreparedNames } from "./statements.ts";

/** A Close message, and the statement or portal that it has removed. */
export class Closing<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly kind: NameTarget;
  readonly name: string;
  readonly serial: number;
  statement: S | undefined;
  portal: Portal<S, L> | undefined;
  bySql: SqlPrepared | undefined;

  constructor(kind: NameTarget, name: string, serial: number) {
    this.kind = kind;
    this.name = name;
    this.serial = serial;
  }
}

/** The change of a name by a Parse, Bind or Close message. */
export type NameChange<S extends Prepared = Prepared, L extends NodeLink = NodeLink> =
  | S
  | Portal<S, L>
  | Closing<S, L>;

export const isChange = (subject: unknown): subject is NameChange =>
  subject instanceof Prepared || subject instanceof Portal || subject instanceof Closing;

const none: readonly never[] = [];

export class ClientNames<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly statements = new PreparedNames<S>();
  readonly portals = new PortalNames<S, L>();
  /** Statements of SQL's PREPARE. Routing uses the same map. */
  readonly bySql: Map<string, SqlPrepared>;
  /** Cursors of SQL's DECLARE. Some may have ended with their transaction. */
  cursors: Set<string> = emptySet;
  /** Is created with the first such statement, as few sessions have one. */
  own: OwnStatements | undefined;
  #serial = 0;
  /** The serial numbers of the last simple queries that removed the unnamed statement and portal. */
  #lastQuery = 0;
  #lastExecuted = 0;
  /** The number of Close messages for named statements that were not answered yet. */
  #closings = 0;

  constructor(bySql: Map<string, SqlPrepared>) {
    this.bySql = bySql;
  }

  /** Returns a new number for each Parse and Close. */
  nextSerial(): number {
    return ++this.#serial;
  }

  /** The name in a Describe or Close message; undefined when the name has no end. */
  named(bytes: Uint8Array, at: number, end: number) {
    const nameEnd = endOfText(bytes, at + 6, end);
    if (nameEnd < 0) return undefined;
    const name = text(bytes, at + 6, nameEnd);
    const kind: NameTarget = bytes[at + 5] === 0x53 ? "S" : "P";
    const statement = kind === "S" ? this.statements.get(name) : undefined;
    return { kind, name, statement, portal: kind === "P" ? this.portals.get(name) : undefined };
  }

  // ---------------------------------------------------------------- messages, sent on trust

  parse(statement: S): S {
    this.statements.make(statement);
    return statement;
  }

  bind(portal: Portal<S, L>): Portal<S, L> {
    this.portals.make(portal);
    return portal;
  }

  close(kind: NameTarget, name: string): Closing<S, L> {
    const closing = new Closing<S, L>(kind, name, this.nextSerial());
    if (kind === "P") {
      closing.portal = this.portals.get(name);
      this.portals.delete(name);
      return closing;
    }
    if (name !== "") this.#closings++;
    closing.statement = this.statements.get(name);
    closing.bySql = this.bySql.get(name);
    this.remove(name);
    return closing;
  }

  /** Removes the statement of this name, whether Parse or SQL has made it. */
  remove(name: string): void {
    this.statements.delete(name);
    this.bySql.delete(name);
  }

  /** The nodes `links` have answered the message that made the change. */
  settled(change: NameChange<S, L>, links: readonly NodeLink[], outcome: Outcome): void {
    if (change instanceof Closing) this.#closed(change, outcome);
    else if (change instanceof Prepared) this.#parsed(change, links, outcome);
    else {
      change.isAnswered = true;
      if (outcome === "skipped" || change.isRefused) this.portals.undo(change);
      else change.previous = undefined;
    }
  }

  #parsed(statement: S, links: readonly NodeLink[], outcome: Outcome): void {
    if (outcome === "good") statement.previous = undefined;
    else this.statements.notParsed(statement, links, outcome === "skipped");
    if (outcome === "good" || statement.exists) statement.confirmed = true;
  }

  #closed(closing: Closing<S, L>, outcome: Outcome): void {
    const { kind, name, serial, statement, portal, bySql } = closing;
    if (kind === "S" && name !== "") this.#closings--;
    if (outcome === "good") {
      if (kind === "S") this.statements.closed(name, serial);
      return;
    }
    const removed = kind === "S" ? this.#lastQuery : this.#lastExecuted;
    if (name === "" && serial < removed) return; // a later query has removed it all the same
    this.statements.notClosed(statement);
    this.portals.reopen(portal);
    if (bySql !== undefined && !this.bySql.has(name)) this.bySql.set(name, bySql);
  }

  // ---------------------------------------------------------------- SQL

  /**
   * A simple query was sent. It removes the unnamed statement, and the unnamed portal when it is executed.
   * `isFailed`: the transaction has failed.
   */
  querySent({ statement }: StatementFacts, isFailed: boolean): void {
    this.statements.delete("");
    this.#lastQuery = this.nextSerial();
    const isRefused = isFailed && statement.kind !== "transaction";
    if (!isRefused && statement.kind !== "empty") {
      this.portals.delete("");
      this.#lastExecuted = this.#lastQuery;
    }
    this.own?.forget("S", "");
    this.own?.forget("P", "");
  }

  /**
   * A statement has succeeded, and may have made or removed names. Must be called before routing learns of
   * the statement.
   */
  sqlDone(facts: StatementFacts): void {
    const { statement, deallocates, multiStatement, cursor } = facts;
    if (cursor !== undefined && declares(facts)) {
      this.cursors = ownSet(this.cursors);
      this.cursors.add(cursor);
    }
    this.#close(portalsClosed(facts), facts);
    if (statement.kind === "discard" && statement.target === "all") {
      this.statements.clearNamed();
      this.portals.clear();
      this.cursors.clear();
      this.own = undefined;
    }
    if (statement.kind === "deallocate" && !multiStatement) this.#deallocated(statement.name ?? "");
    for (const name of deallocates) this.#deallocated(name);
  }

  #close(closed: ReturnType<typeof portalsClosed>, by: StatementFacts): void {
    if (closed === "none") return;
    for (const portal of this.portals.values()) {
      if (closed === "others" && portal.statement.facts === by) continue;
      portal.isOpen = closed === "some" ? "maybe" : "no";
    }
  }

  /** An empty `name` means all names. */
  #deallocated(name: string): void {
    this.own?.deallocate(name);
    if (name !== "") {
      this.remove(name);
      return;
    }
    this.statements.clearNamed();
    this.bySql.clear();
  }

  transactionEnded(): void {
    this.portals.clear();
    this.own?.clearPortals();
  }

  // ---------------------------------------------------------------- questions

  /** Whether a name that was closed may be taken again: the server discards a Close behind an error. */
  get mayReopen(): boolean {
    return this.#closings > 0;
  }

  /** The names of all statements on servers, without the unnamed one. */
  get statementNames(): readonly string[] {
    const parsed = [...this.statements.values()].map(({ name }) => name);
    return [...parsed.filter((name) => name !== ""), ...this.bySql.keys()];
  }

  /** Whether SQL finds a statement of this name on the node. */
  isOn(link: NodeLink, name: string): boolean {
    return hasStatement(link, this.statements.getNamed(name), this.bySql.get(name));
  }

  /** Whether the client has a statement of this name that the node lacks, and that pgpool can prepare there. */
  isMissingOn(link: NodeLink, name: string): boolean {
    if (this.bySql.get(name)?.nodes.includes(link.id) === false) return true;
    const statement = this.statements.getNamed(name);
    return statement !== undefined && !statement.hasNoParse && !statement.named.includes(link);
  }

  /** Whether SQL's PREPARE has made the statement on connections that now serve other clients. */
  isNowhere(name: string): boolean {
    return this.bySql.size > 0 && this.bySql.get(name)?.nodes.length === 0;
  }

  /** The statements that SQL's EXECUTE runs. One made by Parse can be an EXECUTE itself. */
  executedBy({ statement }: StatementFacts): readonly S[] {
    const found: S[] = [];
    let executes = statement;
    while (executes.kind === "execute") {
      const next = this.statements.get(executes.name);
      if (next === undefined || found.includes(next)) break;
      found.push(next);
      executes = next.facts.statement;
    }
    return found;
  }

  /** Whether PostgreSQL would refuse a second statement of this name. */
  isTaken(name: string): boolean {
    if (name === "") return false;
    return this.statements.get(name) !== undefined || this.bySql.has(name) || this.owns("S", name);
  }

  /** Whether pgpool answers messages about this name itself. */
  owns(kind: NameTarget, name: string): boolean {
    return this.own?.has(kind, name) === true;
  }

  /** The name in a DEALLOCATE if only pgpool knows that statement. */
  ownDeallocated({ statement, multiStatement }: StatementFacts): string | undefined {
    if (statement.kind !== "deallocate" || multiStatement) return undefined;
    const { name } = statement;
    return name !== undefined && this.owns("S", name) ? name : undefined;
  }
}

/** Whether the node has one of these statements under the client's name. */
export const hasStatement = (
  link: NodeLink,
  parsed: Prepared | undefined,
  bySql: SqlPrepared | undefined,
): boolean => parsed?.named.includes(link) === true || bySql?.nodes.includes(link.id) === true;

/** A statement of Parse as routing needs it for SQL's EXECUTE and DEALLOCATE. */
export const parsedAs = ({ facts, sql, added }: Prepared, nodes: readonly NodeId[]): Parsed => ({
  nodes,
  reads: facts.destination === "either",
  readTables: facts.maybeTemporary,
  changedTables: facts.changedTables,
  inserts: facts.inserts,
  added: added?.asked ?? none,
  changes: changesByCallsToo(facts.cache),
  isPrimarys: isPrimarys(facts),
  usesNames: mayUseNames(facts, sql),
});
