/**
 * Caches Describe responses of shared statements, for connections that lack the statement.
 * Preparing it there could fail, or take a snapshot and so prevent an isolation level change.
 */

import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { fetches, mayReturnRows } from "../../protocol/effects.ts";
import { noData } from "../../protocol/messages.ts";
import { describeOf } from "../../protocol/own_messages.ts";
import {
  areSame,
  columnsIn,
  type Description,
  descriptionFor,
  hasColumns,
  mayChange,
  parametersIn,
} from "../../statements/columns.ts";
import { infersTypes, parametersOf, typedParse } from "../../statements/parameters.ts";
import type { Prepared } from "../../statements/statements.ts";

/** Marks the response to an internal Describe after a client's Parse. */
export class DescribedParse {
  readonly statement: Prepared;
  description: Description | undefined;

  constructor(statement: Prepared) {
    this.statement = statement;
  }
}

export class Descriptions {
  readonly #session: SessionContext;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /**
   * Returns the messages that prepare the statement. For a single node, adds a Describe unless
   * another client's description is valid. Call after queuing the Parse response. `isAlone`:
   * nothing was pending before the Parse.
   */
  messagesFor(statement: Prepared, links: readonly NodeLink[], isAlone: boolean): Uint8Array {
    const { shared, message, nameThere } = statement;
    const messages = shared?.messages ?? message;
    const [link] = links;
    if (link === undefined || links.length > 1 || !mayAsk(statement)) return messages;
    const { ports, router, transaction, segment } = this.#session;
    const { generation } = router.catalog;
    const common = shared?.description;
    // Transaction-local settings and temporary tables can change the query's meaning.
    const isUsual =
      isAlone && !transaction.isOpen && !segment.hasWork && ports.leases?.left !== "state";
    const isKnown = common !== undefined && !router.catalog.mayHaveChanged(common.generation);
    if (isUsual && isKnown && !hasLooseTypes(statement)) {
      statement.description = common;
      return messages;
    }
    const parse = new DescribedParse(statement);
    const due = this.#session.replies.expectOwn("Describe", link, parse);
    due.shows = "errors";
    due.collect = descriptionFor((answer) => {
      parse.description = { answer, generation };
    });
    return Buffer.concat([messages, describeOf(nameThere)]);
  }

  /** Called when the Parse and Describe have completed. */
  settled({ statement, description }: DescribedParse, link: NodeLink | undefined): void {
    const { ports, router } = this.#session;
    const { shared } = statement;
    if (description !== undefined) {
      statement.description = description;
      statement.isDescriptionRight = true;
    }
    if (shared === undefined || link === undefined) return;
    if (description === undefined) {
      ports.statements?.doubt(link, shared);
      return;
    }
    const parameters = parametersIn(description.answer);
    shared.parameters ??= parameters;
    if (!areEqual(shared.parameters, parameters)) {
      // Earlier clients send values of other types under this name, so this statement needs another one.
      ports.statements?.doubt(link, shared);
      router.statements.loseShared(link, shared);
      statement.shared = ports.statements?.of(typedParse(statement, router.replaysWal));
    }
    // This client's settings, temporary tables or uncommitted DDL may have changed the query's
    // meaning.
    const isCommon = ports.statements?.find(link, shared) !== undefined;
    if (isCommon && router.catalog.standbyKnows) shared.description = description;
  }

  /** The cached Describe response; undefined if a server is required. */
  of(statement: Prepared): Uint8Array | undefined {
    // PostgreSQL describes a statement without columns even in an aborted transaction, and accesses
    // no table.
    if (statement.isBare || this.#hasNoColumns(statement)) {
      const parameters = parametersOf(statement);
      return parameters && Buffer.concat([parameters, noData]);
    }
    const { description, facts, isDescriptionRight, generation } = statement;
    if (description === undefined || isDescriptionRight !== true) return undefined;
    const { answer } = description;
    const { router, transaction } = this.#session;
    // The node that prepares the statement must then find the same columns.
    if (router.catalog.mayHaveChanged(generation)) statement.columns ??= columnsIn(answer);
    if (transaction.refusesStatements || !isKnowable(facts)) return undefined;
    if (mayChange(facts) && !this.#isEarly(description)) return undefined;
    const columns = columnsIn(answer);
    statement.columns ??= columns;
    return areSame(statement.columns, columns, true) ? answer : undefined;
  }

  /** An EXECUTE whose statement is missing or has no columns at its Parse never gets any, whatever takes that name later. */
  noteParsed(statement: Prepared): void {
    const executed = statement.facts.statement;
    if (executed.kind !== "execute") return;
    const isMissing = !this.#session.router.statements.isTaken(executed.name);
    if (isMissing || this.#hasNoColumns(statement)) statement.columns = [];
  }

  /** An EXECUTE has the columns of its statement. */
  #hasNoColumns(statement: Prepared): boolean {
    if (statement.facts.statement.kind === "execute" && statement.columns?.length === 0)
      return true;
    const { statements } = this.#session.router;
    const { facts, sql, columns, description } =
      statements.executedBy(statement.facts).at(-1) ?? statement;
    if (description !== undefined) return !hasColumns(description.answer);
    if (columns !== undefined) return columns.length === 0;
    if (facts.statement.kind !== "execute") return !mayReturnRows(facts, sql);
    return statements.bySql(facts.statement.name)?.descriptionWithoutColumns !== undefined;
  }

  /**
   * Whether a Parse would take the first snapshot of a transaction. If columns have changed in a way that pgpool
   * does not know of, the next Bind will find out.
   */
  #isEarly({ generation }: Description): boolean {
    const { transaction, router } = this.#session;
    const hasLooked = transaction.snapshotNode !== undefined;
    return transaction.isOpen && !hasLooked && generation === router.catalog.generation;
  }
}

/**
 * Whether a Describe after the Parse is useful and cannot fail. EXECUTE and FETCH take their
 * columns from another statement.
 */
function mayAsk({ facts, isBare }: Prepared): boolean {
  const { kind } = facts.statement;
  return !isBare && kind !== "execute" && kind !== "unparsable" && !fetches(facts);
}

/** Whether the parameter types depend on the schema, which may have changed outside pgpool. */
export const hasLooseTypes = (statement: Prepared): boolean =>
  infersTypes(statement) && (mayChange(statement.facts) || !isKnowable(statement.facts));

/** Whether the analysis lists everything that the columns depend on. */
const isKnowable = ({ statement: { kind } }: StatementFacts): boolean =>
  kind === "select" || kind === "show" || kind === "write";
