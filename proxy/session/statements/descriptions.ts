/**
 * Remembers what servers answer to a Describe of a shared statement. So pgpool can answer where the client's
 * present connection lacks the statement. To prepare it there could fail, or would take a snapshot, behind which
 * PostgreSQL refuses another isolation level.
 */

import type { NodeLink } from "../due_response.ts";
import { mayReturnRows } from "../effects.ts";
import { bareStatement } from "../messages.ts";
import { describeOf } from "../own_messages.ts";
import type { SessionContext } from "../ports.ts";
import {
  areSame,
  columnsIn,
  type Description,
  descriptionFor,
  hasColumns,
  mayChange,
} from "./columns.ts";
import type { SharedStatement } from "./shared_statements.ts";
import type { Prepared } from "./statements.ts";

/** Marks the answer to pgpool's Describe behind a client's Parse. */
export class DescribedParse {
  readonly statement: Prepared;
  readonly shared: SharedStatement;
  description: Description | undefined;

  constructor(statement: Prepared, shared: SharedStatement) {
    this.statement = statement;
    this.shared = shared;
  }
}

export class Descriptions {
  readonly #session: SessionContext;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /**
   * Returns the messages that prepare the statement on these nodes. They ask one node for its description if that
   * is not known, or if definitions have changed since. Must be called after the answer to the Parse is expected.
   */
  messagesFor(
    statement: Prepared,
    shared: SharedStatement,
    links: readonly NodeLink[],
  ): Uint8Array {
    const [link] = links;
    if (link === undefined || links.length > 1) return shared.messages;
    const { catalog } = this.#session.router;
    const { generation } = catalog;
    const isKnown = shared.description && !catalog.mayHaveChanged(shared.description.generation);
    const isAsked = !isKnown && isKnowable(statement);
    if (!isKnown && !isAsked) shared.description = { answer: undefined, generation };
    if (!isAsked) {
      statement.description = shared.description;
      return shared.messages;
    }
    const parse = new DescribedParse(statement, shared);
    const due = this.#session.replies.expectOwn("Describe", link, parse);
    due.shows = "errors";
    due.collect = descriptionFor((answer) => {
      parse.description = { answer, generation };
    });
    const question = describeOf(shared.name);
    return Buffer.concat([shared.messages, question]);
  }

  /** The Describe was answered, as was the Parse before it. */
  settled({ statement, shared, description }: DescribedParse, link: NodeLink | undefined): void {
    if (description === undefined) return;
    statement.description = description;
    statement.isDescriptionRight = true;
    const { ports, router } = this.#session;
    // Settings, temporary tables or uncommitted changes of this client may have given the text another meaning.
    const isCommon = link && ports.statements?.find(link, shared) !== undefined;
    if (isCommon && router.catalog.standbyKnows) shared.description = description;
  }

  /** The answer to a Describe of the statement; undefined when a server must give it. */
  of(statement: Prepared): Uint8Array | undefined {
    if (statement.isBare) return bareStatement;
    const { description, facts, isDescriptionRight } = statement;
    if (isDescriptionRight !== true) return undefined;
    const answer = description?.answer;
    if (description === undefined || answer === undefined) return undefined;
    // PostgreSQL describes a statement without columns in a failed transaction, too, and looks at no table.
    if (!hasColumns(answer)) return answer;
    if (this.#session.transactions.hasFailed) return undefined;
    if (mayChange(facts) && !this.#isEarly(description)) return undefined;
    const columns = columnsIn(answer);
    statement.columns ??= columns;
    return areSame(statement.columns, columns, true) ? answer : undefined;
  }

  /**
   * Whether a Parse would take the first snapshot of a transaction. If columns have changed in a way that pgpool
   * does not know of, the next Bind will find out.
   */
  #isEarly({ generation }: Description): boolean {
    const { transactions, router } = this.#session;
    const hasLooked = router.session.snapshotNode !== undefined;
    return transactions.isOpen && !hasLooked && generation === router.catalog.generation;
  }
}

/** Whether the description depends only on the text and on definitions. That of FETCH depends on a cursor. */
function isKnowable({ facts, sql, isBare }: Prepared): boolean {
  if (isBare) return false;
  const { kind } = facts.statement;
  return kind === "select" || kind === "show" || kind === "write" || !mayReturnRows(facts, sql);
}
