/** Fails a statement that a policy has rejected, as a server would, without acquiring a connection. */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended/extended.ts";
import type { SimpleQueries } from "../simple/simple_queries.ts";

/** Rejects the Query, Parse or Bind in `message`. Returns false if it must wait. */
export function rejectStatement(
  session: SessionContext,
  extended: Extended,
  queries: SimpleQueries,
  message: Uint8Array,
  error: Uint8Array,
): boolean {
  const { responses, segment, transaction } = session;
  // An earlier message may still fail, and this one is then skipped.
  if (!responses.empty) return session.waitDrained();
  const [type] = message;
  // A retry of the segment on another node would run this statement too.
  if (type !== FRONTEND.Query || segment.isOpen) session.retryBuffer.invalidate();
  extended.onMessageDropped();
  // A later Bind must not find the previous unnamed statement.
  if (type === FRONTEND.Query || (type === FRONTEND.Parse && message[5] === 0))
    extended.names.statements.delete("");
  if (type !== FRONTEND.Query) return segment.reject(error);
  // After a COMMIT without Sync, only the server knows the status for ReadyForQuery.
  if (segment.isOpen && transaction.isOpen && transaction.status === "I") {
    responses.toClient(error);
    segment.failQuery();
  } else queries.reject(error);
  return true;
}
