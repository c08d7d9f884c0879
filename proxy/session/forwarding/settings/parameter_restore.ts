/**
 * Restores the client's startup parameters after a statement resets them on a pooled connection.
 * Nothing waits for this, and the intermediate values are not reported to the client.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { closeAndRun, closeAndRunKinds } from "../../protocol/internal_messages.ts";
import { queryMessage } from "../../protocol/messages.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { SessionContext } from "../context.ts";
import { ParameterRestore } from "../responses/subjects.ts";

/**
 * What ends the statement's request: its Query, a Sync right after its Execute, or a later message.
 */
type Ending = "query" | "sync" | "later";

/** Must be called when a statement was sent to `links` to be executed. */
export function restoreParameters(
  { nodes, out, ports, primaryLink, responses }: SessionContext,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
  ending: Ending,
): void {
  if (analysis.settingChanges.length === 0) return;
  const restoration = ports.leases?.state.restorationAfter(analysis);
  if (restoration === undefined) return;
  const { onPrimary, onStandbys, reports } = restoration;
  const restore = new ParameterRestore(reports);
  const main = nodes.mainOf(links);
  // DISCARD ALL has committed, so no later statement of its segment may undo the SETs.
  const commit = ending === "later" && discardsAll(analysis.statement) ? ["COMMIT"] : [];
  if (ending === "query") responses.expect("Query", main, links, restore, "nothing");
  else {
    // After an error the server skips the rest of the client's segment, so the client must get it.
    for (const kind of [...onPrimary, ...commit].flatMap(() => closeAndRunKinds))
      responses.expect(kind, main, links, restore, "errors");
  }
  for (const link of links) {
    const statements = [...(link === primaryLink ? onPrimary : onStandbys), ...commit];
    const messages =
      ending === "query" ? [queryMessage(statements.join("; "))] : statements.map(closeAndRun);
    out.send(link, Buffer.concat(messages));
  }
}

/**
 * Handles a ParameterStatus from the primary before the connection stores it. Returns whether it is
 * forwarded, replaced or hidden.
 */
export function handleParameterStatus(
  { ports, primaryLink: { id, queue }, responses }: SessionContext,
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
