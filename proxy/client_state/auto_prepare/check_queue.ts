/** Checks the plans of a pool's repeated statements in the background, on one connection at a time. */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { NotPreparable } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Preparable } from "../../../core/sql/analysis/preparable.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import type { Backend } from "../../backend/backend.ts";
import type { SessionSettings } from "../../backend/session_settings.ts";
import { catalogQueryOn } from "../../catalog/backend_read.ts";
import type { DatabaseCatalog } from "../../catalog/database_catalog.ts";
import type { StatementParser } from "../../parser/parser.ts";
import { parseOf } from "../../session/protocol/internal_messages.ts";
import { text } from "../../session/protocol/messages.ts";
import { int32 } from "../../session/protocol/server_frames.ts";
import { int16 } from "../../session/statements/parameters.ts";
import type { ApprovedPlan, Guard } from "../../session/statements/plan_approval.ts";
import type { StatementEntry, StatementTable } from "../../session/statements/statement_table.ts";
import { PlanChecker } from "./plan_check.ts";
import { ServerSettings } from "./server_settings.ts";

export type DueCheck = {
  readonly entry: StatementEntry;
  readonly parse: Uint8Array;
  /** Where and how the statement last ran. Standbys have the primary's indexes and statistics. */
  readonly node: NodeId;
  readonly settings: SessionSettings;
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

export class CheckQueue {
  readonly serverSettings = new ServerSettings();
  readonly #deps: CheckQueueDeps;
  readonly #checker: PlanChecker;
  readonly #queue = new Set<DueCheck>();
  #generation = -1;
  #isRunning = false;

  constructor(deps: CheckQueueDeps) {
    this.#deps = deps;
    this.#checker = new PlanChecker(deps.clock);
  }

  add(check: DueCheck): void {
    if (this.#queue.size >= QUEUE_SIZE_MAX) {
      check.entry.approval.abandonCheck();
      return;
    }
    this.#queue.add(check);
    if (!this.#isRunning) void this.#run();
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
    const { entry, parse, generation } = check;
    if (generation !== this.#generation) this.#checker.clear();
    this.#generation = generation;
    const model = await this.#deps.catalog
      .sourceOn(backend.node)
      .load(catalogQueryOn(backend, CATALOG_TIMEOUT_MS))
      .catch((error: unknown) => {
        if (!(error instanceof BackendRefused)) throw error;
      });
    if (model === undefined) return "check_failed";
    const access = analysis.isWrite ? "write" : "read";
    const { tables, assignments } = analysis;
    const request = { parse, tables, access, assignments, model } as const;
    const verdict = await this.#checker.check(backend, request);
    if (verdict.kind === "refused") return verdict.reason;
    this.serverSettings.record(check.node, check.settings, verdict.fingerprint);
    const hasParameters = int16(parse, parse.indexOf(0, HEADER_SIZE + 1) + 1) > 0;
    return {
      access,
      fingerprint: verdict.fingerprint,
      guard: analysis.guard === undefined ? undefined : this.#guardOf(analysis.guard, entry),
      acceptsLiterals: analysis.hasOnlyValueParameters && !(hasParameters && verdict.needsLiterals),
      valueLimits: verdict.valueLimits,
      plan: verdict.plan,
      dependsOnSize: verdict.dependsOnSize,
    };
  }

  /** Statements share equal guards, but no client's statement with that text replaces one. */
  #guardOf(sql: string, { shared }: StatementEntry): Guard {
    const parse = parseOf("", sql);
    return { statement: this.#deps.statements.of(parse, `${shared.settings} guard`).shared, parse };
  }

  #end(check: DueCheck, verdict: ApprovedPlan | NotPreparable): void {
    const { entry, generation } = check;
    this.#queue.delete(check);
    if (entry.approval.endCheck(verdict, generation, this.#deps.clock())) entry.shared.expire();
  }
}
