/** The client's Close messages: each goes to all nodes that have a statement or a portal of that name. */

import type { SessionContext } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { closeComplete, endOfText, noEndOfText } from "../protocol/messages.ts";
import type { ClientNames, Named } from "../statements/client_names.ts";
import type { OwnRequests } from "./own_requests.ts";
import { pipelineBehindClose } from "./pipeline_starts.ts";
import type { ReservedNames } from "./prepared/reserved_names.ts";
import type { StatementPlaces } from "./prepared/statement_places.ts";
import { observe } from "./sync.ts";

/** The parts of the extended protocol that a Close needs. */
interface Parts {
  readonly names: ClientNames;
  readonly places: StatementPlaces;
  readonly reserved: ReservedNames;
  readonly ownRequests: OwnRequests;
}

/**
 * Returns false when the message must wait. Messages under way may still make the name, or turn out not to close it.
 * The Close then follows them only to their own nodes, so it reaches all that have the name.
 */
export function handleClose(
  session: SessionContext,
  extended: Parts,
  bytes: Uint8Array,
  at: number,
  end: number,
): boolean {
  const target = extended.names.named(bytes, at, end);
  if (target === undefined) return session.violation(noEndOfText);
  const { portal, name, kind } = target;
  const { nodes, ports, replies, segment } = session;
  if (extended.names.owns(kind, name)) return extended.ownRequests.message(bytes, at, end);
  const holders = holdersOf(session, extended, target);
  if (holders.length === 0 && replies.empty && !replies.clientFull && isValid(bytes, at, end)) {
    extended.names.settled(extended.names.close(kind, name), holders, "good");
    return extended.ownRequests.answer(closeComplete);
  }
  // A server that is at work knows whether an error makes it skip the Close. It accepts a name that it does not have.
  let links = holders.length > 0 ? holders : (replies.nextToAnswer?.alone ?? nodes.write);
  // The primary answers all Closes of a pipeline, so that the loss of a standby fails none in front of a write.
  const followsCloses = replies.pipeline?.hasOnlyCloses === true;
  if (followsCloses) links = linksAmong(replies.links, [...links, nodes.primaryLink]);
  const main = nodes.mainOf(links);
  if (!followsCloses && !nodes.mayFollow(links, main, "nothing")) return session.waitDrained();
  if (main === nodes.primaryLink && bytes.length > end) pipelineBehindClose(session);
  // A cursor WITH HOLD may be the reason why the client keeps a shared connection.
  if (kind === "P" && portal === undefined && ports.leases?.left === "state")
    ports.leases.ranUnknown(main.id);
  segment.join(links);
  observe(session, links, "C message");
  replies.expect("Close", main, links, extended.names.close(kind, name, segment.number));
  session.out.passAll(links, at, end);
  return true;
}

/** A server refuses a Close of something else than a statement or portal, or with bytes behind the name. */
const isValid = (bytes: Uint8Array, at: number, end: number): boolean =>
  (bytes[at + 5] === 0x53 || bytes[at + 5] === 0x50) && endOfText(bytes, at + 6, end) === end - 1;

const linksAmong = (all: readonly (NodeLink | undefined)[], some: readonly NodeLink[]) =>
  all.filter((link) => link !== undefined && some.includes(link)) as NodeLink[];

/**
 * The nodes that may have the name. The primary stands for those that pgpool does not know of, unless the client has no
 * connection to it. A shared statement stays on its servers, as other clients may use it.
 */
function holdersOf(
  { nodes, ports, replies }: SessionContext,
  { places, reserved }: Parts,
  { statement, portal, name, kind }: Named,
): readonly NodeLink[] {
  const named = kind === "S" ? (statement?.named ?? places.preparedBySql(name)) : undefined;
  const known = named ? [...named, ...reserved.linksOf(name)] : (portal?.links ?? []);
  const holders = linksAmong(replies.links, known);
  if (holders.length > 0 || statement?.shared !== undefined) return holders;
  return ports.leases?.isFree(nodes.primaryLink.id) === true ? holders : nodes.write;
}
