/**
 * A Query with BEGIN, SAVEPOINT, RELEASE or DISCARD ALL whose answer is known, unless a cancel request ends it. When the
 * client has sent its next statement too, pgpool gives that answer itself, and the nodes get both in one write.
 */
import { discardsAll } from "../../../core/sql/statement.ts";
import { encodeBackend, errorResponse } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { IDLE, IN_TRANSACTION } from "../due_response.ts";
import { isSavepoint } from "../effects.ts";
import { endOfText, text, WHOLE_SIZE_MAX } from "../messages.ts";
import { fieldOf, int32 } from "../server_frames.ts";
import { kindOf, opens, type StatementText } from "./batch_rules.ts";
import { Exchange } from "./exchange.ts";
import type { SegmentsHost } from "./segments_host.ts";

/** Such a text is valid in each encoding, and too short for a notice about a long name. It begins with its command tag. */
const plainText = /^(begin|start transaction|savepoint|release|discard all)\b[ -~]{0,53}$/i;

/** Returns false when the Query must be run as usual. */
export function answerEarly(session: SegmentsHost, query: StatementText, raw: Uint8Array): boolean {
  const { sql, facts } = query;
  const { group, ports } = session;
  const tag = isAnswerKnown(session, query) ? plainText.exec(sql)?.[1]?.toUpperCase() : undefined;
  const next = tag === undefined ? undefined : session.nextStatement;
  if (tag === undefined || next === undefined || !mayFollowEarly(query, next)) return false;
  if (discardsAll(facts.statement)) sendDiscard(session, raw);
  else group.sendEarly(sql, raw);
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
  // A single node would commit the next write by itself.
  if (discardsAll(statement))
    return group.status === IDLE && group.members.length > 1 && session.hasDefaultParameters;
  if (statement.kind !== "transaction") return false;
  // The ReadyForQuery of a DISCARD ALL would show the node without the transaction.
  if (!isSavepoint(facts)) return opens(facts, group) && !group.members.some(({ busy }) => busy);
  const { control } = statement;
  return (
    group.status === IN_TRANSACTION &&
    (control.kind !== "release" || runs.hasSavepoint(control.name))
  );
}

/** Whether `next` waits for all nodes before anything of it is committed, and may fail with the error of `first`. */
function mayFollowEarly(first: StatementText, next: StatementText): boolean {
  if (kindOf(next) !== "other") return true;
  if (discardsAll(first.facts.statement)) return next.facts.plainKind === "begin";
  return isSavepoint(next.facts) && !next.facts.multiStatement;
}

/** After an error the session ends, as the next statement has run with the former role and settings. */
function sendDiscard({ group, client }: SegmentsHost, query: Uint8Array): void {
  for (const replica of group.members) {
    const exchange = replica.ask(new Exchange("nothing"), query);
    exchange.onAnswered = () => {
      const { error, hasExecuted } = exchange;
      if (error === undefined || hasExecuted) return;
      const [code = "XX000", detail = ""] = [fieldOf(error, "C"), fieldOf(error, "M")];
      const message = `DISCARD ALL has failed on node ${replica.id}`;
      client.end(
        { kind: "broken", why: `${message}: ${detail}` },
        errorResponse({ severity: "FATAL", code, message, detail }),
      );
    };
  }
}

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
