/** Handles the client's Describe: sends it to one node, unless the response is cached. */

import type { SessionContext } from "../handler/ports.ts";
import { IDLE, type NodeLink } from "../protocol/due_response.ts";
import { mayReturnRows } from "../protocol/effects.ts";
import { noEndOfText, transactionFailed } from "../protocol/messages.ts";
import type { Named } from "../statements/client_names.ts";
import { parametersByName } from "../statements/parameters.ts";
import { renamed } from "../statements/shared_statements.ts";
import { Portal, type Prepared } from "../statements/statements.ts";
import type { Extended } from "./extended.ts";
import { observe } from "./sync.ts";
import { sendUnknown, sendUnknownTo } from "./unknown_names.ts";

/** Returns false when the message must wait. */
export function handleDescribe(
  session: SessionContext,
  extended: Extended,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { names } = extended;
  const target = names.named(bytes, at, end);
  if (target === undefined) return session.violation(noEndOfText);
  const earlier = session.replies.size;
  const isDone = describe(session, extended, target, bytes, at, end);
  if (target.kind === "P") return isDone;
  // PostgreSQL sends ParameterDescription before it revalidates the statement.
  for (const due of session.replies.shownErrorsFrom(earlier))
    due.beforeError = parametersByName(names.statements, target.name);
  return isDone;
}

function describe(
  session: SessionContext,
  extended: Extended,
  { statement, portal, name, kind }: Named,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { nodes, replies, segment } = session;
  const { descriptions, names, parses, placement, places } = extended;
  if (names.owns(kind, name)) return extended.ownRequests.message(bytes, at, end);
  if (statement !== undefined) {
    if (parses.isDoubtful(statement)) return session.waitDrained();
    const link = placement.describing(statement);
    if (link === "wait") return session.waitDrained();
    const known = statement.on.includes(link) ? undefined : descriptions.of(statement);
    if (known !== undefined) return extended.ownRequests.answer(known);
    // An EXECUTE has the columns of its statement, and none on a node that lacks it.
    const { facts, sql } = statement;
    if (
      facts.statement.kind === "execute" &&
      !places.prepareUsed(facts, sql, "extended", link.alone)
    )
      return session.waitDrained();
    return send(session, extended, statement, link, bytes, at, end);
  }
  if (kind === "S") return describeBySql(session, extended, name, at, end);
  if (portal === undefined || portal.isOpen === "no")
    return sendUnknown(session, "Describe", kind, name, at, end);
  // The Bind of an earlier segment may fail, and the node may still have an older portal of this name.
  const isDoubtful = !portal.isAnswered && portal.segment !== segment.number;
  if (isDoubtful && !replies.empty) return session.waitDrained();
  return send(session, extended, portal, nodes.mainOf(nodes.alive(portal.links)), bytes, at, end);
}

/** No Parse has made a statement of this name, but SQL's PREPARE may have. */
function describeBySql(
  session: SessionContext,
  extended: Extended,
  name: string,
  at: number,
  end: number,
): boolean {
  const { names, places } = extended;
  if (!session.replies.empty && names.mayBeReopened(name)) return session.waitDrained();
  if (places.isNowhere(name)) {
    const known = names.statements.bySql(name)?.descriptionWithoutColumns;
    if (known !== undefined) return extended.ownRequests.answer(known);
    if (!places.prepareForBind(name)) return places.waitToPrepare();
  }
  const links = places.preparedBySql(name);
  if (links === undefined) return sendUnknown(session, "Describe", "S", name, at, end);
  if (places.hasChanged(name)) return places.refuseChanged(name, name);
  const link = session.nodes.mainOf(links);
  // This node may be outside the aborted transaction, in which PostgreSQL rejects a Describe of a
  // statement that returns rows. Only such statements are prepared on standbys.
  if (session.transaction.refusesStatements && link.status === IDLE)
    return extended.ownRequests.refuse(transactionFailed);
  return sendUnknownTo(session, link, "Describe", at, end);
}

function send(
  session: SessionContext,
  extended: Extended,
  subject: Prepared | Portal,
  link: NodeLink,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { nodes, out, replies, segment } = session;
  const { places } = extended;
  const isPortal = subject instanceof Portal;
  const statement = isPortal ? subject.statement : subject;
  const { facts, name, shared, sql } = statement;
  // PostgreSQL rejects a Describe of an EXECUTE whose result type has changed, after sending
  // ParameterDescription.
  const changed = facts.statement.kind === "execute" ? places.changedFor(facts) : undefined;
  if (changed !== undefined) return places.refuseChanged(changed, isPortal ? undefined : name);
  // The Describe may follow a Parse or Bind that is pending on several nodes.
  const isThere = isPortal || statement.on.includes(link);
  const followsAll = isThere && !replies.isOnlyDueFrom(link) && subject.links.includes(link);
  if (!nodes.mayFollow(followsAll ? subject.links : link.alone, link, facts))
    return session.waitDrained();
  // The node with the statement may be gone.
  const refused = isPortal ? undefined : extended.columns.prepareOrRefuse(statement, link, true);
  if (refused !== undefined) return refused;
  segment.join(link.alone);
  observe(session, link.alone, "D message");
  const due = replies.expect("Describe", link, link.alone, subject);
  due.cannotFail = !mayReturnRows(facts, sql);
  // Not cached for the unnamed statement, which is rarely reused after a Sync.
  if (name !== "" && (isPortal ? statement.columns : statement.description) === undefined)
    due.collect = extended.columns.remembering(statement, link, isPortal);
  if (isPortal || shared === undefined) out.pass(link, at, end);
  else out.put(link.alone, renamed(bytes.subarray(at, end), 6, shared.name), end);
  return true;
}
