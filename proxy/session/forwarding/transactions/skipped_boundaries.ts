/** Finds the start or end of a transaction in messages that no server has received. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { beginsTransaction } from "../../../protocol/effects.ts";
import { cstringEnd, text } from "../../../protocol/messages.ts";
import { mayEnd } from "../../../protocol/transaction_ends.ts";
import type { SessionRouter } from "../../router/router.ts";
import { endOfMessage, peekStatement } from "../../statements/peek_statement.ts";

/** A longer query may be streamed or left unparsed. */
const LONG_QUERY_SIZE = 64 * 1024;

/** Prefixes that rule out the start or end of a transaction without decoding. */
const neitherBeginNorEnd = /^(?!be|st|co|en|ro|ab|pr)[a-z]/i;

/** Bytes searched for the first keyword of a query that may be too long to analyze. */
const FIRST_WORD_WITHIN = 4096;
const firstWordBegins = /^(?:\s|--[^\n]*\n|\/\*(?:[^*]|\*(?!\/))*\*\/)*(?:begin|start)\b/i;

/** `end` includes a query string that also begins a transaction. */
export function boundaryOf(analysis: StatementAnalysis): "begin" | "end" | undefined {
  if (mayEnd(analysis)) return "end";
  return beginsTransaction(analysis) ? "begin" : undefined;
}

/** For the first message, which may be incomplete. */
export function boundaryIn(bytes: Uint8Array, router: SessionRouter): "begin" | "end" | undefined {
  const end = endOfMessage(bytes, 0);
  const analysis =
    end > bytes.length ? undefined : peekStatement(router, bytes, 0, neitherBeginNorEnd)?.analysis;
  const boundary = analysis && boundaryOf(analysis);
  if (boundary !== undefined) return boundary;
  if (bytes[0] !== FRONTEND.Query || end <= LONG_QUERY_SIZE) return undefined;
  const start = text(bytes, HEADER_SIZE, Math.min(FIRST_WORD_WITHIN, bytes.length));
  return firstWordBegins.test(start) ? "begin" : undefined;
}

/** Like `boundaryIn`, for a message that is ignored after an error. */
export function skippedBoundaryIn(message: Uint8Array, router: SessionRouter) {
  // The Parse of the unnamed statement may have been skipped too, so that the session knows an older one.
  const bindsUnnamed =
    message[0] === FRONTEND.Bind && !message[cstringEnd(message, HEADER_SIZE, message.length) + 1];
  return bindsUnnamed ? undefined : boundaryIn(message, router);
}
