/**
 * Copies prepared statements to a session on another server or database, where user-defined types
 * may have other OIDs. Each is prepared there on first use.
 */

import { nullLink } from "../../protocol/pending_response.ts";
import { hasUserTypes } from "./columns.ts";
import { SqlStatement } from "./confirmed_statements.ts";
import { typedParse } from "./parameters.ts";
import type { StatementSharing } from "./statement_sharing.ts";
import { type NamedStatement, Prepared } from "./statements.ts";

/** The old session must not use the statement afterwards. */
export function movedStatement(
  statement: NamedStatement,
  sharing: StatementSharing | undefined,
): NamedStatement {
  if (statement instanceof Prepared) return movedParse(statement, sharing);
  if (statement instanceof SqlStatement) {
    statement.nodes = [];
    statement.described = undefined;
  }
  return statement;
}

function movedParse(statement: Prepared, sharing: StatementSharing | undefined): Prepared {
  const { name, sql, analysis, why, columns } = statement;
  const message = typedParse(statement, false);
  const links = [nullLink];
  const entry = statement.entry && sharing?.of(message);
  const moved = new Prepared({ name, sql, analysis, message, entry, links, why });
  moved.confirm();
  moved.origin = statement.origin;
  if (columns !== undefined && !hasUserTypes(columns)) moved.columns = columns;
  return moved;
}
