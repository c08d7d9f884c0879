/**
 * Prepares a statement on a node that does not have it, by repeating the client's Parse message. The client
 * sees only an error of that. Where clients share connections, another client may have prepared the same
 * statement there.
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

/** Marks pgpool's Parse under a name of the client, by which SQL finds the statement. */
export class OwnName {
  /** `hasFailed`: the Parse has failed, or was discarded behind an error. */
  readonly settled: (hasFailed: boolean) => void;

  constructor(settled: OwnName["settled"]) {
    this.settled = settled;
  }
}

export class RepeatedParses {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #reserved: ReservedNames;
  /** For each shared statement with an unanswered Parse, the client's statement for which the last one was sent. */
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
   * Makes a statement of SQL's PREPARE on a shared connection with the types that its first server has inferred.
   * Returns false when the PREPARE itself must be repeated.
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

  /** A shared statement will be parsed there for `statement`, behind a Close of its name. */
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

  /** The statement whose Parse decides whether the server has this one. Statements of one text have one name there. */
  lastParsedOf(statement: Prepared): Prepared {
    return (statement.shared && this.#renewing?.get(statement.shared)) ?? statement;
  }

  /** The Parse message of this statement has been answered. */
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
    // The Close in front of the refused Parse has also removed the client's other statements of this text.
    for (const link of links) this.#names.statements.loseShared(link, shared, statement);
  }
}
