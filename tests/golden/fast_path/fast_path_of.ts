/** Gives tests access to the fast path, which `Session` does not expose. */
import { ForwardedRequests } from "../../../proxy/session/forwarding/forwarded_requests.ts";
import type { Session } from "../../../proxy/session/session.ts";

export const fastPathOf = (session: Session | undefined) =>
  session?.requests instanceof ForwardedRequests ? session.requests.fastPath : undefined;

/** Makes the next request take the general path. */
export function leaveFastPath({ requests }: Session): void {
  requests.catchUp(); // a request may be waiting for a connection
  if (requests instanceof ForwardedRequests) requests.fastPath = undefined;
}
