/**
 * What the summaries of all nodes tell about the code of one database. Reading one may take seconds, or fail. So they
 * only add to the quick question of `HiddenCode`.
 */
import type { Log } from "../../../core/base/ports.ts";
import type { KnownFunctions } from "./known_functions.ts";

export class CodeSummaries {
  readonly #log: Pick<Log, "write">;
  readonly #database: string;
  /** Whether views or policies most probably set something. */
  isInReads = false;
  /** Whether the plans of a connection may contain the value that one client has for a setting such as `app.tenant`. */
  hasSettingsInPlans = false;
  #hasWarnedUnread = false;

  constructor(log: Pick<Log, "write">, database: string) {
    this.#log = log;
    this.#database = database;
  }

  /** A standby may lack the newest code, so only the primary can tell that some code is gone. */
  learn(known: KnownFunctions, isPrimary: boolean): void {
    const { isInReads, wronglyImmutable, state } = known;
    if (state === "unread") this.#warnUnread();
    if (state !== "read") return;
    const isFinal = isPrimary && known.isBelieved;
    if (isInReads || isFinal) this.isInReads = isInReads;
    if (wronglyImmutable !== undefined) this.#noteImmutable(wronglyImmutable);
    else if (isFinal) this.hasSettingsInPlans = false;
  }

  #noteImmutable(name: string): void {
    if (this.hasSettingsInPlans) return;
    this.hasSettingsInPlans = true;
    const which = `function "${name}" in database "${this.#database}"`;
    this.#log.write("WARNING", `${which} is IMMUTABLE but reads a setting`, {
      detail:
        "Its value stays in plans, so a shared connection discards these for each client, which takes time.",
      hint: "Declare the function STABLE.",
    });
  }

  #warnUnread(): void {
    if (this.#hasWarnedUnread) return;
    this.#hasWarnedUnread = true;
    this.#log.write(
      "WARNING",
      `could not read the functions and views of database "${this.#database}"`,
      {
        detail:
          "Writes on shared connections are slower, and what a view or policy sets may reach the next client.",
        hint: "The log of the server has the cause.",
      },
    );
  }
}
