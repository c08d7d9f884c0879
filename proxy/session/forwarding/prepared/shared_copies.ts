/** Chooses the copy of a shared statement that a client's Bind uses. */

import { emptyDescription } from "../../protocol/messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { areSameColumns, columnsIn } from "../../statements/columns.ts";
import { typedParse } from "../../statements/parameters.ts";
import type { CachedStatement } from "../../statements/shared_statements.ts";
import { canUseCopy, mayDependOnParseTime } from "../../statements/statement_usage.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";

/** Undefined if the statement must be prepared on this connection. */
export function findUsableCopy(
  session: SessionContext,
  statement: Prepared,
  link: NodeLink,
): CachedStatement | undefined {
  const { shared, columns } = statement;
  if (shared === undefined || hasUnusableCopy(session, statement, link)) return undefined;
  const copy = session.ports.statements?.find(link, shared);
  // Other columns are no error yet: the copy may have been prepared with another search_path.
  return areSameColumns(columns, copy?.columns, session.router.replaysWal) ? copy : undefined;
}

/** Call before each Bind, since a copy can become unusable within a transaction. */
export function recheckCopy(session: SessionContext, statement: Prepared, link: NodeLink): void {
  if (isPromotable(session, statement, link)) promote(session, statement);
  else if (hasUnusableCopy(session, statement, link)) statement.markMissingOn(link);
}

export function countBind({ ports }: SessionContext, statement: Prepared, link: NodeLink): void {
  const { shared, usage, isInitial } = statement;
  if (shared === undefined || usage === undefined || !isInitial) return;
  usage.binds++;
  const copy = ports.statements?.usageOf(link, shared);
  if (copy !== undefined) copy.binds++;
}

function hasUnusableCopy(
  { ports }: SessionContext,
  { shared, usage }: Prepared,
  link: NodeLink,
): boolean {
  if (shared === undefined || usage === undefined) return false;
  const copy = ports.statements?.usageOf(link, shared);
  return copy !== undefined && !canUseCopy(usage, copy);
}

/** Whether the statement has run, and neither its Parse nor its description is pending. */
function isPromotable({ responses }: SessionContext, statement: Prepared, link: NodeLink): boolean {
  if (!statement.isInitial || statement.usage?.binds === 0) return false;
  if (statement.state !== "confirmed") return false;
  // Within a pipeline, leaving a usable copy could add a round trip.
  return (
    responses.empty || (descriptionOf(statement) !== undefined && !statement.on.includes(link))
  );
}

/** pgpool does not ask a server to describe a statement without parameters and columns. */
const descriptionOf = ({ isBare, description }: Prepared): Uint8Array | undefined =>
  isBare ? emptyDescription : description?.response;

function promote({ ports, router }: SessionContext, statement: Prepared): void {
  const response = descriptionOf(statement);
  // A copy must have the columns of the client's own Parse, even if it never asked for them.
  if (response !== undefined && !statement.isBare) statement.columns ??= columnsIn(response);
  const acceptsOlderCopies = response !== undefined && !mayDependOnParseTime(statement.sql);
  const lasting = ports.statements?.lastingOf(
    typedParse(statement, router.replaysWal),
    statement.columns,
    acceptsOlderCopies ? { response, generation: router.catalog.generation } : undefined,
  );
  if (lasting !== undefined) statement.promote(lasting);
}
