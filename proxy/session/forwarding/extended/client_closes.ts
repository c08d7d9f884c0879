/** The client's Close messages: each goes to all nodes that have a statement or a portal of that name. */

import { TARGET } from "../../../../core/wire/codes.ts";
import { closeComplete, cstringEnd, invalidString } from "../../protocol/messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { ClientNames, Named } from "../../statements/client_names.ts";
import type { SessionContext } from "../context.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { InternalRequests } from "./internal_requests.ts";
import { pipelineAfterClose } from "./pipeline_starts.ts";
import { observe } from "./sync.ts";

interface ExtendedDeps {
  readonly names: ClientNames;
  readonly locations: StatementLocations;
  readonly reserved: ReservedNames;
  readonly internalRequests: InternalRequests;
}

/**
 * Returns false if the message must wait. In-flight messages may still create the name or fail to
 * close it. A Close is pipelined only to their nodes, so it still reaches every node with the name.
 */
export function handleClose(
  session: SessionContext,
  extended: ExtendedDeps,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const target = extended.names.named(bytes, at, end);
  if (target === undefined) return session.protocolViolation(invalidString);
  const { portal, name, kind } = target;
  const { nodes, ports, responses, segment } = session;
  if (extended.names.isInternal(kind, name))
    return extended.internalRequests.message(bytes, at, end);
  const holders = holdersOf(session, extended, target);
  if (holders.length === 0 && responses.empty && !responses.clientFull && isValid(bytes, at, end)) {
    extended.names.resolve(extended.names.close(kind, name), holders, "good");
    return extended.internalRequests.reply(closeComplete);
  }
  // Only the active server knows whether an error skips the Close. Closing an unknown name is not
  // an error.
  let links = holders.length > 0 ? holders : (responses.nextToRespond?.asList ?? nodes.primaryOnly);
  // The primary responds to all pipelined Closes, so that losing a standby cannot fail one before a
  // write.
  const followsCloses = responses.pipeline?.hasOnlyCloses === true;
  if (followsCloses) links = linksAmong(responses.links, [...links, nodes.primaryLink]);
  const main = nodes.mainOf(links);
  if (!followsCloses && !nodes.mayFollow(links, main, "nothing")) return session.waitDrained();
  if (main === nodes.primaryLink && bytes.length > end) pipelineAfterClose(session);
  // A WITH HOLD cursor may be what pins the connection.
  if (kind === "P" && portal === undefined && ports.leases?.state.stateLevel === "state")
    ports.leases.state.ranUnknown(main.id);
  segment.join(links);
  observe(session, links, "C message");
  responses.expect("Close", main, links, extended.names.close(kind, name, segment.number));
  session.out.forwardAll(links, at, end);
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
  { nodes, ports, responses }: SessionContext,
  { locations, reserved }: ExtendedDeps,
  { statement, portal, name, kind }: Named,
): readonly NodeLink[] {
  const named = kind === "S" ? (statement?.named ?? locations.preparedBySql(name)) : undefined;
  const known = named ? [...named, ...reserved.linksOf(name)] : (portal?.links ?? []);
  const holders = linksAmong(responses.links, known);
  if (holders.length > 0 || statement?.shared !== undefined) return holders;
  return ports.leases?.isFree(nodes.primaryLink.id) === true ? holders : nodes.primaryOnly;
}
