/** Handles the client's Describe: sends it to one node, unless the response is cached. */

import { invalidString, noData, transactionFailed } from "../../../protocol/messages.ts";
import { IDLE, type NodeLink } from "../../../protocol/pending_response.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { Named } from "../../statements/client_names.ts";
import { parametersByName } from "../../statements/parameters.ts";
import { renamed } from "../../statements/shared_statements.ts";
import { Portal, type Prepared } from "../../statements/statements.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { InternalRequests } from "../admit/internal_requests.ts";
import { respond } from "../admit/local_response.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { ColumnCheck } from "../prepared/column_check.ts";
import type { Descriptions } from "../prepared/descriptions.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Placement } from "../route/placement.ts";
import type { ClientParses } from "./client_parses.ts";
import type { UnknownNamesContext } from "./unknown_names.ts";
import { prepareSqlStatement, sendUnknown, sendUnknownTo } from "./unknown_names.ts";

type ClientDescribesContext = Pick<
  SessionCore,
  "responses" | "out" | "transaction" | "names" | "observer" | "waitDrained" | "protocolViolation"
> &
  UnknownNamesContext & {
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly acquisition: Acquisition;
    readonly placement: Placement;
    readonly segment: Segment;
    readonly parses: ClientParses;
    readonly descriptions: Descriptions;
    readonly columnCheck: ColumnCheck;
    readonly internalRequests: InternalRequests;
  };

/** Returns false when the message must wait. */
export function handleDescribe(
  session: ClientDescribesContext,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { names } = session;
  const target = names.named(bytes, at, end);
  if (target === undefined) return session.protocolViolation(invalidString);
  const earlier = session.responses.size;
  const isDone = describe(session, target, bytes, at, end);
  if (target.kind === "P") return isDone;
  // PostgreSQL sends ParameterDescription before it revalidates the statement.
  for (const pending of session.responses.errorOnlyFrom(earlier))
    pending.beforeError = parametersByName(names.statements, target.name);
  return isDone;
}

function describe(
  session: ClientDescribesContext,
  { statement, portal, name, kind }: Named,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { block, names, nodes, placement, responses, segment } = session;
  const { acquisition, descriptions, locations, parses } = session;
  if (names.isInternal(kind, name)) return session.internalRequests.message(bytes, at, end);
  if (statement !== undefined) {
    if (parses.isUnconfirmed(statement)) return session.waitDrained();
    const link = placement.forDescribe(statement);
    if (link === "wait") return session.waitDrained();
    const cached = statement.on.includes(link) ? undefined : descriptions.of(statement);
    if (cached !== undefined) return respond(session, cached);
    if (block.error !== undefined) return session.rejections.message(block.error);
    const target = { link, reason: statement.why, use: "none" } as const;
    if (
      link !== block.link &&
      session.transaction.isOpen &&
      !acquisition.acquire(target, undefined, "nothing")
    )
      return session.waitDrained();
    // An EXECUTE has the columns of its statement, and none on a node that lacks it.
    const { analysis, sql } = statement;
    if (
      analysis.statement.kind === "execute" &&
      !locations.prepareUsed(analysis, sql, "extended", link)
    )
      return session.waitDrained();
    return send(session, statement, link, bytes, at, end);
  }
  if (block.error !== undefined) return session.rejections.message(block.error);
  if (kind === "S") return describeBySql(session, name, at, end);
  if (portal === undefined || portal.isOpen === "no")
    return sendUnknown(session, "Describe", kind, name, at, end);
  if (portal.isLocal) return respond(session, noData);
  // The Bind of an earlier segment may fail, and the node may still have an older portal of this name.
  const isUnconfirmed = !portal.isComplete && portal.segment !== segment.number;
  if (isUnconfirmed && !responses.empty) return session.waitDrained();
  return send(session, portal, nodes.aliveOf(portal.links), bytes, at, end);
}

/** No Parse has made a statement of this name, but SQL's PREPARE may have. */
function describeBySql(
  session: ClientDescribesContext,
  name: string,
  at: number,
  end: number,
): boolean {
  const { block, names } = session;
  const { locations } = session;
  if (!session.responses.empty && names.mayBeReopened(name)) return session.waitDrained();
  if (locations.isOnNoNode(name)) {
    const cached = names.statements.bySql(name)?.descriptionWithoutColumns;
    if (cached !== undefined) return respond(session, cached);
    const isHandled = prepareSqlStatement(session, name);
    if (isHandled !== undefined) return isHandled;
  }
  const link = locations.preparedBySql(name);
  if (link === undefined) return sendUnknown(session, "Describe", "S", name, at, end);
  if (locations.hasChanged(name)) return locations.rejectChanged(name, name);

  // This node may be outside the aborted transaction, in which PostgreSQL rejects a Describe of a
  // statement that returns rows. Only such statements are prepared on standbys.
  if (session.transaction.rejectsStatements && link.status === IDLE)
    return session.rejections.message(transactionFailed);
  const use = link === block.link ? "none" : "alone";
  return sendUnknownTo(session, { link, reason: "prepared_statement", use }, "Describe", at, end);
}

function send(
  session: ClientDescribesContext,
  subject: Prepared | Portal,
  link: NodeLink,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const { nodes, observer, out, responses } = session;
  const { locations } = session;
  const isPortal = subject instanceof Portal;
  const statement = isPortal ? subject.statement : subject;
  const { analysis, name, shared } = statement;
  // PostgreSQL rejects a Describe of an EXECUTE whose result type has changed, after sending
  // ParameterDescription.
  const changed =
    analysis.statement.kind === "execute" ? locations.changedFor(analysis) : undefined;
  if (changed !== undefined) return locations.rejectChanged(changed, isPortal ? undefined : name);
  if (!nodes.mayFollow(link, analysis)) return session.waitDrained();
  // The node with the statement may be gone.
  const rejected = isPortal
    ? undefined
    : session.columnCheck.prepareOrReject(statement, link, true);
  if (rejected !== undefined) return rejected;
  link.joinSegment();
  observer?.toNode(link.id, "D message");
  const pending = responses.expect("Describe", link, subject);

  // Not cached for the unnamed statement, which is rarely reused after a Sync.
  if (name !== "" && (isPortal ? statement.columns : statement.description) === undefined)
    pending.collect = session.columnCheck.collector(statement, link, isPortal);
  if (isPortal || shared === undefined) out.forward(link, at, end);
  else out.substitute(link, renamed(bytes.subarray(at, end), 6, shared.name), end);
  return true;
}
