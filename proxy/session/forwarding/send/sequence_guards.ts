/** Keeps currval() and lastval() from returning a value that another client left on a pooled connection. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { closeAndRun, closeAndRunKinds } from "../../protocol/internal_messages.ts";
import { queryMessage } from "../../protocol/messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type SequenceGuardContext = Pick<SessionCore, "ports" | "responses" | "out">;

/** Must be called before a Query or Execute is recorded and sent. */
export function sendSequenceGuard(
  { ports, responses, out }: SequenceGuardContext,
  link: NodeLink,
  analysis: StatementAnalysis,
  sql: string,
): void {
  const guard = ports.leases?.sequenceGuardOf?.(link, analysis, sql);
  if (guard === undefined) return;
  if (!link.inSegment) {
    responses.expectInternal("Query", link).onSuccess = guard.onSuccess;
    out.send(link, queryMessage(guard.sql));
    return;
  }
  // After an error the server skips the rest of the client's segment, so the client must get it.
  for (const kind of closeAndRunKinds) {
    const pending = responses.expectInternal(kind, link, undefined, "errors");
    if (kind === "Execute") pending.onSuccess = guard.onSuccess;
  }
  out.send(link, closeAndRun(guard.sql));
}
