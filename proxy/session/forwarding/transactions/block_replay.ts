/** The internal messages that open a block on a server, and that roll it back there. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { isSavepoint } from "../../../protocol/effects.ts";
import { queryMessage } from "../../../protocol/messages.ts";
import { concatenated } from "../../../protocol/partial_frame.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { IDLE, IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import type { BlockLog } from "../../../transaction/block_log.ts";
import { expectResponses } from "../queue/internal_sends.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { MOVE, REPLAY } from "../queue/subjects.ts";
import { readOnlyBegin } from "./replay_messages.ts";

export type BlockReplayContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "names" | "observer"
>;

/**
 * What follows the replay. `segment` and `query`: the client's message, with no Sync between them, so
 * that the server skips it if the replay fails. `nothing`: the client's message waits for the result.
 */
export type Follower = "segment" | "query" | "nothing";

const rollbackMessage = queryMessage("ROLLBACK");
const followed = { subject: REPLAY, visibility: "errors" } as const;
const awaited = { subject: REPLAY } as const;

export function sendReplay(
  session: BlockReplayContext,
  link: NodeLink,
  log: BlockLog,
  { isReadOnly, isFollowed }: { readonly isReadOnly: boolean; readonly isFollowed: boolean },
): void {
  const { names, observer, out, ports, router } = session;
  const begin = isReadOnly ? readOnlyBegin(router.transaction.isolation) : log.beginMessages;
  const entries = [{ ...log.begin, messages: begin }, ...log.entries];
  for (const { sql, analysis, messages } of entries) {
    const reason = analysis.statement.kind === "transaction" ? analysis.reason : "session_setting";
    // The pool must see each statement before it is recorded, as for the client's own.
    if (analysis !== log.begin.analysis) ports.leases?.beforeStatement(analysis, sql, false);
    observer?.toNode(link.id, sql);
    ports.recorder.sent(link, "Execute", sql, analysis, reason);
    expectReplayed(session, link, messages, isFollowed);
  }
  if (log.needsPrimary) {
    link.uninspected = "uncommitted";
    router.onSettingsUnknown();
  }
  names.statements.parsed("")?.evictFrom(link);
  const messages = concatenated(entries.map((entry) => entry.messages));
  if (isFollowed) out.sendReplay(link, messages, entries.length);
  else out.send(link, messages);
}

/** Queues the responses to one replayed statement. */
export function expectReplayed(
  session: Pick<BlockReplayContext, "responses">,
  link: NodeLink,
  messages: Uint8Array,
  isFollowed: boolean,
): void {
  expectResponses(session, link, messages, isFollowed ? followed : awaited);
  link.assumeStatus(IN_TRANSACTION);
}

/** Requires that the server's segment has ended. */
export function sendRollback(session: BlockReplayContext, link: NodeLink): void {
  const { names, observer, out, responses } = session;
  if (!link.lost) {
    observer?.toNode(link.id, "ROLLBACK");
    responses.expectInternal("Query", link, MOVE);
    out.sendRollback(link, rollbackMessage);
    names.statements.parsed("")?.evictFrom(link);
  }
  link.assumeStatus(IDLE);
}

/** Whether nothing before this statement's message would end the replay's segment. */
export function mayFollowReplay(analysis: StatementAnalysis): boolean {
  const { kind } = analysis.statement;
  if (analysis.multiStatement) return false;
  return (
    kind === "select" ||
    kind === "write" ||
    kind === "set" ||
    kind === "show" ||
    kind === "other" ||
    isSavepoint(analysis)
  );
}
