/**
 * A Query with BEGIN, SAVEPOINT or RELEASE whose answer is known, unless a cancel request ends it. When the
 * client has sent its next statement too, pgpool gives that answer itself, and the nodes get both in one write.
 */
import { encodeBackend } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { IN_TRANSACTION } from "../due_response.ts";
import { isSavepoint } from "../effects.ts";
import { endOfText, text, WHOLE_SIZE_MAX } from "../messages.ts";
import { int32 } from "../server_frames.ts";
import { kindOf, opens, type StatementText } from "./batch_rules.ts";
import type { SegmentsHost } from "./segments_host.ts";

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

/** The statement of the whole message at `at`, if that is a Query, a Parse or a Bind. */
export function statementAt(
  { router, names }: SegmentsHost,
  bytes: Uint8Array,
  at: number,
): StatementText | undefined {
  const type = bytes[at];
  const end = at + 1 + int32(bytes, at + 1);
  const from =
    type === FRONTEND.Query ? at + HEADER_SIZE : endOfText(bytes, at + HEADER_SIZE, end) + 1;
  const to = from === 0 || end - at > WHOLE_SIZE_MAX ? -1 : endOfText(bytes, from, end);
  if (to < 0) return undefined;
  if (type === FRONTEND.Bind) return names.statements.parsed(text(bytes, from, to));
  if (type !== FRONTEND.Query && type !== FRONTEND.Parse) return undefined;
  const sql = router.sqlIn(bytes, from, to);
  return { sql, facts: router.facts(sql) };
}
