/** Gives one client the verdicts on shared plans, and requests the checks that are due. */
import { isAscii } from "node:buffer";
import type { PrepareOutcome } from "../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../core/base/state.ts";
import { UTF8 } from "../../core/wire/encodings.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { settingsOf } from "../server/session_settings.ts";
import type { ApprovedPlan } from "../session/statements/plan_approval.ts";
import type { StatementEntry } from "../session/statements/statement_table.ts";
import type { TimingHost } from "./execution_timer.ts";
import type { PreparingClient } from "./preparing_client.ts";

export class PlanVerdicts implements TimingHost {
  readonly #client: PreparingClient;

  constructor(client: PreparingClient) {
    this.#client = client;
  }

  now(): number {
    return this.#client.pool.engine.steadyClock();
  }

  get generation(): number {
    return this.#client.host.session.router.catalog.database.generation;
  }

  /** Why a statement may mean something else for this client than it did in the check. */
  obstacleOn(node: NodeId): PrepareOutcome | undefined {
    const client = this.#client;
    if (client.pool.implicitCode.perClientRisk !== undefined) return "user_function";
    const isPrivate =
      client.host.session.router.catalog.visibility.ranDdl || client.mayParseDifferently(node);
    return isPrivate ? "session_state" : undefined;
  }

  /** Counts a use of the entry, which may start a check of its plan with these Bind values. */
  use(node: NodeId, entry: StatementEntry, values?: Uint8Array): ApprovedPlan | PrepareOutcome {
    const client = this.#client;
    const now = this.now();
    entry.shared.countUse(now);
    if (entry.approval.countUse(this.generation, now)) {
      const cache = client.leaseOf(node)?.connection?.statements;
      const limit = client.pool.engine.config.max_prepared_statements;
      if (cache?.admits([entry.shared], limit) === false) return "cache_full";
      this.#check(node, entry, values, false);
    }
    const verdict = this.verdictOn(node, entry, now);
    return typeof verdict !== "string" && entry.slowdown.takeControlTurn()
      ? "not_repeated"
      : verdict;
  }

  verdictOn(
    node: NodeId,
    { approval }: StatementEntry,
    now: number,
  ): ApprovedPlan | PrepareOutcome {
    const { pool, settings } = this.#client;
    const verdict = approval.verdictAt(this.generation, now);
    if (typeof verdict === "string") return verdict;
    const sizes = pool.planChecks.sizesOf(verdict, node, settings, now);
    if (sizes === "changed") approval.revoke();
    return sizes === "same" ? verdict : "not_repeated";
  }

  onOutlier(node: NodeId, entry: StatementEntry, values: Uint8Array): void {
    const client = this.#client;
    const now = this.now();
    if (!entry.approval.mayCheckEarly(now) || !client.pool.planChecks.acceptsSlow(now)) return;
    // This copy may have another plan than a new one gets, such as one made for another tenant.
    client.leaseOf(node)?.connection?.statements.invalidate(entry.shared);
    this.#check(node, entry, values, true);
  }

  #check(
    node: NodeId,
    entry: StatementEntry,
    bound: Uint8Array | undefined,
    isSlow: boolean,
  ): void {
    const client = this.#client;
    const { pool, localSettings } = client;
    const { parse, approval } = entry;
    const { generation } = this;
    if (
      parse === undefined ||
      !this.isLexable(parse, HEADER_SIZE, parse.indexOf(0, HEADER_SIZE + 1))
    ) {
      approval.endCheck("unsupported", generation, this.now());
      return;
    }
    const known = [...localSettings.values].flatMap(([name, value]) =>
      value !== undefined && affectsPlans(name) ? [[name, value] as const] : [],
    );
    const values = bound && this.isLexable(bound) ? new Uint8Array(bound) : undefined;
    // The planner estimates with the tenant's values, and a policy may fail without them.
    const settings = settingsOf(new Map([...client.settings.values, ...known]));
    pool.planChecks.add({ entry, parse, node, settings, sample: { values, isSlow }, generation });
  }

  /** In some encodings, a byte of a character can look like a digit or a backslash. */
  isLexable(bytes: Uint8Array, from = 0, to = bytes.length): boolean {
    return this.#client.host.session.router.encoding === UTF8 || isAscii(bytes.subarray(from, to));
  }
}

/** The local settings with which a statement can still be shared, other than custom ones. */
export const nameSettings: readonly string[] = ["role", "search_path"];

const affectsPlans = (name: string): boolean => name.includes(".") || nameSettings.includes(name);
