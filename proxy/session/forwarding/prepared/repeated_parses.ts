/**
 * Re-prepares a statement on a node by replaying the client's Parse. The client sees only errors.
 * Under transaction pooling, another client may already have prepared it there.
 */

import type { SessionContext } from "../../handler/ports.ts";
import type { DueResponse, NodeLink } from "../../protocol/due_response.ts";
import { sendClose } from "../../protocol/own_messages.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { typedParse, typedParseOfSql } from "../../statements/parameters.ts";
import type { SqlStatement } from "../../statements/settled_statements.ts";
import type { SharedStatement } from "../../statements/shared_statements.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { ReservedNames } from "./reserved_names.ts";

/** Marks an internal Parse under the client's statement name, which SQL can refer to. */
export class OwnName {
  /** `hasFailed`: the Parse failed or was skipped after an error. */
  readonly settled: (hasFailed: boolean) => void;

  constructor(settled: OwnName["settled"]) {
    this.settled = settled;
  }
}

export class RepeatedParses {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #reserved: ReservedNames;
  /** For each shared statement with a pending Parse, the client statement that last sent one. */
  #renewing: Map<SharedStatement, Prepared> | undefined;

  constructor(session: SessionContext, names: ClientNames, reserved: ReservedNames) {
    this.#session = session;
    this.#names = names;
    this.#reserved = reserved;
  }

  prepareOn(link: NodeLink, statement: Prepared): void {
    const session = this.#session;
    const { shared } = statement;
    if (shared && session.ports.statements?.find(link, shared)) {
      statement.addLink(link);
      return;
    }
    if (shared === undefined) this.#reserved.free(link, statement.name);
    else this.makeRoom(link, shared, statement);
    const message = typedParse(statement, session.router.replaysWal);
    const { otherMessage = message } = statement;
    const own = link === session.nodes.primaryLink ? message : otherMessage;
    this.#parseOn(link, statement, shared?.messagesOf(message) ?? own, statement);
    statement.addLink(link);
    if (statement.state === "confirmed") statement.state = "repeated";
    statement.parsedIn = session.segment.number;
  }

  /** Like `prepareOn`, but under the client's own name, so that SQL or another Parse finds it. */
  nameOn(link: NodeLink, statement: Prepared): void {
    if (statement.shared === undefined) {
      this.prepareOn(link, statement);
      return;
    }
    this.#reserved.free(link, statement.name);
    const message = typedParse(statement, this.#session.router.replaysWal);
    const named = new OwnName((hasFailed) => {
      if (hasFailed) statement.unnameOn(link);
    });
    this.#parseOn(link, statement, message, named);
    statement.nameOn(link);
  }

  /**
   * Recreates a SQL PREPARE statement on a pooled connection with the originally inferred types.
   * Returns false if the PREPARE itself must be replayed.
   */
  parseTyped(link: NodeLink, statement: SqlStatement): boolean {
    const { nodes, router } = this.#session;
    const message = nodes.areShared ? typedParseOfSql(statement, router.replaysWal) : undefined;
    if (message === undefined) return false;
    const named = new OwnName((hasFailed) => {
      if (!hasFailed) statement.addNode(link.id);
    });
    this.#parseOn(link, statement, message, named);
    return true;
  }

  #parseOn(
    link: NodeLink,
    { sql }: Prepared | SqlStatement,
    message: Uint8Array,
    subject: Prepared | OwnName,
  ): void {
    const { replies, observer, out } = this.#session;
    replies.expect("Parse", link, link.alone, subject).shows = "errors";
    observer?.toNode(link.id, `Parse: ${sql}`);
    out.send(link, message);
  }

  /** Call before sending the Close and Parse of a shared statement. May evict the oldest one. */
  makeRoom(link: NodeLink, shared: SharedStatement, statement: Prepared): void {
    const { ports, replies } = this.#session;
    this.#renewing ??= new Map();
    this.#renewing.set(shared, statement);
    const oldest = ports.statements?.renew(link, shared);
    if (oldest !== undefined) {
      this.#names.statements.loseShared(link, oldest);
      sendClose(this.#session, link, oldest.name);
    }
    replies.expectOwn("Close", link);
  }

  /**
   * The statement whose Parse determines whether the server has this one. Identical queries share a
   * server-side name.
   */
  lastParsedOf(statement: Prepared): Prepared {
    return (statement.shared && this.#renewing?.get(statement.shared)) ?? statement;
  }

  /** Called when the statement's Parse completes. */
  settled(statement: Prepared, { links, failed, outcome }: DueResponse): void {
    const { shared } = statement;
    const { statements } = this.#session.ports;
    if (shared === undefined || statements === undefined) return;
    if (this.#renewing?.get(shared) === statement) this.#renewing.delete(shared);
    if (this.#renewing?.size === 0) this.#renewing = undefined;
    let isCommon = !this.#session.router.catalog.mayHaveChanged(statement.generation);
    for (const link of links) if (!statements.parsed(link, shared, failed)) isCommon = false;
    statement.isDescriptionRight ??= isCommon;
    if (outcome !== "failed") return;
    // The Close before the failed Parse also removed the client's other statements with this query.
    for (const link of links) this.#names.statements.loseShared(link, shared, statement);
  }
}
