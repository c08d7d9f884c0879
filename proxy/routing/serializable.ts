/**
 * Tracks whether the client's transaction may be SERIALIZABLE. In native replication this
 * determines which node commits first.
 */
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { defaultLevelSet } from "../../core/sql/syntax/statement.ts";

export class Serializable {
  /** A statement set, or a server reported, SERIALIZABLE for the current transaction. */
  #isNamed = false;
  /**
   * Why the session default may be SERIALIZABLE. `server`: reported by a server, with no SET to
   * explain it.
   */
  #defaultBy: "nothing" | "set" | "server" = "nothing";

  get isPossible(): boolean {
    return this.#isNamed || this.#defaultBy !== "nothing";
  }

  /** `hasBegun`: a transaction was already open. */
  noteSent({ serializes }: StatementFacts, hasBegun: boolean): void {
    this.#isNamed = serializes === "transaction" || (hasBegun && this.#isNamed);
    if (serializes === "default" && this.#defaultBy === "nothing") this.#defaultBy = "set";
  }

  /** The statement has succeeded outside of a transaction, so no rollback can undo it. */
  noteCommitted({ serializes, statement, multiStatement, resetsAll }: StatementFacts): void {
    if (this.#defaultBy === "nothing" || serializes === "default") return;
    const set = multiStatement ? undefined : defaultLevelSet(statement);
    const isReset = resetsAll || set === "reset";
    if (set === "level" || (isReset && this.#defaultBy === "set")) this.#defaultBy = "nothing";
  }

  /**
   * A server reported SERIALIZABLE. `isAlwaysQueried`: the level is queried for every transaction.
   */
  noteShown(isAlwaysAsked: boolean): void {
    if (isAlwaysAsked) this.#isNamed = true;
    else if (!this.isPossible) this.#defaultBy = "server";
  }
}
