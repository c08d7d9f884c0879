/**
 * Tracks whether the client's transaction may be SERIALIZABLE. Standbys cannot run it, and in native
 * replication it determines which node commits first.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { SettingChange } from "../../core/sql/analysis/tree_scan.ts";
import { defaultIsolationChange } from "../../core/sql/syntax/statement.ts";

const maySetByCall = ({ name, isCall, isLocal, value = "serializable" }: SettingChange): boolean =>
  name === "default_transaction_isolation" &&
  isCall === true &&
  !isLocal &&
  value.toLowerCase() === "serializable";

export class Serializable {
  /** A statement set, or a server reported, SERIALIZABLE for the current transaction. */
  #isExplicit = false;
  /**
   * Why the session default may be SERIALIZABLE. `server`: reported by a server, with no SET to
   * explain it.
   */
  #defaultSource: "nothing" | "set" | "server" = "nothing";
  /** The client's inspected settings have a SERIALIZABLE default, which a function may have set. */
  isInSettings = false;

  get isPossible(): boolean {
    return this.#isExplicit || this.isInSettings || this.#defaultSource !== "nothing";
  }

  /** A standby rejects such a SET, so it would run autocommit reads at another level. */
  get isSetAsDefault(): boolean {
    return this.isInSettings || this.#defaultSource === "set";
  }

  /** `hasBegun`: a transaction was already open. */
  onSent({ serializes, settingChanges }: StatementAnalysis, hasBegun: boolean): void {
    this.#isExplicit = serializes === "transaction" || (hasBegun && this.#isExplicit);
    const setsDefault = serializes === "default" || settingChanges.some(maySetByCall);
    if (setsDefault && this.#defaultSource === "nothing") this.#defaultSource = "set";
  }

  /** The statement has succeeded outside of a transaction, so no rollback can undo it. */
  onCommitted({ serializes, statement, multiStatement, resetsAll }: StatementAnalysis): void {
    if (this.#defaultSource === "nothing" || serializes === "default") return;
    const set = multiStatement ? undefined : defaultIsolationChange(statement);
    const isReset = resetsAll || set === "reset";
    if (set === "level" || (isReset && this.#defaultSource === "set"))
      this.#defaultSource = "nothing";
  }

  /**
   * A server reported SERIALIZABLE. `isAlwaysQueried`: the level is queried for every transaction.
   */
  onReported(isAlwaysQueried: boolean): void {
    if (isAlwaysQueried) this.#isExplicit = true;
    else if (!this.isPossible) this.#defaultSource = "server";
  }
}
