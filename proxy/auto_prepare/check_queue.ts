/** Checks the plans of a pool's repeated statements in the background, on one connection at a time. */

import { BackendRefused } from "../../core/auth/client.ts";
import type { NotPreparable } from "../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Preparable } from "../../core/sql/analysis/preparable.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { encodeText } from "../../core/wire/text.ts";
import { catalogQueryOn } from "../catalog/backend_read.ts";
import type { DatabaseCatalog } from "../catalog/database_catalog.ts";
import type { StatementParser } from "../parser/parser.ts";
import { parseOf } from "../protocol/internal_messages.ts";
import { text } from "../protocol/messages.ts";
import { int32 } from "../protocol/server_frames.ts";
import type { Backend } from "../server/backend.ts";
import type { SessionSettings } from "../server/session_settings.ts";
import { int16 } from "../session/statements/parameters.ts";
import type { ApprovedPlan, Guard } from "../session/statements/plan_approval.ts";
import type { StatementEntry, StatementTable } from "../session/statements/statement_table.ts";
import { PlanChecker } from "./plan_check.ts";
import type { Sample } from "./plan_comparison.ts";
import { run } from "./savepoint.ts";
import { ServerSettings } from "./server_settings.ts";
import type { SizeState } from "./table_sizes.ts";

export type DueCheck = {
  readonly entry: StatementEntry;
  readonly parse: Uint8Array;
  /** Where and how the statement last ran. Standbys have the primary's indexes and statistics. */
  readonly node: NodeId;
  readonly settings: SessionSettings;
  readonly sample: Sample;
  readonly generation: number;
};

export interface CheckQueueDeps {
  readonly statements: StatementTable;
  readonly parser: Pick<StatementParser, "preparable">;
  readonly catalog: DatabaseCatalog;
  clock(): number;
  /** Acquires a pooled connection with these settings for the duration of `work`. */
  withConnection(
    node: NodeId,
    settings: SessionSettings,
    work: (backend: Backend) => Promise<void>,
  ): Promise<void>;
}

const QUEUE_SIZE_MAX = 1000;
const CATALOG_TIMEOUT_MS = 10_000;
/** Checks per acquire. A server that is out of CPU has a long wait for each. */
const BATCH_SIZE_MAX = 16;
const SLOW_CHECK_INTERVAL_MS = 1000;

export class CheckQueue {
  readonly serverSettings = new ServerSettings();
  readonly #deps: CheckQueueDeps;
  readonly #checker: PlanChecker;
  readonly #queue = new Set<DueCheck>();
  #generation = -1;
  #isRunning = false;
  #isPolling = false;
  #slowCheckAt = Number.NEGATIVE_INFINITY;

  constructor(deps: CheckQueueDeps) {
    this.#deps = deps;
    this.#checker = new PlanChecker(deps.clock);
  }

  add(check: DueCheck): void {
    if (this.#queue.size >= QUEUE_SIZE_MAX) return;
    const now = this.#deps.clock();
    check.entry.approval.beginCheck(now, check.sample.isSlow);
    if (check.sample.isSlow) this.#slowCheckAt = now;
    this.#queue.add(check);
    if (!this.#isRunning) void this.#run();
  }

  /** A busy server makes every statement slow at times, and must not get a check for each. */
  acceptsSlow(now: number): boolean {
    return now - this.#slowCheckAt >= SLOW_CHECK_INTERVAL_MS;
  }

  /** Whether the plan's tables still have about the sizes that they had in its check. Starts a due poll. */
  sizesOf(plan: ApprovedPlan, node: NodeId, settings: SessionSettings, now: number): SizeState {
    const { tableSizes } = this.#checker;
    const state = tableSizes.stateOf(plan, now);
    if (!this.#isPolling && tableSizes.takePoll(now)) void this.#pollSizes(node, settings);
    return state;
  }

  async #pollSizes(node: NodeId, settings: SessionSettings): Promise<void> {
    this.#isPolling = true;
    await undefined; // the client's request goes first
    // Clients report a lost or full server.
    await this.#deps
      .withConnection(node, settings, (backend) => this.#checker.pollSizes(backend))
      .catch(() => {});
    this.#isPolling = false;
  }

  /** A table has changed on the server. */
  invalidate(): void {
    this.#checker.clear();
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    await undefined; // the client's request goes first
    for (const first of this.#queue) {
      // Statements that the parser refuses need no connection.
      const analysis = this.analyze(first.parse);
      if (typeof analysis === "string") this.#end(first, analysis);
      else await this.#runBatch(first);
    }
    this.#isRunning = false;
  }

  async #runBatch({ node, settings }: DueCheck): Promise<void> {
    const batch = [...this.#queue]
      .filter((each) => each.node === node && each.settings.key === settings.key)
      .slice(0, BATCH_SIZE_MAX);
    try {
      await this.#deps.withConnection(node, settings, async (backend) => {
        for (const check of batch) this.#end(check, await this.#check(backend, check));
      });
    } catch {
      // Clients report a lost or full server. The statements' next uses request another check.
      for (const check of batch) if (this.#queue.delete(check)) check.entry.approval.abandonCheck();
    }
  }

  /** The part of a check that needs no server. */
  analyze(parse: Uint8Array): Preparable | NotPreparable {
    const typesAt = parse.indexOf(0, HEADER_SIZE + 1) + 1;
    const count = int16(parse, typesAt);
    if (typesAt + 2 + 4 * count !== parse.length) return "unsupported";
    const types = Array.from({ length: count }, (_, i) => int32(parse, typesAt + 2 + 4 * i) >>> 0);
    return this.#deps.parser.preparable(text(parse, HEADER_SIZE + 1, typesAt - 1), types);
  }

  async #check(backend: Backend, check: DueCheck): Promise<ApprovedPlan | NotPreparable> {
    const analysis = this.analyze(check.parse);
    if (typeof analysis === "string") return analysis;
    const { entry, parse, node, sample, generation } = check;
    if (generation !== this.#generation) this.#checker.clear();
    this.#generation = generation;
    const source = this.#deps.catalog.sourceOn(backend.node);
    const model = await source
      .load(catalogQueryOn(backend, CATALOG_TIMEOUT_MS))
      .catch((error: unknown) => {
        if (!(error instanceof BackendRefused)) throw error;
      });
    if (model === undefined) return "check_failed";
    const { verifiedBefore } = source;
    const request = { parse, analysis, sample, model, verifiedBefore };
    const verdict = await this.#checker.check(backend, request);
    if (typeof verdict === "string") return verdict;
    this.serverSettings.record(node, check.settings, verdict.fingerprint);
    const { functionGuardSql, ...plan } = verdict;
    const guard = analysis.guard === undefined ? undefined : this.#guardOf(analysis.guard, entry);
    if (functionGuardSql === undefined) return { ...plan, guard, functionGuard: undefined };
    const functionGuard = this.#guardOf(functionGuardSql, entry);
    const execution = run(functionGuard.statement.name, [encodeText(`${verifiedBefore}`)]).messages;
    return { ...plan, guard, functionGuard: { ...functionGuard, node, execution } };
  }

  /** Statements share equal guards, but no client's statement with that text replaces one. */
  #guardOf(sql: string, { shared }: StatementEntry): Guard {
    const parse = parseOf("", sql);
    return { statement: this.#deps.statements.of(parse, `${shared.settings} guard`).shared, parse };
  }

  #end(check: DueCheck, verdict: ApprovedPlan | NotPreparable): void {
    const { entry, generation, sample } = check;
    const now = this.#deps.clock();
    this.#queue.delete(check);
    // The execution may have been slow because of a lock, which also fails the check.
    if (sample.isSlow && verdict === "check_failed") {
      entry.approval.abandonCheck();
      return;
    }
    const hasNewPlan = entry.approval.endCheck(verdict, generation, now);
    if (hasNewPlan) entry.shared.expire();
    // Another generic plan for the slow execution's tenant shows that no plan is good for all.
    if (sample.isSlow && (hasNewPlan || verdict === "plan_not_bounded"))
      suspend(entry, "plan_not_bounded", now);
  }
}

/** An execution has shown that the shared plan harms. */
export function suspend(entry: StatementEntry, reason: NotPreparable, now: number): void {
  entry.approval.suspend(reason, now);
  entry.shared.expire();
}
