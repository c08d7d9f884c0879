/** Chooses the copy of a shared statement that a client's Bind uses. */

import { emptyDescription } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { areSameColumns } from "../../statements/columns.ts";
import { canUseCopy, needsCustomPlan } from "../../statements/shared_statements.ts";
import type { StatementCopy } from "../../statements/statement_cache.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type SharedCopiesContext = Pick<SessionCore, "ports" | "router" | "responses">;

/** Undefined if the statement must be prepared on this connection. */
export function findUsableCopy(
  { ports, router }: SharedCopiesContext,
  { shared, usage, columns }: Prepared,
  link: NodeLink,
): StatementCopy | undefined {
  const copy = shared && ports.statements?.find(link, shared);
  if (copy === undefined || (usage !== undefined && !canUseCopy(usage, copy))) return undefined;
  // Other columns are no error yet: the copy may have been prepared with another search_path.
  return areSameColumns(columns, copy.columns, router.replaysWal) ? copy : undefined;
}

/** Call before each Bind, since a copy can become unusable within a transaction. */
export function recheckCopy(
  session: SharedCopiesContext,
  statement: Prepared,
  link: NodeLink,
): void {
  const { entry, usage } = statement;
  // A statement that runs only once needs no analysis.
  if (entry !== undefined && usage?.binds === 1 && statement.usesFirst)
    usage.reliesOnConstantFolding =
      session.ports.statements?.reliesOnConstantFolding?.(entry) === true;
  if (isPromotable(session, statement, link)) promote(session, statement);
  else if (hasUnusableCopy(session, statement, link)) statement.markMissingOn(link);
}

export function countBind(
  { ports }: SharedCopiesContext,
  statement: Prepared,
  link: NodeLink,
): void {
  const { shared, usage, usesFirst } = statement;
  if (shared === undefined || usage === undefined || !usesFirst) return;
  usage.binds++;
  const copy = ports.statements?.peek(link, shared);
  if (copy !== undefined) copy.binds++;
}

function hasUnusableCopy(
  { ports }: SharedCopiesContext,
  { shared, usage }: Prepared,
  link: NodeLink,
): boolean {
  if (shared === undefined || usage === undefined) return false;
  const copy = ports.statements?.peek(link, shared);
  return copy !== undefined && !canUseCopy(usage, copy);
}

/** Whether the statement may get a generic plan, and neither its Parse nor its description is pending. */
function isPromotable(
  { ports, responses }: SharedCopiesContext,
  statement: Prepared,
  link: NodeLink,
): boolean {
  const { entry, usage } = statement;
  if (!statement.usesFirst || entry === undefined || statement.state !== "confirmed") return false;
  if (
    usage !== undefined &&
    needsCustomPlan(usage) &&
    ports.statements?.auto?.isApproved(link, entry) !== true
  )
    return false;
  // Within a pipeline, leaving a usable copy could add a round trip.
  return (
    responses.empty || (descriptionOf(statement) !== undefined && !statement.on.includes(link))
  );
}

/** pgpool does not ask a server to describe a statement without parameters and columns. */
const descriptionOf = ({ isBare, description }: Prepared): Uint8Array | undefined =>
  isBare ? emptyDescription : description?.response;

function promote({ ports, router }: SharedCopiesContext, statement: Prepared): void {
  const { entry, sql } = statement;
  if (entry === undefined) return;
  const response = descriptionOf(statement);
  const type = response && entry.typeOf(response);
  // A copy must have the columns of the client's own Parse, even if it never asked for them.
  if (!statement.isBare) statement.columns ??= type?.columns;
  entry.onGeneration(router.catalog.database.generation + (ports.statements?.versionChanges ?? 0));
  entry.validate(sql, type?.response);
  statement.promote(type?.signature);
}
