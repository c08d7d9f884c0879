/** Keeps currval() and lastval() from returning a value that another client left on a pooled connection. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { closeAndRun } from "../../../protocol/internal_messages.ts";
import { queryMessage } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { sendInternal } from "../queue/internal_sends.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type SequenceGuardContext = Pick<SessionCore, "ports" | "responses" | "out">;

/** Must be called before a Query or Execute is recorded and sent. */
export function sendSequenceGuard(
  session: SequenceGuardContext,
  link: NodeLink,
  analysis: StatementAnalysis,
  sql: string,
): void {
  const guard = session.ports.leases?.sequenceGuardOf?.(link, analysis, sql);
  if (guard === undefined) return;
  const { onSuccess } = guard;
  if (link.inSegment)
    sendInternal(session, link, closeAndRun(guard.sql), { visibility: "errors", onSuccess });
  else sendInternal(session, link, queryMessage(guard.sql), { onSuccess });
}
