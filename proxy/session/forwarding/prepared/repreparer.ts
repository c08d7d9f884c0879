/**
 * Re-prepares a statement on a node by replaying the client's Parse. The client sees only errors.
 * Under transaction pooling, another client may already have prepared it there.
 */

import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import type { SqlStatement } from "../../statements/confirmed_statements.ts";
import { typedParse, typedParseOfSql } from "../../statements/parameters.ts";
import type { SharedStatement } from "../../statements/shared_statements.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import { sendClose } from "../queue/internal_sends.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { ClientNameParse } from "../queue/subjects.ts";
import type { ReservedNames } from "./reserved_names.ts";
import type { SharedCopiesContext } from "./shared_copies.ts";
import { findUsableCopy } from "./shared_copies.ts";

export type RepreparerContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "names" | "observer"
> &
  SharedCopiesContext & {
    readonly nodes: SessionNodes;
    readonly segment: Segment;
    readonly reserved: ReservedNames;
  };

export class Repreparer {
  readonly #session: RepreparerContext;
  /** For each shared statement with a pending Parse, the client statement that last sent one. */
  #pendingParses: Map<SharedStatement, Prepared> | undefined;

  constructor(session: RepreparerContext) {
    this.#session = session;
  }

  prepareOn(link: NodeLink, statement: Prepared): void {
    const session = this.#session;
    const { shared } = statement;
    if (findUsableCopy(session, statement, link) !== undefined) {
      statement.addLink(link);
      return;
    }
    session.ports.statements?.recordReparse?.(link, statement.sql, shared);
    if (shared === undefined) this.#session.reserved.free(link, statement.name);
    else this.makeRoom(link, shared, statement);
    const message = typedParse(statement, session.router.replaysWal);
    this.#parseOn(link, statement, shared?.messagesOf(message) ?? message, statement);
    statement.onReprepareSent(link, session.segment.number);
  }

  /** Like `prepareOn`, but under the client's own name, so that SQL or another Parse finds it. */
  nameOn(link: NodeLink, statement: Prepared): void {
    if (statement.shared === undefined) {
      this.prepareOn(link, statement);
      return;
    }
    this.#session.ports.statements?.recordReparse?.(link, statement.sql, undefined);
    this.#session.reserved.free(link, statement.name);
    const message = typedParse(statement, this.#session.router.replaysWal);
    const named = new ClientNameParse((hasFailed) => {
      if (hasFailed) statement.removeAlias(link);
    });
    this.#parseOn(link, statement, message, named);
    statement.addAlias(link);
  }

  /**
   * Recreates a SQL PREPARE statement on a pooled connection with the originally inferred types.
   * Returns false if the PREPARE itself must be replayed.
   */
  parseTyped(link: NodeLink, statement: SqlStatement): boolean {
    const { nodes, ports, router } = this.#session;
    ports.statements?.recordReparse?.(link, statement.sql, undefined);
    const message = nodes.isPooled ? typedParseOfSql(statement, router.replaysWal) : undefined;
    if (message === undefined) return false;
    const named = new ClientNameParse((hasFailed) => {
      if (!hasFailed) statement.addNode(link.id);
    });
    this.#parseOn(link, statement, message, named);
    return true;
  }

  #parseOn(
    link: NodeLink,
    { sql }: Prepared | SqlStatement,
    message: Uint8Array,
    subject: Prepared | ClientNameParse,
  ): void {
    const { responses, observer, out } = this.#session;
    responses.expect("Parse", link, subject, "errors");
    observer?.toNode(link.id, `Parse: ${sql}`);
    out.send(link, message);
  }

  /** Call before sending the Close and Parse of a shared statement. May evict others. */
  makeRoom(link: NodeLink, shared: SharedStatement, statement: Prepared): void {
    const { ports } = this.#session;
    for (const evicted of ports.statements?.reprepare(link, shared, statement.usage?.signature) ??
      []) {
      this.#session.names.statements.evictShared(link, evicted);
      sendClose(this.#session, link, evicted.name);
    }
    this.expectClose(link, shared, statement);
  }

  /** Like `makeRoom`, if the connection's cache already awaits the Parse. */
  expectClose(link: NodeLink, shared: SharedStatement, statement: Prepared): void {
    this.#pendingParses ??= new Map();
    this.#pendingParses.set(shared, statement);
    this.#session.responses.expectInternal("Close", link);
  }

  /**
   * The statement whose Parse determines whether the server has this one. Identical queries share a
   * server-side name.
   */
  lastParsedOf(statement: Prepared): Prepared {
    return (statement.shared && this.#pendingParses?.get(statement.shared)) ?? statement;
  }

  /** Called when the statement's Parse completes. */
  onComplete(statement: Prepared, { link, failed, outcome }: PendingResponse): void {
    const { shared } = statement;
    const { statements } = this.#session.ports;
    if (shared === undefined || statements === undefined) return;
    if (this.#pendingParses?.get(shared) === statement) this.#pendingParses.delete(shared);
    if (this.#pendingParses?.size === 0) this.#pendingParses = undefined;
    const hasChanged = this.#session.router.catalog.visibility.mayHaveChanged(statement.generation);
    const isShareable = statements.parsed(link, shared, failed) && !hasChanged;
    statement.isDescriptionValid ??= isShareable;
    if (outcome !== "failed") return;
    // The Close before the failed Parse also removed the client's other statements with this query.
    this.#session.names.statements.evictShared(link, shared, statement);
  }
}
