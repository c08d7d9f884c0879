/**
 * Tracks a client's prepared statement, portal and cursor names, including those that a simple
 * query replaces or SQL closes. If the server discards a message, the name's previous entry is
 * restored.
 */

import { emptySet, writableSet } from "../../../core/base/shared_empty.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { TARGET } from "../../../core/wire/codes.ts";
import type { NameTarget } from "../../../core/wire/frontend.ts";
import { isDeclareCursor, portalsClosed } from "../../protocol/effects.ts";
import { cstringEnd, text } from "../../protocol/messages.ts";
import type { NodeLink, Outcome } from "../../protocol/pending_response.ts";
import type { InternalStatements } from "./internal_statements.ts";
import type { StatementRegistry } from "./statement_registry.ts";
import { type NamedStatement, Portal, PortalNames, Prepared } from "./statements.ts";

/** A Close message, and the statement or portal that it has removed. */
export class Closing<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly kind: NameTarget;
  readonly name: string;
  readonly serial: number;
  statement: NamedStatement<S> | undefined;
  portal: Portal<S, L> | undefined;

  constructor(kind: NameTarget, name: string, serial: number) {
    this.kind = kind;
    this.name = name;
    this.serial = serial;
  }
}

/** The change of a name by a Parse, Bind or Close message. */
export type NameChange<S extends Prepared = Prepared, L extends NodeLink = NodeLink> =
  S | Portal<S, L> | Closing<S, L>;

/** The name in a Describe or Close message, and the statement or portal that has it. */
export type Named<S extends Prepared = Prepared, L extends NodeLink = NodeLink> = {
  readonly kind: NameTarget;
  readonly name: string;
  readonly statement: S | undefined;
  readonly portal: Portal<S, L> | undefined;
};

export const isChange = (subject: unknown): subject is NameChange =>
  subject instanceof Prepared || subject instanceof Portal || subject instanceof Closing;

export class ClientNames<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly statements: StatementRegistry<S>;
  readonly portals = new PortalNames<S, L>();
  /** Cursors from DECLARE. Some may have closed with their transaction. */
  cursors: Set<string> = emptySet;
  /** Created lazily, since few sessions have internal statements. */
  internal: InternalStatements | undefined;
  #serial = 0;
  /** The serial numbers of the last simple queries that removed the unnamed statement and portal. */
  #lastQuery = 0;
  #lastExecuted = 0;
  /** The portal of the last Execute, unless a simple query has followed. Nothing is sent while CLOSE ALL runs. */
  #running: string | undefined;
  /** Counts Close messages for named statements only. */
  #pendingCloses = 0;
  /** While any Close is pending: the segment of each name's last Close. */
  #closedIn: Map<string, number> | undefined;

  constructor(statements: StatementRegistry<S>) {
    this.statements = statements;
  }

  /** Returns a new number for each Parse and Close. */
  nextSerial(): number {
    return ++this.#serial;
  }

  /** Reads a Describe or Close message. Undefined if its name is unterminated. */
  named(bytes: Uint8Array, at: number, end: number): Named<S, L> | undefined {
    const nameEnd = cstringEnd(bytes, at + 6, end);
    if (nameEnd < 0) return undefined;
    const name = text(bytes, at + 6, nameEnd);
    const kind: NameTarget = bytes[at + 5] === TARGET.Statement ? "S" : "P";
    const statement = kind === "S" ? this.statements.parsed(name) : undefined;
    return { kind, name, statement, portal: kind === "P" ? this.portals.get(name) : undefined };
  }

  // ---------------------------------------------------------------- optimistic updates

  parse(statement: S): S {
    this.statements.create(statement);
    return statement;
  }

  bind(portal: Portal<S, L>): Portal<S, L> {
    this.portals.create(portal);
    return portal;
  }

  close(kind: NameTarget, name: string, segment = 0): Closing<S, L> {
    const closing = new Closing<S, L>(kind, name, this.nextSerial());
    if (kind === "P") {
      closing.portal = this.portals.get(name);
      this.portals.delete(name);
      return closing;
    }
    if (name !== "") {
      this.#pendingCloses++;
      this.#closedIn ??= new Map();
      this.#closedIn.set(name, segment);
    }
    closing.statement = this.statements.get(name);
    this.statements.delete(name);
    return closing;
  }

  /** Confirms or undoes the change once `links` have responded to its message. */
  resolve(change: NameChange<S, L>, links: readonly NodeLink[], outcome: Outcome): void {
    if (change instanceof Closing) this.#closed(change, outcome);
    else if (change instanceof Prepared) this.#parsed(change, links, outcome);
    else if (outcome === "skipped" || change.state === "refused") this.portals.undo(change);
    else {
      change.confirm();
      change.previous = undefined;
    }
  }

  #parsed(statement: S, links: readonly NodeLink[], outcome: Outcome): void {
    if (outcome === "good") statement.previous = undefined;
    else this.statements.undoParse(statement, links, outcome === "skipped");
    if (outcome === "good" || statement.exists) statement.confirm();
  }

  #closed(closing: Closing<S, L>, outcome: Outcome): void {
    const { kind, name, serial, statement, portal } = closing;
    if (kind === "S" && name !== "" && --this.#pendingCloses === 0) this.#closedIn = undefined;
    if (outcome === "good") {
      if (kind === "S") this.statements.closed(name, serial);
      else this.portals.closed(name);
      return;
    }
    const removed = kind === "S" ? this.#lastQuery : this.#lastExecuted;
    if (name === "" && serial < removed) return; // a later query removed it anyway
    this.statements.undoClose(statement);
    this.portals.reopen(portal);
  }

  // ---------------------------------------------------------------- SQL

  /**
   * A simple query was sent. It removes the unnamed statement, and the unnamed portal when it is executed.
   * `isFailed`: the transaction has failed.
   */
  querySent({ statement }: StatementAnalysis, isFailed: boolean): void {
    this.#running = undefined;
    this.statements.delete("");
    this.#lastQuery = this.nextSerial();
    const isRejected = isFailed && statement.kind !== "transaction";
    if (!isRejected && statement.kind !== "empty") {
      this.portals.delete("");
      this.#lastExecuted = this.#lastQuery;
    }
    this.internal?.deletePortal("");
  }

  /** The Execute of this portal was sent. */
  executeSent(portal: string): void {
    this.#running = portal;
  }

  /** A statement has succeeded, and may have opened or closed cursors and portals. */
  onSqlDone(analysis: StatementAnalysis): void {
    const { statement, cursor } = analysis;
    if (cursor !== undefined && isDeclareCursor(analysis)) {
      this.cursors = writableSet(this.cursors);
      this.cursors.add(cursor);
    }
    this.#close(portalsClosed(analysis));
    if (discardsAll(statement)) {
      this.portals.transactionEnded();
      this.cursors.clear();
      this.internal?.clearPortals();
      if (!this.isInternal("S", "")) this.internal = undefined;
    }
  }

  #close(closed: ReturnType<typeof portalsClosed>): void {
    if (closed === "none") return;
    for (const last of this.portals.values()) {
      if (closed === "others" && last.name === this.#running) continue;
      // A Bind after the statement creates a new portal, unless it is discarded.
      for (let portal: Portal<S, L> | undefined = last; portal; portal = portal.previous)
        if (portal.isComplete) portal.isOpen = closed === "some" ? "maybe" : "no";
    }
  }

  transactionEnded(): void {
    this.portals.clear();
    this.internal?.clearPortals();
  }

  /** A Query ended its transaction. Later pipelined messages may already have created portals. */
  queryEnded(): void {
    this.portals.transactionEnded();
    this.internal?.clearPortals();
  }

  // ---------------------------------------------------------------- lookups

  /** Whether a closed name may be restored, since the server discards a Close after an error. */
  get mayReopen(): boolean {
    return this.#pendingCloses > 0;
  }

  /** Whether the name is free now, but would be restored if its Close is discarded. */
  mayBeReopened(name: string): boolean {
    return name !== "" && this.mayReopen && this.statements.parsed(name) === undefined;
  }

  /** Whether a Close of this statement may still be discarded. */
  isClosing(name: string): boolean {
    return this.#closedIn?.has(name) === true;
  }

  /**
   * Whether the statement's Close is in an earlier segment, which may have failed before reaching
   * it.
   */
  mayBeTaken(name: string, segment: number): boolean {
    return (this.#closedIn?.get(name) ?? segment) !== segment;
  }

  /** Whether pgpool handles messages for this name without a server. */
  isInternal(kind: NameTarget, name: string): boolean {
    return this.internal?.has(kind, name) === true;
  }

  /** The name in a DEALLOCATE of an internal statement. */
  deallocatedInternal({ statement, multiStatement }: StatementAnalysis): string | undefined {
    if (statement.kind !== "deallocate" || multiStatement) return undefined;
    const { name } = statement;
    return name !== undefined && this.isInternal("S", name) ? name : undefined;
  }
}
