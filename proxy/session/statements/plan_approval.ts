/** Whether a statement may get a generic plan that no client asked for, and when to check again. */

import type { NotPreparable } from "../../../core/base/prepare_outcomes.ts";
import type { ValueLimit } from "../../../core/sql/analysis/value_limits.ts";
import type { SharedStatement } from "./shared_statements.ts";

/** A statement whose Describe fails once the server would infer other parameter types. */
export type Guard = { readonly statement: SharedStatement; readonly parse: Uint8Array };

export type Access = "read" | "write";

/** The server settings that matter for a prepared statement. */
export type Fingerprint = {
  readonly text: string;
  /** Whether log_statement or pgaudit may log such a statement. */
  readonly logs: Readonly<Record<Access, boolean>>;
  /** Whether pgaudit may. It also logs a statement that is only explained. */
  readonly audits: Readonly<Record<Access, boolean>>;
};

export type ApprovedPlan = {
  readonly access: Access;
  /** That of the connection that checked the plan. */
  readonly fingerprint: Fingerprint;
  /** Undefined if no parameter takes its type from a column. */
  readonly guard: Guard | undefined;
  /** Whether its parameters may stand for the literals of a simple query. */
  readonly acceptsLiterals: boolean;
  /** A request whose values may exceed these gets a custom plan. */
  readonly valueLimits: readonly ValueLimit[];
  /** Identifies the shape of the generic plan. */
  readonly plan: string;
  /** The plan scans a table that is small now. */
  readonly dependsOnSize: boolean;
};

/** A check costs about as much as planning the statement this often. */
const USES_MIN = 8;
const USES_MAX = 1024;
/** For plans that depend on a table's size, and for the first refusal: tables start empty. */
const SHORT_INTERVAL_MS = 10_000;
/** ANALYZE changes plans. */
const LONG_INTERVAL_MS = 180_000;
/** How long an approval lasts while its next check is pending. */
const GRACE_MS = 5000;

export class PlanApproval {
  #verdict: ApprovedPlan | NotPreparable | "not_repeated" = "not_repeated";
  /** The DDL generation of the verdict. */
  #generation = -1;
  /** The last approved plan, which connections may still have. */
  #plan: string | undefined;
  #checkedAt = Number.NEGATIVE_INFINITY;
  #intervalMs = 0;
  /** Uses since the last check, and how many the next one requires. */
  #uses = 0;
  #usesMin = USES_MIN;
  #expiresAt = Number.POSITIVE_INFINITY;
  #isChecking = false;

  verdictAt(generation: number, now: number): ApprovedPlan | NotPreparable | "not_repeated" {
    const isCurrent = generation === this.#generation && now < this.#expiresAt;
    return isCurrent ? this.#verdict : "not_repeated";
  }

  /** Counts a use. If it returns true, `endCheck` or `abandonCheck` must follow. */
  beginCheck(generation: number, now: number): boolean {
    if (this.#isChecking || ++this.#uses < this.#usesMin) return false;
    const age = now - this.#checkedAt;
    if (generation === this.#generation && age < this.#intervalMs) return false;
    // Frequent DDL would otherwise cause more checks than the plans save.
    this.#usesMin = age < SHORT_INTERVAL_MS ? Math.min(2 * this.#usesMin, USES_MAX) : USES_MIN;
    this.#expiresAt = Math.min(this.#expiresAt, now + GRACE_MS);
    this.#isChecking = true;
    return true;
  }

  /** `generation` is that before the check. Returns whether existing copies have another plan. */
  endCheck(verdict: ApprovedPlan | NotPreparable, generation: number, now: number): boolean {
    const isRepeated = verdict === this.#verdict && generation === this.#generation;
    this.abandonCheck();
    this.#verdict = verdict;
    this.#generation = generation;
    this.#checkedAt = now;
    this.#expiresAt = Number.POSITIVE_INFINITY;
    if (typeof verdict === "string") {
      const intervalMs = isRepeated ? 2 * this.#intervalMs : SHORT_INTERVAL_MS;
      this.#intervalMs = Math.min(intervalMs, LONG_INTERVAL_MS);
      return false;
    }
    this.#intervalMs = verdict.dependsOnSize ? SHORT_INTERVAL_MS : LONG_INTERVAL_MS;
    const hasChanged = this.#plan !== undefined && this.#plan !== verdict.plan;
    this.#plan = verdict.plan;
    return hasChanged;
  }

  abandonCheck(): void {
    this.#isChecking = false;
    this.#uses = 0;
  }

  /** A table has changed on the server. */
  revoke(): void {
    this.#generation = -1;
  }
}
