/** Offers a request that is sent as a whole to `auto_prepare`. */

import type { SessionPorts } from "../../handler/ports.ts";
import { IDLE, IN_TRANSACTION, type NodeLink } from "../../protocol/pending_response.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";

/** For a link with no pending response. Undefined if its state is unknown, or it would fail. */
export function requestStartOn(link: NodeLink): RequestStart | undefined {
  if (!link.hasReadAll || link.connection !== "open" || link.skipping) return undefined;
  if (link.status === IDLE) return "idle";
  return link.status === IN_TRANSACTION ? "block" : undefined;
}

/** Call directly before sending `request`. Returns whether it runs as a shared statement. */
export function autoPrepare(
  { statements }: SessionPorts,
  link: NodeLink,
  request: Uint8Array,
  start: RequestStart | undefined,
): boolean {
  if (start === undefined || statements?.auto?.prepareRequest(link, request, start) !== true)
    return false;
  link.hasAutoPrepared = true;
  return true;
}
