/** Finds transaction boundaries in messages that no server has received. */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { isSavepoint } from "../../protocol/effects.ts";
import { cstringEnd, text } from "../../protocol/messages.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { endOfMessage, peekStatement } from "../../statements/peek_statement.ts";

/** A longer query may be streamed or left unparsed. */
const LONG_QUERY_SIZE = 64 * 1024;

/** Prefixes that rule out the start or end of a transaction without decoding. */
const neitherBeginNorEnd = /^(?!be|st|co|en|ro|ab|pr)[a-z]/i;

/** Bytes searched for the first keyword of a query that may be too long to analyse. */
const FIRST_WORD_WITHIN = 4096;
const firstWordBegins = /^(?:\s|--[^\n]*\n|\/\*(?:[^*]|\*(?!\/))*\*\/)*(?:begin|start)\b/i;

/**
 * `bytes` begin with the messages of a BEGIN. Whether a write, a SET or a savepoint follows it, and another statement
 * follows that.
 */
export function startsPrimaryPipeline(bytes: Uint8Array, router: SessionRouter): boolean {
  const ends: number[] = [];
  for (let at = 0; at + 5 <= bytes.length && ends.length < 3; at = endOfMessage(bytes, at)) {
    const runs = bytes[at] === FRONTEND.Query || bytes[at] === FRONTEND.Execute;
    if (runs) ends.push(endOfMessage(bytes, at));
  }
  const [afterBegin = 0, , third] = ends;
  if (third === undefined) return false;
  const next = bytes[afterBegin] === FRONTEND.Sync ? endOfMessage(bytes, afterBegin) : afterBegin;
  const analysis = peekStatement(router, bytes, next)?.analysis;
  const kind = analysis?.statement.kind;
  return analysis !== undefined && (kind === "write" || kind === "set" || isSavepoint(analysis));
}

/** Analyses a skipped message that might have begun or ended a transaction. */
export function skippedIn(
  message: Uint8Array,
  router: SessionRouter,
  names: ClientNames,
): StatementAnalysis | undefined {
  const [type] = message;
  // The Parse of the unnamed statement may have been skipped too, so that the session knows an older one.
  const bindsNamed = type === FRONTEND.Bind && message[cstringEnd(message, 5, message.length) + 1];
  if (!bindsNamed && type !== FRONTEND.Parse && type !== FRONTEND.Query) return undefined;
  return boundaryIn(message, router, names);
}

export const isLongBegin = (bytes: Uint8Array): boolean =>
  bytes[0] === FRONTEND.Query &&
  endOfMessage(bytes, 0) > LONG_QUERY_SIZE &&
  firstWordBegins.test(text(bytes, 5, Math.min(FIRST_WORD_WITHIN, bytes.length)));

/** Analyses the first message, unless it clearly neither begins nor ends a transaction. */
export function boundaryIn(
  bytes: Uint8Array,
  router: SessionRouter,
  names: ClientNames,
): StatementAnalysis | undefined {
  const end = endOfMessage(bytes, 0);
  if (end > bytes.length) return undefined;
  if (bytes[0] === FRONTEND.Describe) {
    const { statement, portal } = names.named(bytes, 0, end) ?? {};
    return (statement ?? portal?.statement)?.analysis;
  }
  if (bytes[0] !== FRONTEND.Execute)
    return peekStatement(router, bytes, 0, neitherBeginNorEnd)?.analysis;
  const to = cstringEnd(bytes, 5, end);
  return to < 0 ? undefined : names.portals.get(text(bytes, 5, to))?.statement.analysis;
}
