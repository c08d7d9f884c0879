/** The client's Close messages: one node responds, and any other with that name gets an internal Close. */

import { TARGET } from "../../../../core/wire/codes.ts";
import { closeComplete, cstringEnd, invalidString } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { Named } from "../../statements/client_names.ts";
import type { InternalRequests } from "../admit/internal_requests.ts";
import { respond } from "../admit/local_response.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import { sendClose, sendFlushOrSync } from "../queue/internal_sends.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";

type ClientClosesContext = Pick<
  SessionCore,
  | "ports"
  | "responses"
  | "out"
  | "names"
  | "observer"
  | "primaryLink"
  | "waitDrained"
  | "protocolViolation"
> & {
  readonly nodes: SessionNodes;
  readonly segment: Segment;
  readonly locations: StatementLocations;
  readonly reserved: ReservedNames;
  readonly internalRequests: InternalRequests;
};

/**
 * Returns false if the message must wait. In-flight messages may still create the name or fail to
 * close it. A Close is pipelined only to their nodes, so it still reaches every node with the name.
 */
export function handleClose(
  session: ClientClosesContext,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const target = session.names.named(bytes, at, end);
  if (target === undefined) return session.protocolViolation(invalidString);
  const { portal, name, kind } = target;
  const { nodes, ports, responses, segment } = session;
  if (session.names.isInternal(kind, name)) return session.internalRequests.message(bytes, at, end);
  const holders = holdersOf(session, target);
  if (holders.length === 0 && responses.empty && !responses.clientFull && isValid(bytes, at, end)) {
    session.names.resolve(session.names.close(kind, name), holders, "good");
    return respond(session, closeComplete);
  }
  // Only the active server knows whether an error skips the Close. Closing an unknown name is not
  // an error.
  const link = responses.nextToRespond ?? nodes.aliveOf(holders);
  const others = holders.filter((each) => each !== link);
  if ((others.length > 0 && !responses.empty) || !nodes.mayFollow(link))
    return session.waitDrained();
  // A WITH HOLD cursor may be what pins the connection.
  if (kind === "P" && portal === undefined && ports.leases?.state.stateLevel === "state")
    ports.leases.state.ranUnknown(link.id);
  for (const other of others) {
    sendClose(session, other, name, undefined, kind);
    sendFlushOrSync(session, other);
  }
  link.joinSegment();
  session.observer?.toNode(link.id, "C message");
  responses.expect("Close", link, session.names.close(kind, name, segment.number));
  session.out.forward(link, at, end);
  return true;
}

/** PostgreSQL rejects a Close with an invalid target type or trailing bytes. */
const isValid = (bytes: Uint8Array, at: number, end: number): boolean =>
  (bytes[at + 5] === TARGET.Statement || bytes[at + 5] === TARGET.Portal) &&
  cstringEnd(bytes, at + 6, end) === end - 1;

const linksAmong = (all: readonly (NodeLink | undefined)[], some: readonly NodeLink[]) =>
  all.filter((link) => link !== undefined && some.includes(link)) as NodeLink[];

/**
 * The nodes that may have the name. Unknown names go to the primary if the client holds a
 * connection to it. Shared statements stay open for other clients.
 */
function holdersOf(
  { locations, ports, primaryLink, reserved, responses }: ClientClosesContext,
  { statement, portal, name, kind }: Named,
): readonly NodeLink[] {
  const named = kind === "S" ? (statement?.named ?? locations.linksPreparedBySql(name)) : undefined;
  const known = named ? [...named, ...reserved.linksOf(name)] : (portal?.links ?? []);
  const holders = linksAmong(responses.links, known);
  if (holders.length > 0 || statement?.shared !== undefined) return holders;
  return ports.leases?.isFree(primaryLink.id) === true ? holders : [primaryLink];
}
