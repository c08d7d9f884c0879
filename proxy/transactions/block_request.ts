/** Recognizes the requests that a block can take without being fixed to a server. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isChained, transactionEndOf } from "../../core/sql/analysis/transaction_end.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_scan.ts";
import { FRONTEND, TARGET } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { bindComplete, noData, parseComplete } from "../session/protocol/messages.ts";
import { executionAt, statementRequestAt } from "../session/protocol/statement_request.ts";
import { endOfMessage } from "../session/statements/peek_statement.ts";

/** A Query, or `[Parse] Bind [Describe] Execute [Sync]`, at the start of the input. */
export type Execution = {
  readonly size: number;
  /** Whether a ReadyForQuery ends its response. */
  readonly isSynced: boolean;
  /** Whether it may leave its portal unfinished. */
  readonly isLimited: boolean;
  /** For a statement without rows, the responses before CommandComplete. */
  readonly acknowledgments: readonly Uint8Array[];
};

export function executionOf(bytes: Uint8Array): Execution | undefined {
  if (bytes[0] === FRONTEND.Query) {
    const size = endOfMessage(bytes, 0);
    const isComplete = bytes.length > HEADER_SIZE && size <= bytes.length;
    return isComplete ? { size, isSynced: true, isLimited: false, acknowledgments: [] } : undefined;
  }
  const synced = statementRequestAt(bytes, 0);
  const messages = synced ?? executionAt(bytes, 0);
  if (messages === undefined) return undefined;
  const { end: size, parse, describes, isLimited } = messages;
  const acknowledgments = [parse && parseComplete, bindComplete, describes && noData];
  return {
    size,
    isSynced: synced !== undefined,
    isLimited,
    acknowledgments: acknowledgments.filter((each) => each instanceof Uint8Array),
  };
}

/** The types of the complete messages, and whether nothing follows them. */
function typesOf(bytes: Uint8Array): { types: number[]; isWhole: boolean } {
  const types: number[] = [];
  let at = 0;
  while (at + HEADER_SIZE <= bytes.length && endOfMessage(bytes, at) <= bytes.length) {
    types.push(bytes[at] as number);
    at = endOfMessage(bytes, at);
  }
  return { types, isWhole: at === bytes.length };
}

const unansweredTypes: readonly number[] = [
  FRONTEND.Parse,
  FRONTEND.Bind,
  FRONTEND.Describe,
  FRONTEND.Execute,
];

/** Whether the client cannot expect a response before it sends more. */
export const isIncomplete = (bytes: Uint8Array): boolean =>
  typesOf(bytes).types.every((type) => unansweredTypes.includes(type));

/** Whether the input is `Parse [Describe] Sync`. After a Flush instead, the block could not move. */
export function isPreparation(bytes: Uint8Array): boolean {
  const { types, isWhole } = typesOf(bytes);
  const last = types.pop();
  const [first, second = FRONTEND.Describe, third] = types;
  const prepares = first === FRONTEND.Parse && second === FRONTEND.Describe && third === undefined;
  return isWhole && prepares && last === FRONTEND.Sync;
}

/** Whether the first message uses the unnamed statement of an earlier request. */
export function usesUnnamed(bytes: Uint8Array): boolean {
  if (bytes[0] === FRONTEND.Bind) return bytes[bytes.indexOf(0, HEADER_SIZE) + 1] === 0;
  const describesStatement =
    bytes[0] === FRONTEND.Describe && bytes[HEADER_SIZE] === TARGET.Statement;
  return describesStatement && bytes[HEADER_SIZE + 1] === 0;
}

/** COMMIT or ROLLBACK without AND CHAIN. */
export function plainEndOf(analysis: StatementAnalysis): "commit" | "rollback" | undefined {
  const { statement, multiStatement } = analysis;
  const end = multiStatement || isChained(statement) ? undefined : transactionEndOf(statement);
  return end === "commit" || end === "rollback" ? end : undefined;
}

/** The limits of the log of requests that is replayed. */
export const LOG_SIZE_MAX = 16;
export const LOGGED_REQUEST_SIZE_MAX = 8 * 1024;

/** pgpool enforces these for a block that no server has, with the session's values. */
const blockTimeouts = ["idle_in_transaction_session_timeout", "transaction_timeout"];

/** SET LOCAL, or a SELECT of only set_config(…, true) with constants or parameters. */
export function isReplayableSetting(analysis: StatementAnalysis): boolean {
  const { statement, settingChanges, cache } = analysis;
  const isKnown = ({ name, isLocal }: (typeof settingChanges)[number]) =>
    isLocal && name !== undefined && !isTransactionMode(name) && !blockTimeouts.includes(name);
  if (analysis.multiStatement || settingChanges.length === 0 || !settingChanges.every(isKnown))
    return false;
  if (statement.kind === "set") return statement.local;
  return (
    statement.kind === "select" &&
    analysis.usedTables?.length === 0 &&
    analysis.userFunctions.length === 0 &&
    !analysis.usesCurrentTime &&
    analysis.calledFunctions.every(({ name }) => name === "set_config") &&
    cache.functions.every(({ name }) => name === "set_config")
  );
}
