/**
 * Detects a BEGIN that is rejected while waiting for a connection, or skipped after a server is
 * lost. Drivers do not expect BEGIN to fail, and the requests they pipeline after it would be
 * autocommitted.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { WaitingBegin } from "../handler/client_stream.ts";
import { beginsTransaction, isSavepoint } from "../protocol/effects.ts";
import { cstringEnd, text } from "../protocol/messages.ts";
import type { SessionRouter } from "../routing/router.ts";
import type { ClientNames } from "../statements/client_names.ts";
import { endOfMessage, peekStatement } from "../statements/peek_statement.ts";

/** A request beyond these limits counts as followed, as the session stops reading. */
const REQUEST_SIZE_MAX = 64 * 1024;
const CHUNKS_MAX = 64;

/** Prefixes that rule out BEGIN and START TRANSACTION without decoding. */
const otherCommand = /^(?!be|st)[a-z]/i;
/** Also rules out COMMIT, END, ROLLBACK, ABORT and PREPARE TRANSACTION. */
const neitherBeginNorEnd = /^(?!be|st|co|en|ro|ab|pr)[a-z]/i;

/** Bytes searched for the first keyword of a query that may be too long to analyse. */
const FIRST_WORD_WITHIN = 4096;
const firstWordBegins = /^(?:\s|--[^\n]*\n|\/\*(?:[^*]|\*(?!\/))*\*\/)*(?:begin|start)\b/i;

/** `chunks` begin with the message that waits. */
export function beginIn(
  chunks: readonly Uint8Array[],
  router: SessionRouter,
  names: ClientNames,
): WaitingBegin {
  const bytes = (chunks.length === 1 && chunks[0]) || Buffer.concat(chunks);
  const first = skipCloses(bytes);
  if (isLongBegin(first)) return "followed";
  const analysis = firstStatementIn(first, router, names);
  if (analysis === undefined || !beginsTransaction(analysis)) return "none";
  if (bytes.length > REQUEST_SIZE_MAX || chunks.length > CHUNKS_MAX) return "followed";
  for (let at = 0; at + 5 <= bytes.length; ) {
    const endsRequest = bytes[at] === FRONTEND.Query || bytes[at] === FRONTEND.Sync;
    at = endOfMessage(bytes, at);
    if (endsRequest && at < bytes.length) return "followed";
  }
  return "alone";
}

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
  return firstStatementIn(message, router, names, neitherBeginNorEnd);
}

function skipCloses(bytes: Uint8Array): Uint8Array {
  let at = 0;
  while (bytes[at] === FRONTEND.Close) at = endOfMessage(bytes, at);
  return at === 0 ? bytes : bytes.subarray(at);
}

const isLongBegin = (bytes: Uint8Array): boolean =>
  bytes[0] === FRONTEND.Query &&
  endOfMessage(bytes, 0) > REQUEST_SIZE_MAX &&
  firstWordBegins.test(text(bytes, 5, Math.min(FIRST_WORD_WITHIN, bytes.length)));

function firstStatementIn(
  bytes: Uint8Array,
  router: SessionRouter,
  names: ClientNames,
  ignored = otherCommand,
): StatementAnalysis | undefined {
  const end = endOfMessage(bytes, 0);
  if (end > bytes.length) return undefined;
  if (bytes[0] === FRONTEND.Describe) {
    const { statement, portal } = names.named(bytes, 0, end) ?? {};
    return (statement ?? portal?.statement)?.analysis;
  }
  if (bytes[0] !== FRONTEND.Execute) return peekStatement(router, bytes, 0, ignored)?.analysis;
  const to = cstringEnd(bytes, 5, end);
  return to < 0 ? undefined : names.portals.get(text(bytes, 5, to))?.statement.analysis;
}
