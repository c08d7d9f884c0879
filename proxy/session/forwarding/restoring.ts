/**
 * Restores the client's startup parameters after a statement resets them on a pooled connection.
 * Nothing waits for this, and the intermediate values are not reported to the client.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { areEqual } from "../../../core/wire/compare.ts";
import type { SessionContext } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { queryMessage } from "../protocol/messages.ts";
import { runAnew, runAnewKinds } from "../protocol/own_messages.ts";

/** Marks the responses to the internal SETs. */
class Restoring {
  readonly #reports: ReadonlyMap<string, Uint8Array>;
  readonly #told = new Set<string>();

  constructor(reports: ReadonlyMap<string, Uint8Array>) {
    this.#reports = reports;
  }

  /**
   * The replacement for this ParameterStatus. `before` is the server's previous one for this name.
   */
  reportFor(name: string, frame: Uint8Array, before = frame): Uint8Array | undefined {
    const report = this.#reports.get(name);
    if (report === undefined) return frame.slice();
    if (this.#told.has(name)) return undefined;
    this.#told.add(name);
    return areEqual(report, before) ? undefined : report;
  }
}

/**
 * What ends the statement's request: its Query, a Sync right after its Execute, or a later message.
 */
type Ending = "query" | "sync" | "later";

/** Must be called when a statement was sent to `links` to be executed. */
export function restoreBehind(
  { nodes, out, ports, primaryLink, replies }: SessionContext,
  facts: StatementFacts,
  links: readonly NodeLink[],
  ending: Ending,
): void {
  if (facts.settingChanges.length === 0) return;
  const restoration = ports.leases?.restorationAfter(facts);
  if (restoration === undefined) return;
  const { onPrimary, onStandbys, reports } = restoration;
  const restoring = new Restoring(reports);
  const main = nodes.mainOf(links);
  // DISCARD ALL has committed, so no later statement of its segment may undo the SETs.
  const commit = ending === "later" && discardsAll(facts.statement) ? ["COMMIT"] : [];
  if (ending === "query") replies.expect("Query", main, links, restoring).shows = "nothing";
  else {
    // After an error the server skips the rest of the client's segment, so the client must get it.
    for (const kind of [...onPrimary, ...commit].flatMap(() => runAnewKinds))
      replies.expect(kind, main, links, restoring).shows = "errors";
  }
  for (const link of links) {
    const texts = [...(link === primaryLink ? onPrimary : onStandbys), ...commit];
    const messages = ending === "query" ? [queryMessage(texts.join("; "))] : texts.map(runAnew);
    out.send(link, Buffer.concat(messages));
  }
}

/**
 * Handles a ParameterStatus from the primary before the connection stores it. Returns whether it is
 * forwarded, replaced or hidden.
 */
export function handleReport(
  { ports, primaryLink: { id, queue }, replies }: SessionContext,
  name: string,
  frame: Uint8Array,
): "passed" | "replaced" | "hidden" {
  if (queue.at(0)?.failed === true) return "passed"; // nothing was reset
  const subjects = [queue.at(0)?.subject, queue.at(1)?.subject];
  const restoring = subjects.find((subject) => subject instanceof Restoring);
  if (restoring === undefined) return "passed";
  const report = restoring.reportFor(name, frame, ports.leases?.reportOf(id, name));
  if (report === undefined) return "hidden";
  replies.aside(report);
  return "replaced";
}
