/**
 * The opening of a transaction block: its BEGIN and the local settings before its first other
 * statement. An opening has no effect outside its transaction, so it can be rolled back and replayed.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isBegin } from "../../core/sql/analysis/transaction_end.ts";
import { isTransactionMode, settingName } from "../../core/sql/analysis/tree_scan.ts";
import { isAscii } from "../../core/wire/encodings.ts";
import { otherNodesSql } from "../routing/route.ts";
import { queryMessage } from "../session/protocol/messages.ts";
import type { StatementText } from "../session/statements/peek_statement.ts";
import {
  executionOf,
  isReplayableSetting,
  LOG_SIZE_MAX,
  LOGGED_REQUEST_SIZE_MAX,
  usesUnnamed,
} from "./block_request.ts";

export class BlockOpening {
  readonly #isOnPrimary: boolean;
  #begin: string | undefined;
  readonly #settings: Uint8Array[] = [];
  /** The statements that the server has received, including BEGIN. */
  #sentCount = 0;
  /** Whether it has run set_config(), whose snapshot lasts at REPEATABLE READ and above. */
  hasTakenSnapshot = false;

  constructor({ isOnPrimary }: { isOnPrimary: boolean }) {
    this.#isOnPrimary = isOnPrimary;
  }

  /** Logs the input if it is exactly one request that makes local settings. */
  tryAdd(bytes: Uint8Array, analysis: StatementAnalysis): boolean {
    const execution = executionOf(bytes);
    if (execution?.size !== bytes.length || !execution.isSynced || usesUnnamed(bytes)) return false;
    if (this.#settings.length >= LOG_SIZE_MAX || bytes.length > LOGGED_REQUEST_SIZE_MAX)
      return false;
    if (!isReplayableSetting(analysis) && !isSetTransaction(analysis)) return false;
    const isSelect = analysis.statement.kind === "select";
    if (isSelect && execution.isLimited) return false;
    this.hasTakenSnapshot ||= isSelect;
    this.#settings.push(new Uint8Array(bytes));
    return true;
  }

  /** Call for each statement that is sent to the block's server. */
  onSent({ analysis, sql }: StatementText): void {
    if (this.#sentCount++ > 0 || analysis.multiStatement || !isBegin(analysis.statement)) return;
    // It is replayed as a Query, in any encoding. A standby may get another text than the client's.
    if (isAscii(sql) && (this.#isOnPrimary || otherNodesSql(analysis) === undefined))
      this.#begin = sql;
  }

  /** The requests that restore the block. Undefined if the server may have run anything else. */
  get requests(): readonly Uint8Array[] | undefined {
    if (this.#begin === undefined || this.#sentCount > 1 + this.#settings.length) return undefined;
    return [queryMessage(this.#begin), ...this.#settings];
  }
}

/** An imported snapshot may be gone by the time of a replay. */
function isSetTransaction({ statement, multiStatement }: StatementAnalysis): boolean {
  if (multiStatement || statement.kind !== "set") return false;
  const name = settingName(statement.name);
  return isTransactionMode(name) && name !== "transaction snapshot";
}
