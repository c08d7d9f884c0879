/**
 * Caches Describe responses of shared statements, for connections that lack the statement.
 * Preparing it there could fail, or take a snapshot and so prevent an isolation level change.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isFetch, mayReturnRows } from "../../../protocol/effects.ts";
import { describeOf } from "../../../protocol/internal_messages.ts";
import { noData } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import {
  areSameColumns,
  columnsIn,
  type Description,
  descriptionReader,
  hasColumns,
  mayChangeColumns,
} from "../../statements/columns.ts";
import { infersTypes, parametersOf } from "../../statements/parameters.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { DescribedParse } from "../queue/subjects.ts";

export type DescriptionsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction"
>;

export class Descriptions {
  readonly #session: DescriptionsContext;

  constructor(session: DescriptionsContext) {
    this.#session = session;
  }

  /**
   * Returns the messages that prepare the statement, with a Describe if that is useful. Call after
   * queuing the Parse response.
   */
  messagesFor(statement: Prepared, link: NodeLink): Uint8Array {
    const { shared, message, serverName } = statement;
    const messages = shared?.messagesOf(message) ?? message;
    if (!mayDescribe(statement)) return messages;
    this.#expectDescription(statement, link);
    return Buffer.concat([messages, describeOf(serverName)]);
  }

  #expectDescription(statement: Prepared, link: NodeLink): void {
    const { generation } = this.#session.router.catalog.database;
    const parse = new DescribedParse(statement);
    const pending = this.#session.responses.expectInternal("Describe", link, parse, "errors");
    pending.collect = descriptionReader((response) => {
      parse.description = { response, generation };
    });
  }

  /** Called when the Parse and Describe have completed. */
  onComplete({ statement, description }: DescribedParse, link: NodeLink): void {
    const { statements } = this.#session.ports;
    const { entry, shared, usage } = statement;
    if (description === undefined) {
      if (shared !== undefined) statements?.invalidate(link, shared);
      return;
    }
    const type = entry?.typeOf(description.response);
    statement.description = type ? { ...description, response: type.response } : description;
    statement.isDescriptionValid = true;
    if (type === undefined || shared === undefined || usage === undefined) return;
    usage.signature = type.signature;
    if (!statement.usesFirst) statement.columns ??= type.columns;
    statements?.describe(link, shared, type.columns, type.signature);
  }

  /** The cached Describe response; undefined if a server is required. */
  of(statement: Prepared): Uint8Array | undefined {
    // PostgreSQL describes a statement without columns even in an aborted transaction, and accesses
    // no table.
    if (statement.isBare || this.#hasNoColumns(statement)) {
      const parameters = parametersOf(statement);
      return parameters && Buffer.concat([parameters, noData]);
    }
    const { description, analysis, isDescriptionValid, generation } = statement;
    if (description === undefined || isDescriptionValid !== true) return undefined;
    const { response } = description;
    const { router, transaction } = this.#session;
    // The node that prepares the statement must then find the same columns.
    if (router.catalog.visibility.mayHaveChanged(generation))
      statement.columns ??= columnsIn(response);
    if (transaction.rejectsStatements || !hasKnownDependencies(analysis)) return undefined;
    if (mayChangeColumns(analysis) && !this.#isBeforeSnapshot(description)) return undefined;
    const columns = columnsIn(response);
    statement.columns ??= columns;
    return areSameColumns(statement.columns, columns, true) ? response : undefined;
  }

  /** An EXECUTE whose statement is missing or has no columns at its Parse never gets any, whatever takes that name later. */
  onParse(statement: Prepared): void {
    const executed = statement.analysis.statement;
    if (executed.kind !== "execute") return;
    const isMissing = !this.#session.router.statements.isTaken(executed.name);
    if (isMissing || this.#hasNoColumns(statement)) statement.columns = "";
  }

  /** An EXECUTE has the columns of its statement. */
  #hasNoColumns(statement: Prepared): boolean {
    if (statement.analysis.statement.kind === "execute" && statement.columns?.length === 0)
      return true;
    const { statements } = this.#session.router;
    const { analysis, sql, columns, description } =
      statements.executedBy(statement.analysis).at(-1) ?? statement;
    if (description !== undefined) return !hasColumns(description.response);
    if (columns !== undefined) return columns.length === 0;
    if (analysis.statement.kind !== "execute") return !mayReturnRows(analysis, sql);
    return statements.bySql(analysis.statement.name)?.descriptionWithoutColumns !== undefined;
  }

  /**
   * Whether a Parse would take the first snapshot of a transaction. If columns have changed in a way that pgpool
   * does not know of, the next Bind will find out.
   */
  #isBeforeSnapshot({ generation }: Description): boolean {
    const { transaction, router } = this.#session;
    const hasSnapshot = transaction.snapshotNode !== undefined;
    return transaction.isOpen && !hasSnapshot && generation === router.catalog.database.generation;
  }
}

/**
 * Whether a Describe after the Parse is useful and cannot fail. EXECUTE and FETCH take their
 * columns from another statement.
 */
function mayDescribe({ analysis, isBare, entry, shared }: Prepared): boolean {
  const { kind } = analysis.statement;
  if (entry !== undefined && shared === entry.shared) return true; // the guard expects it
  return !isBare && kind !== "execute" && kind !== "unparsable" && !isFetch(analysis);
}

/** Whether the parameter types depend on the schema, which may have changed outside pgpool. */
export const hasUnstableTypes = (statement: Prepared): boolean =>
  infersTypes(statement) &&
  (mayChangeColumns(statement.analysis) || !hasKnownDependencies(statement.analysis));

/** Whether the analysis lists everything that the columns depend on. */
const hasKnownDependencies = ({ statement: { kind } }: StatementAnalysis): boolean =>
  kind === "select" || kind === "show" || kind === "write";
