/**
 * Logs the SET and RESET statements still in effect, for replay on a new connection. If a commit is
 * in doubt, the setting is unknown until it is set again.
 */
import type {
  StatementAnalysis,
  TransactionControl,
} from "../../../../core/sql/analysis/analyze.ts";
import {
  ALL_SETTINGS,
  type SettingStatement,
} from "../../../../core/sql/analysis/setting_statements.ts";
import { runsInFailedTransaction } from "../../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { UTF8 } from "../../../../core/wire/encodings.ts";
import { commitOf, mayCommitInternally } from "../../../protocol/transaction_ends.ts";
import { setsSessionScope } from "../../../routing/session_routing.ts";

/** `needsPrimary`: a standby rejects the statement, or the reads after it. */
type Entry = SettingStatement & { readonly needsPrimary?: boolean };
/** By key, in order of last execution. */
type Entries = Map<string, Entry>;

/** What a transaction has done: a setting, or the name of a savepoint. */
type Step = Entry | string;

/** A message that failed, or whose primary was lost. */
export type Failure = {
  /** Undefined unless the message is part of a client's statement. */
  readonly analysis: StatementAnalysis | undefined;
  /** Number of statements that succeeded. */
  readonly completed: number;
  readonly inBlock: boolean;
  readonly isLost: boolean;
};

/** Maximum settings per session. */
const ENTRIES_MAX = 200;
/** Maximum steps per transaction. */
const STEPS_MAX = 1000;

const tooMany: Entry = { key: "too many", survivesResetAll: true, sql: undefined };

export class SettingLog {
  readonly #committed: Entries = new Map();
  /** The open transaction from its first setting on. A savepoint that is not here is older than all of these settings. */
  #open: Step[] = [];
  /** Whether the transaction failed after a savepoint that follows these steps. */
  #hasFailed = false;

  /**
   * The statements that restore all settings, in UTF-8 with standard-conforming strings. Undefined
   * if any is unknown.
   */
  statementsFor(role: "primary" | "standby"): readonly string[] | undefined {
    const entries = [...this.#committed.values()];
    if (this.#open.length > 0 || entries.some(({ sql }) => sql === undefined)) return undefined;
    return entries
      .filter(({ needsPrimary }) => role === "primary" || !needsPrimary)
      .flatMap(({ sql }) => sql ?? []);
  }

  /** Records a successful query. `encoding` is the client's. */
  onSuccess(analysis: StatementAnalysis, inBlock: boolean, encoding: string): void {
    if (this.#open.length > 0) {
      const isUnexpected = this.#hasFailed && !runsInFailedTransaction(analysis.statement);
      if (isUnexpected || mayEndImplicitly(analysis, inBlock)) this.invalidate();
      else for (const control of analysis.controls) this.#apply(control);
    }
    if (discardsAll(analysis.statement)) this.#committed.clear();
    for (const statement of analysis.settingStatements) {
      const isReadable = encoding === UTF8 || !/[^\t-~]/.test(statement.sql ?? "");
      const sql = isReadable ? statement.sql : undefined;
      this.#push({ ...statement, sql, needsPrimary: !setsSessionScope(analysis) });
    }
  }

  #apply(control: TransactionControl): void {
    if (control.kind === "two_phase") this.invalidate();
    else if (control.kind === "commit") this.end();
    else if (control.kind === "rollback") this.#truncate(0);
    else if (control.kind === "savepoint") this.#push(control.name);
    else if (control.kind === "rollback_to")
      this.#truncate(this.#open.lastIndexOf(control.name) + 1);
    else if (control.kind === "release") this.#release(control.name);
  }

  /** The transaction has ended. It has committed unless it had failed. */
  end(): void {
    if (!this.#hasFailed)
      for (const step of this.#open) if (!isSavepoint(step)) add(this.#committed, step);
    this.#truncate(0);
  }

  /** An error undoes what has followed the last savepoint. */
  onFailure(failure: Failure): void {
    if (this.#open.length === 0) return;
    if (isInDoubt(failure, this.#hasFailed)) {
      this.invalidate();
      return;
    }
    this.#truncate(this.#open.findLastIndex(isSavepoint) + 1);
    this.#hasFailed = this.#open.length > 0;
  }

  /** Marks the open transaction's settings as unknown. */
  invalidate(): void {
    for (const step of this.#open)
      if (!isSavepoint(step)) add(this.#committed, { ...step, sql: undefined });
    this.#truncate(0);
  }

  #truncate(steps: number): void {
    this.#open.length = steps;
    this.#hasFailed = false;
  }

  #release(name: string): void {
    const from = this.#open.lastIndexOf(name);
    this.#open = this.#open.filter((step, at) => at < from || !isSavepoint(step));
  }

  #push(added: Step): void {
    if (!isSavepoint(added)) {
      const from = this.#open.findLastIndex(isSavepoint);
      const isReplaced = (step: Step) => !isSavepoint(step) && step.key === added.key;
      this.#open = this.#open.filter((step, at) => at < from || !isReplaced(step));
    }
    if (this.#open.length === STEPS_MAX) this.invalidate();
    if (this.#open.length > 0 || !isSavepoint(added)) this.#open.push(added);
  }
}

const isSavepoint = (step: Step): step is string => typeof step === "string";

/** Whether the query may commit or roll back other than through its `controls`. */
const mayEndImplicitly = (analysis: StatementAnalysis, inBlock: boolean): boolean =>
  analysis.statement.kind === "unparsable" || (!inBlock && mayCommitInternally(analysis));

/** Whether the message may have ended the transaction or changed its savepoints before it failed. */
function isInDoubt({ analysis, completed, inBlock, isLost }: Failure, hadFailed: boolean): boolean {
  if (analysis === undefined) return isLost && !hadFailed;
  if (analysis.savepointsWithin === "all") return completed > 0;
  if (isLost && !hadFailed && commitOf(analysis) === "may") return true;
  if (!isLost && completed === 0 && inBlock) return false;
  return (
    analysis.containsTransactionEnd ||
    analysis.savepointsWithin === "some" ||
    mayEndImplicitly(analysis, inBlock)
  );
}

function add(entries: Entries, added: Entry): void {
  if (added.key === ALL_SETTINGS)
    for (const [key, each] of entries) if (!each.survivesResetAll) entries.delete(key);
  entries.delete(added.key);
  const stored = entries.size < ENTRIES_MAX ? added : tooMany;
  entries.set(stored.key, stored);
}
