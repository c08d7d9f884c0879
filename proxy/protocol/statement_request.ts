/**
 * Recognizes the messages with which drivers run one statement in the extended protocol: `[Parse] Bind
 * [Describe] Execute Sync`, with the unnamed portal. The fast path and the query cache treat
 * them like a simple query.
 */

import { FRONTEND, TARGET } from "../../core/wire/codes.ts";
import { int32 } from "./server_frames.ts";

/** Positions are byte offsets. `end` is exclusive. */
export type StatementRequest = {
  /** A Parse of the unnamed statement. */
  readonly parse: { readonly at: number; readonly end: number } | undefined;
  readonly bindAt: number;
  /** The name of the statement, and the rest of the Bind: formats and values. */
  readonly nameAt: number;
  readonly valuesAt: number;
  readonly bindEnd: number;
  readonly describes: boolean;
  /** Whether the Execute has a row limit. pgjdbc sets one for writes, and asyncpg for a single row. */
  readonly isLimited: boolean;
  /** Offset after the Sync. */
  readonly end: number;
};

/** Describe of the unnamed portal, Execute of it up to its row limit, and Sync. */
const describeFrame = Uint8Array.of(FRONTEND.Describe, 0, 0, 0, 6, TARGET.Portal, 0);
const executeHead = Uint8Array.of(FRONTEND.Execute, 0, 0, 0, 9, 0);
const EXECUTE_SIZE = 10;
const syncFrame = Uint8Array.of(FRONTEND.Sync, 0, 0, 0, 4);
const noFrame = new Uint8Array(0);

/** Undefined when other messages begin at `at`, or when not all have arrived. */
export const statementRequestAt = (bytes: Uint8Array, at: number): StatementRequest | undefined =>
  statementAt(bytes, at, syncFrame);

/** Like `statementRequestAt`, but ends after the Execute. Anything may follow. */
export const executionAt = (bytes: Uint8Array, at: number): StatementRequest | undefined =>
  statementAt(bytes, at, noFrame);

/** Whether such messages start at `at` and have no row limit. */
export const isStatementAt = (bytes: Uint8Array, at: number): boolean =>
  executionAt(bytes, at)?.isLimited === false;

/** `last` must follow the Execute. */
function statementAt(
  bytes: Uint8Array,
  at: number,
  last: Uint8Array,
): StatementRequest | undefined {
  let parse: StatementRequest["parse"];
  let bindAt = at;
  if (bytes[at] === FRONTEND.Parse) {
    const end = frameEnd(bytes, at);
    if (end === undefined || bytes[at + 5] !== 0) return undefined;
    parse = { at, end };
    bindAt = end;
  }
  const bindEnd = bytes[bindAt] === FRONTEND.Bind ? frameEnd(bytes, bindAt) : undefined;
  // The portal must be unnamed, and so must a statement that was parsed just before.
  if (bindEnd === undefined || bytes[bindAt + 5] !== 0) return undefined;
  const nameAt = bindAt + 6;
  const nameEnd = bytes.indexOf(0, nameAt);
  if (nameEnd < 0 || nameEnd >= bindEnd) return undefined;
  if (parse !== undefined && nameEnd !== nameAt) return undefined;
  const describes = isAt(bytes, bindEnd, describeFrame);
  const executeAt = describes ? bindEnd + describeFrame.length : bindEnd;
  const lastAt = executeAt + EXECUTE_SIZE;
  if (!isAt(bytes, executeAt, executeHead) || !isAt(bytes, lastAt, last)) return undefined;
  const isLimited = int32(bytes, executeAt + executeHead.length) !== 0;
  const end = lastAt + last.length;
  return { parse, bindAt, nameAt, valuesAt: nameEnd + 1, bindEnd, describes, isLimited, end };
}

function frameEnd(bytes: Uint8Array, at: number): number | undefined {
  if (at + 5 > bytes.length) return undefined;
  const length = int32(bytes, at + 1);
  const end = at + 1 + length;
  return length >= 6 && end <= bytes.length ? end : undefined;
}

function isAt(bytes: Uint8Array, at: number, frame: Uint8Array): boolean {
  if (at + frame.length > bytes.length) return false;
  for (let i = 0; i < frame.length; i++) if (bytes[at + i] !== frame[i]) return false;
  return true;
}
