/**
 * Restores the client's startup parameters after a statement resets them on a pooled connection.
 * Nothing waits for this, and the intermediate values are not reported to the client.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { closeAndRun } from "../../../protocol/internal_messages.ts";
import { queryMessage } from "../../../protocol/messages.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { sendInternal } from "../queue/internal_sends.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { ParameterRestore } from "../queue/subjects.ts";

export type ParameterRestoreContext = Pick<
  SessionCore,
  "ports" | "primaryLink" | "responses" | "out"
>;

/**
 * What ends the statement's request: its Query, a Sync right after its Execute, or a later message.
 */
type Ending = "query" | "sync" | "later";

/** Must be called when a statement was sent to `link` to be executed. */
export function restoreParameters(
  session: ParameterRestoreContext,
  analysis: StatementAnalysis,
  link: NodeLink,
  ending: Ending,
): void {
  if (analysis.settingChanges.length === 0) return;
  const restoration = session.ports.leases?.state.restorationAfter(analysis);
  if (restoration === undefined) return;
  const subject = new ParameterRestore(restoration.reports);
  if (ending === "query") {
    sendInternal(session, link, queryMessage(restoration.statements.join("; ")), { subject });
    return;
  }
  // DISCARD ALL has committed, so no later statement of its segment may undo the SETs.
  const commit = ending === "later" && discardsAll(analysis.statement) ? ["COMMIT"] : [];
  const messages = Buffer.concat([...restoration.statements, ...commit].map(closeAndRun));
  sendInternal(session, link, messages, { subject, visibility: "errors" });
}

/**
 * Handles a ParameterStatus from the primary before the connection stores it. Returns whether it is
 * forwarded, replaced or hidden.
 */
export function handleParameterStatus(
  { ports, primaryLink: { id, queue }, responses }: ParameterRestoreContext,
  name: string,
  frame: Uint8Array,
): "passed" | "replaced" | "hidden" {
  if (queue.at(0)?.failed === true) return "passed"; // nothing was reset
  const subjects = [queue.at(0)?.subject, queue.at(1)?.subject];
  const restore = subjects.find((subject) => subject instanceof ParameterRestore);
  if (restore === undefined) return "passed";
  const report = restore.reportFor(name, frame, ports.leases?.state.parameterStatusOf(id, name));
  if (report === undefined) return "hidden";
  responses.sendAsync(report);
  return "replaced";
}
