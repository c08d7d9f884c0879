/**
 * A Query with BEGIN, SAVEPOINT or RELEASE whose answer is known, unless a cancel request ends it. When the
 * client has sent its next statement too, pgpool gives that answer itself, and the nodes get both in one write.
 */

import { encodeBackend } from "../../../core/wire/backend.ts";
import { IN_TRANSACTION } from "../protocol/due_response.ts";
import { isSavepoint } from "../protocol/effects.ts";
import type { StatementText } from "../statements/statement_ahead.ts";
import { kindOf, opens } from "./extended/batch_rules.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";

/** Such a text is valid in each encoding, and too short for a notice about a long name. It begins with its command tag. */
const plainText = /^(begin|start transaction|savepoint|release)\b[ -~]{0,53}$/i;

/** Returns false when the Query must be run as usual. */
export function answerEarly(session: SegmentsHost, query: StatementText, raw: Uint8Array): boolean {
  const { sql, facts } = query;
  const { group, ports } = session;
  const tag = isAnswerKnown(session, query) ? plainText.exec(sql)?.[1]?.toUpperCase() : undefined;
  const next = tag === undefined ? undefined : session.nextStatement;
  if (tag === undefined || next === undefined || !mayFollowEarly(next)) return false;
  group.sendEarly(sql, raw);
  for (const replica of group.members) ports.notes.sent(replica, "", sql, facts, "replicated");
  session.runs.noteRun(query, false);
  session.ready(encodeBackend({ kind: "CommandComplete", tag }));
  session.queryDone(facts, false, group.members);
  return true;
}

function isAnswerKnown(session: SegmentsHost, { facts }: StatementText): boolean {
  const { statement, multiStatement } = facts;
  const { group, runs } = session;
  if (multiStatement || group.internal || group.ownError() !== undefined) return false;
  if (statement.kind !== "transaction") return false;
  // A ReadyForQuery that is still due would show the node without the transaction.
  if (!isSavepoint(facts)) return opens(facts, group) && !group.members.some(({ busy }) => busy);
  const { control } = statement;
  return (
    group.status === IN_TRANSACTION &&
    (control.kind !== "release" || runs.hasSavepoint(control.name))
  );
}

/** Whether the statement waits for all nodes before anything of it is committed, and may fail with the error of the Query. */
const mayFollowEarly = (next: StatementText): boolean =>
  kindOf(next) !== "other" || (isSavepoint(next.facts) && !next.facts.multiStatement);
