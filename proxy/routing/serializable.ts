/** Whether the client's transaction may be SERIALIZABLE. Where pgpool replicates, that decides which node commits first. */
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { defaultLevelSet } from "../../core/sql/syntax/statement.ts";

export class Serializable {
  /** A statement or a server has named the level for the present transaction. */
  #isNamed = false;
  /** Why the session's default may be SERIALIZABLE. `server`: one has shown it, and no SET explains that. */
  #defaultBy: "nothing" | "set" | "server" = "nothing";

  get isPossible(): boolean {
    return this.#isNamed || this.#defaultBy !== "nothing";
  }

  /** `hasBegun`: the statement belongs to a transaction that has begun before it. */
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

  /** A server has shown the level. `isAlwaysAsked`: it will show that of each later transaction too. */
  noteShown(isAlwaysAsked: boolean): void {
    if (isAlwaysAsked) this.#isNamed = true;
    else if (!this.isPossible) this.#defaultBy = "server";
  }
}
