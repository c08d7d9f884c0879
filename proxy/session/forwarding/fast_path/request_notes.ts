/** Records a whole request's effects and pending responses in the session. */

import type { SessionContext } from "../../handler/ports.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { endsTransaction } from "../../protocol/transaction_ends.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { Portal } from "../../statements/statements.ts";
import type { PlainRequest } from "./plain_request.ts";

export type Noted = { readonly session: SessionContext; readonly names: ClientNames };

/** A Query destroys the unnamed statement, and a Parse replaces it. */
export function replaceUnnamed({ names }: Noted, { links, why, unit }: PlainRequest): void {
  if (unit === undefined) names.statements.delete("");
  else if (unit.request.parse !== undefined) {
    unit.statement.parsedAnew(links, why);
    names.statements.set("", unit.statement);
  }
}

/**
 * Records that the connection has the shared statement. Skipped for two nodes, since one may have
 * no connection.
 */
export function noteUse({ unit, links, link }: PlainRequest): void {
  const statement = links.length === 1 ? unit?.statement : undefined;
  if (statement?.shared !== undefined && !statement.on.includes(link)) statement.addLink(link);
}

/** Records a sent request whose response the session must process. */
export function noteRunning(noted: Noted, request: PlainRequest): void {
  const { nodes, nodeTransactions, replies } = noted.session;
  const { facts, links, unit } = request;
  noteSent(noted, request);
  replies.isSteady = false;
  if (!endsTransaction(facts)) return;
  nodeTransactions.showReads(facts, links, unit ? "extended" : "simple");
  nodes.holdNext();
}

function noteSent({ session, names }: Noted, { facts, link, unit }: PlainRequest): void {
  session.router.notePlainSent(facts, link.id);
  link.touched = true;
  if (unit === undefined) names.portals.delete("");
}

/**
 * Like `recordSent`, but preserves the default isolation level, which was valid when the fast-path
 * transaction began.
 */
function noteRelayed(noted: Noted, request: PlainRequest): void {
  const { session: routing } = noted.session.router;
  const { defaultIsolation } = routing;
  noteUse(request);
  noteSent(noted, request);
  routing.defaultIsolation = defaultIsolation;
}

export function noteAnswered({ session, names }: Noted, request: PlainRequest): void {
  const { facts, links, why, unit } = request;
  if (unit !== undefined && session.transaction.isOpen) {
    const portal = new Portal("", unit.statement, links, why, 0);
    portal.state = "confirmed";
    names.portals.set("", portal);
  }
  session.answers.succeededPlainly(facts, links);
}

/** Records a request that succeeded on the fast path. */
export function noteRun(noted: Noted, request: PlainRequest): void {
  noteRelayed(noted, request);
  noteAnswered(noted, request);
}

/** Queues pending responses for a Query, or for each message before the Sync. */
export function expectMessages({ session, names }: Noted, request: PlainRequest): void {
  const { replies } = session;
  const { facts, links, link, why, unit } = request;
  if (unit === undefined) {
    replies.expect("Query", link, links, facts);
    return;
  }
  const { statement } = unit;
  if (unit.request.parse !== undefined) {
    statement.state = "sent";
    replies.expect("Parse", link, links, statement);
  }
  const portal = names.bind(new Portal("", statement, links, why, 0));
  replies.expect("Bind", link, links, portal);
  if (unit.request.describes) replies.expect("Describe", link, links, portal);
  replies.expect("Execute", link, links, statement);
}

/**
 * Queues pending responses for a fast-path request that involves two nodes or follows a BEGIN.
 * `synced` received its Sync.
 */
export function expectRelayed(
  noted: Noted,
  request: PlainRequest,
  synced: readonly NodeLink[] = request.links,
): void {
  const { nodes, replies } = noted.session;
  expectMessages(noted, request);
  if (request.unit !== undefined) replies.expect("Sync", nodes.mainOf(synced), synced, undefined);
  noteUse(request);
  noteRunning(noted, request);
}

/** Like `expectFastPath`, for a BEGIN and a request that share one Sync. */
export function expectOpening(noted: Noted, begin: PlainRequest, request: PlainRequest): void {
  expectMessages(noted, begin);
  noteRelayed(noted, begin);
  if (begin.links.length > 1) noted.session.router.assumeBegun(begin.facts);
  expectRelayed(noted, request, begin.unit === undefined ? request.links : begin.links);
}
