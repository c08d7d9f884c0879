/** Whether a statement may get a generic plan that no client asked for, and when to check again. */

import type { NotPreparable } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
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

/** A statement that fails once the plan may embed a result of a function that was not scanned. */
export type FunctionGuard = Guard & {
  /** The server whose OIDs and transaction IDs it has. */
  readonly node: NodeId;
  readonly execution: Uint8Array;
};

/** A scanned table. Its `version` increases when it has grown or shrunk enough to change plans. */
export type WatchedTable = {
  readonly key: string;
  version: number;
  pages: number;
  /** relpages, as of the last VACUUM or ANALYZE. */
  analyzedPages: number;
  measuredAt: number;
  usedAt: number;
};

export type ApprovedPlan = {
  readonly access: Access;
  /** That of the connection that checked the plan. */
  readonly fingerprint: Fingerprint;
  /** Undefined if no parameter takes its type from a column. */
  readonly guard: Guard | undefined;
  /** Whether the plan has stored code that could depend on a tenant. Each execution then needs the guard. */
  readonly hasTenantCode: boolean;
  /** Other plans need it once after a change of tenant. Undefined if the catalogs have no xmin. */
  readonly functionGuard: FunctionGuard | undefined;
  /** Only parameters with a higher number may stand for literals. */
  readonly lastNonLiteral: number;
  /** A request whose values may exceed these gets a custom plan. */
  readonly valueLimits: readonly ValueLimit[];
  /** Identifies the shape of the generic plan. */
  readonly plan: string;
  readonly tables: readonly WatchedTable[];
  /** The sum of their versions during the check. */
  readonly tablesVersion: number;
};

export type Verdict = ApprovedPlan | NotPreparable | "not_repeated";

/** A check costs about as much as planning the statement this often. */
const USES_MIN = 8;
/** For a check that only renews the verdict. */
const RENEWAL_USES_MIN = 128;
const USES_MAX = 1024;
/** After the first refusal: tables start without statistics. */
const SHORT_INTERVAL_MS = 10_000;
/** ANALYZE changes plans. */
const LONG_INTERVAL_MS = 180_000;
const SUSPENSION_MIN_MS = 60_000;
const SUSPENSION_MAX_MS = 3_600_000;

export class PlanApproval {
  #verdict: Verdict = "not_repeated";
  /** The DDL generation of the verdict. */
  #generation = -1;
  /** The last approved plan, which connections may still have. */
  #plan: string | undefined;
  #checkedAt = Number.NEGATIVE_INFINITY;
  #checkedEarlyAt = Number.NEGATIVE_INFINITY;
  #intervalMs = 0;
  /** Uses since the last check, and how many the next one requires. */
  #uses = 0;
  #usesMin = USES_MIN;
  #isChecking = false;
  /** Set after an execution has shown harm, which an ordinary check would miss again. */
  #suspension: { reason: NotPreparable; until: number; durationMs: number } | undefined;

  verdictAt(generation: number, now: number): Verdict {
    if (this.#suspension !== undefined && now < this.#suspension.until)
      return this.#suspension.reason;
    return generation === this.#generation ? this.#verdict : "not_repeated";
  }

  /** Counts a use, and returns whether a check is due. */
  countUse(generation: number, now: number): boolean {
    if (this.#isChecking || ++this.#uses < this.#usesMin) return false;
    if (this.#suspension !== undefined && now < this.#suspension.until) return false;
    if (generation !== this.#generation) return true;
    return this.#uses >= RENEWAL_USES_MIN && now - this.#checkedAt >= this.#intervalMs;
  }

  /** Whether a slow execution may start a check. */
  mayCheckEarly(now: number): boolean {
    return !this.#isChecking && now - this.#checkedEarlyAt >= SHORT_INTERVAL_MS;
  }

  /** `endCheck` or `abandonCheck` must follow. */
  beginCheck(now: number, isEarly: boolean): void {
    this.#isChecking = true;
    // Frequent DDL would otherwise cause more checks than the plans save.
    const isFrequent = now - this.#checkedAt < SHORT_INTERVAL_MS;
    if (isEarly) this.#checkedEarlyAt = now;
    else this.#usesMin = isFrequent ? Math.min(2 * this.#usesMin, USES_MAX) : USES_MIN;
  }

  /** `generation` is that before the check. Returns whether existing copies have another plan. */
  endCheck(verdict: ApprovedPlan | NotPreparable, generation: number, now: number): boolean {
    const isRepeated = verdict === this.#verdict && generation === this.#generation;
    this.abandonCheck();
    this.#verdict = verdict;
    this.#generation = generation;
    this.#checkedAt = now;
    if (typeof verdict === "string") {
      const intervalMs = isRepeated ? 2 * this.#intervalMs : SHORT_INTERVAL_MS;
      this.#intervalMs = Math.min(intervalMs, LONG_INTERVAL_MS);
      return false;
    }
    this.#intervalMs = LONG_INTERVAL_MS;
    // A connection may have planned for any size that its tables had in between.
    const plan = `${verdict.plan} ${verdict.tablesVersion}`;
    const hasChanged = this.#plan !== undefined && this.#plan !== plan;
    this.#plan = plan;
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

  /** Lasts twice as long each time. A check follows. */
  suspend(reason: NotPreparable, now: number): void {
    const doubled = 2 * (this.#suspension?.durationMs ?? 0);
    const durationMs = Math.min(Math.max(doubled, SUSPENSION_MIN_MS), SUSPENSION_MAX_MS);
    this.#suspension = { reason, until: now + durationMs, durationMs };
    this.revoke();
  }
}
