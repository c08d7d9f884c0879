/** Peeks at the statement of a message that was received but not yet handled. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { TEXT_LENGTH_MAX } from "../../parser/parser.ts";
import { BUFFERED_SIZE_MAX, cstringEnd, text } from "../../protocol/messages.ts";
import { int32 } from "../../protocol/server_frames.ts";
import type { StatementText } from "../../protocol/statement_text.ts";

/** The parts of `SessionRouter` that are used here. */
interface Analyzer {
  readonly statements: { parsed(name: string): StatementText | undefined };
  decodeSql(bytes: Uint8Array, from: number, to: number): string;
  analysis(sql: string): StatementAnalysis;
}

/** The session has not checked the length yet. */
export const endOfMessage = (bytes: Uint8Array, at: number): number =>
  at + 1 + Math.max(4, int32(bytes, at + 1));

/**
 * The statement of the Query, Parse or Bind at `at`. SQL whose first two characters match `ignored`
 * is not analyzed.
 */
export function peekStatement(
  router: Analyzer,
  bytes: Uint8Array,
  at: number,
  ignored?: RegExp,
): StatementText | undefined {
  const type = bytes[at];
  const end = endOfMessage(bytes, at);
  // Parse starts with the statement name, and Bind with the portal name.
  const hasName = type === FRONTEND.Parse || type === FRONTEND.Bind;
  if (!hasName && type !== FRONTEND.Query) return undefined;
  const from = hasName ? cstringEnd(bytes, at + HEADER_SIZE, end) + 1 : at + HEADER_SIZE;
  const to = cstringEnd(bytes, from, end);
  if (to < 0 || end - at > BUFFERED_SIZE_MAX) return undefined;
  if (type === FRONTEND.Bind) return router.statements.parsed(text(bytes, from, to));
  if (ignored?.test(text(bytes, from, Math.min(from + 2, to)))) return undefined;
  const sql = router.decodeSql(bytes, from, to);
  return { sql, analysis: router.analysis(sql) };
}

export interface PrefixAnalyzer extends Analyzer {
  decodePrefix(bytes: Uint8Array, from: number, to: number): string;
  analyzePrefix(prefix: string): StatementAnalysis;
}

/**
 * Like `peekStatement`, for a message of any size that may be incomplete. As in the statement
 * statistics, long SQL is represented by its prefix.
 */
export function peekAnyStatement(
  router: PrefixAnalyzer,
  message: Uint8Array,
): StatementText | undefined {
  const [type] = message;
  const size = endOfMessage(message, 0);
  if (size - HEADER_SIZE <= TEXT_LENGTH_MAX && size <= message.length)
    return peekStatement(router, message, 0);
  const end = Math.min(size, message.length);
  const hasName = type === FRONTEND.Parse || type === FRONTEND.Bind;
  const from = hasName ? cstringEnd(message, HEADER_SIZE, end) + 1 : HEADER_SIZE;
  if (from === 0 || (!hasName && type !== FRONTEND.Query)) return undefined;
  if (type === FRONTEND.Bind) {
    const to = cstringEnd(message, from, end);
    return to < 0 ? undefined : router.statements.parsed(text(message, from, to));
  }
  const sql = router.decodePrefix(message, from, end);
  return { sql, analysis: router.analyzePrefix(sql) };
}

/** The first two letters of SQL that is no BEGIN or START. */
export const notBegin = /^(?!be|st)[a-z]/i;
