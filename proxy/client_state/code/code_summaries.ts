/**
 * Merges all nodes' code summaries for one database. Loading one may take seconds or fail, so they
 * only supplement the quick check of `ImplicitCode`.
 */
import type { Log } from "../../../core/base/ports.ts";
import type { FunctionCache } from "./function_cache.ts";
import { type PlanScope, planScopeOf } from "./plan_scope.ts";

export class CodeSummaries {
  readonly #log: Pick<Log, "write">;
  readonly #database: string;
  /** Whether views or policies probably change session state. */
  isInReads = false;
  /** Until the code is read, it is assumed to have an IMMUTABLE function. */
  planScope: PlanScope = "settings";
  #hasReadPlanScope = false;
  #hasWarnedUnread = false;

  constructor(log: Pick<Log, "write">, database: string) {
    this.#log = log;
    this.#database = database;
  }

  /** A standby may lag, so only the primary can clear a flag. */
  update(cache: FunctionCache, isPrimary: boolean): void {
    const { isInReads, planRisks, state } = cache;
    if (state === "unread") this.#warnUnread();
    if (state !== "read") return;
    const isFinal = isPrimary && cache.isValid;
    if (isInReads || isFinal) this.isInReads = isInReads;
    if (planRisks !== undefined) this.#updatePlanScope(planScopeOf(planRisks), isFinal);
  }

  #updatePlanScope(scope: PlanScope, isFinal: boolean): void {
    const mayWiden = isFinal || !this.#hasReadPlanScope;
    this.#hasReadPlanScope = true;
    if (scope === this.planScope) return;
    if (!mayWiden && (scope === "pool" || this.planScope === "client")) return;
    this.planScope = scope;
    if (scope !== "client") return;
    this.#log.write("LOG", `cached plans in database "${this.#database}" may embed settings`, {
      detail: "pgpool runs DISCARD PLANS when a connection changes clients.",
      hint: "The database has code that uses settings and an IMMUTABLE function or a date literal, or code that changes a date or time setting.",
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
          "In transaction pooling, writes are slower, and settings changed by a view or policy may leak to the next client.",
        hint: "See the server log for the cause.",
      },
    );
  }
}
