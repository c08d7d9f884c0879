/**
 * The response to a BEGIN, SAVEPOINT or RELEASE Query is predictable unless it is cancelled. If the
 * client has pipelined its next statement, pgpool synthesizes the response and sends both to the
 * nodes in one write.
 */

import { encodeBackend } from "../../../core/wire/backend.ts";
import { isSavepoint } from "../../protocol/effects.ts";
import { IN_TRANSACTION } from "../../protocol/pending_response.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { kindOf, opensTransaction } from "./extended/batch_rules.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";

/**
 * Matching SQL is valid in every encoding, too short for an identifier truncation notice, and
 * starts with its command tag.
 */
const simpleCommand = /^(begin|start transaction|savepoint|release)\b[ -~]{0,53}$/i;

/** Returns false when the Query must be run as usual. */
export function respondEarly(
  session: SegmentsHost,
  query: StatementText,
  raw: Uint8Array,
): boolean {
  const { sql, analysis } = query;
  const { group, ports } = session;
  const tag = isResponseKnown(session, query)
    ? simpleCommand.exec(sql)?.[1]?.toUpperCase()
    : undefined;
  const next = tag === undefined ? undefined : session.nextStatement;
  if (tag === undefined || next === undefined || !mayFollowEarly(next)) return false;
  group.sendEarly(sql, raw);
  for (const replica of group.members)
    ports.recorder.sent(replica, "", sql, analysis, "replicated");
  session.executor.recordExecuted(query, false);
  session.ready(encodeBackend({ kind: "CommandComplete", tag }));
  session.onQueryDone(analysis, false, group.members);
  return true;
}

function isResponseKnown(session: SegmentsHost, { analysis }: StatementText): boolean {
  const { statement, multiStatement } = analysis;
  const { group, executor } = session;
  if (multiStatement || group.internal || group.internalError() !== undefined) return false;
  if (statement.kind !== "transaction") return false;
  // A pending ReadyForQuery would report the node as outside the transaction.
  if (!isSavepoint(analysis))
    return opensTransaction(analysis, group) && !group.members.some(({ busy }) => busy);
  const { control } = statement;
  return (
    group.status === IN_TRANSACTION &&
    (control.kind !== "release" || executor.hasSavepoint(control.name))
  );
}

/**
 * Whether the statement commits nothing until all nodes respond, so it can still fail with the
 * earlier Query's error.
 */
const mayFollowEarly = (next: StatementText): boolean =>
  kindOf(next) !== "other" || (isSavepoint(next.analysis) && !next.analysis.multiStatement);
