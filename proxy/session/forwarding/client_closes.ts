/** The client's Close messages: each goes to all nodes that have a statement or a portal of that name. */

import { noEndOfText } from "../messages.ts";
import type { SessionContext } from "../ports.ts";
import type { ClientNames } from "../statements/client_names.ts";
import type { ReservedNames } from "../statements/reserved_names.ts";
import type { StatementPlaces } from "../statements/statement_places.ts";
import type { OwnRequests } from "./own_requests.ts";
import { observe } from "./sync.ts";

/** The parts of the extended protocol that a Close needs. */
interface Parts {
  readonly names: ClientNames;
  readonly places: StatementPlaces;
  readonly reserved: ReservedNames;
  readonly ownRequests: OwnRequests;
}

/** Returns false when the message must wait. */
export function sendClose(
  session: SessionContext,
  extended: Parts,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const target = extended.names.named(bytes, at, end);
  if (target === undefined) return session.violation(noEndOfText);
  const { statement, portal, name, kind } = target;
  if (extended.names.owns(kind, name)) return extended.ownRequests.message(bytes, at, end);
  const isKnown = statement !== undefined || portal !== undefined || name === "";
  // The earlier Close may have been discarded.
  if (!isKnown && !session.replies.empty) return session.waitDrained();
  const bySql = kind === "S" ? extended.places.preparedBySql(name) : undefined;
  // Of a shared statement only the client's own name is closed.
  const holders = statement && statement.named.length > 0 ? statement.named : statement?.on;
  const known = holders ?? portal?.links ?? bySql;
  const reserved = kind === "S" ? extended.reserved.linksOf(name) : [];
  const all = known && reserved.length > 0 ? [...new Set([...known, ...reserved])] : known;
  const links =
    all === undefined || all.length === 0 ? session.nodes.write : session.nodes.alive(all);
  const main = session.nodes.mainOf(links);
  if (!session.nodes.mayFollow(links, main, "nothing")) return session.waitDrained();
  // A cursor WITH HOLD may be the reason why the client keeps a shared connection.
  const { leases } = session.ports;
  if (kind === "P" && portal === undefined && leases?.left === "state") leases.ranUnknown(main.id);
  session.segment.join(links);
  observe(session, links, "C message");
  const closing = extended.names.close(kind, name, session.segment.number);
  session.replies.expect("Close", main, links, closing);
  // A shared statement stays, as other clients may use it. PostgreSQL accepts a Close of a name that does
  // not exist.
  session.out.passAll(links.slice(), at, end);
  // The answer shows whether the next Parse may use the name.
  if (bySql !== undefined) session.nodes.holdNext();
  return true;
}
