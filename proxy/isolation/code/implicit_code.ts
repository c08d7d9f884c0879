/**
 * The stored code of one database. Functions, triggers, rules, defaults, views and policies may change
 * session state, such as a row security tenant, which must not leak to the next client.
 */

import type { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  describeMissing,
  type MissingPrivileges,
} from "../../../core/reports/isolation/catalog_privileges.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { customSettingUseOf } from "../../../core/sql/analysis/custom_settings.ts";
import {
  type CodeEffect,
  type CodeEffects,
  unscanned,
  worseOf,
} from "../../catalog/code_effects.ts";
import { SETTINGS_MAX } from "../../catalog/code_properties.ts";
import type { DatabaseCatalog } from "../../catalog/database_catalog.ts";
import { type FunctionChecksum, functionChecksumOf } from "../../catalog/function_checksums.ts";
import type { IsolationFacts } from "../../catalog/isolation_facts.ts";
import type { ModelSource } from "../../catalog/model_source.ts";
import type { PlanRisk } from "../../catalog/plan_risk.ts";
import { settingClass } from "../../catalog/setting_classes.ts";
import { effectOfStatement, isDoBlock, usesCatalog } from "../../catalog/statement_reach.ts";
import { hasPrivatePlans } from "../plans/private_plans.ts";
import { PendingDdl } from "./pending_ddl.ts";

export interface ImplicitCodeDeps {
  readonly database: string;
  readonly catalog: DatabaseCatalog;
  readonly log: Pick<Log, "write">;
  /** Runs a catalog query on a pooled connection. */
  query(node: NodeId, sql: string): Promise<string>;
}

const { cause } = unscanned;
/** The full inspection also finds the names of new custom settings, which a probe needs. */
const mustCheck: CodeEffect = { kind: "inspection", cause };
const unknownRisk: PlanRisk = {
  settings: settingClass.all,
  isPerClient: false,
  cause,
  roleCause: cause,
};

/** Unscanned code may change a date setting locally, which a probe does not notice. */
const pendingRisk: PlanRisk = { ...unknownRisk, isPerClient: true };

export class ImplicitCode {
  readonly #deps: ImplicitCodeDeps;
  readonly catalog: DatabaseCatalog;
  readonly pendingDdl = new PendingDdl();
  readonly #readByClients = new Set<string>();
  readonly #refusedSettings = new Set<string>();
  #loggedRisk: string | undefined;
  readonly #loggedWarnings = new Set<string>();

  constructor(deps: ImplicitCodeDeps) {
    this.#deps = deps;
    this.catalog = deps.catalog;
    deps.catalog.pools = {
      query: deps.query,
      onScanned: (node, facts) => this.#onScanned(node, facts),
      onRefused: (error) => this.#warnRefused(error),
      onMissingPrivileges: (missing) => this.#warnMissing(missing),
    };
  }

  // ---------------------------------------------------------------- session state

  /** Whether reading any relation may change session state. */
  get readsChangeState(): boolean {
    for (const server of this.catalog.sources) {
      const { isolation: facts, changes } = server;
      if (facts && mustRecordReads(facts)) return true;
      if (hasPrivatePlans(server.model)) return true;
      if (changes === "none") continue;
      if ((typeof changes === "string" || affectsReads(changes)) && server.isInUse) return true;
    }
    return false;
  }

  /** The effect of the stored code that a statement may reach. Also keeps the scan up to date. */
  effectOf(node: NodeId, analysis: StatementAnalysis): CodeEffect | undefined {
    const hasCalls = analysis.userFunctions.length > 0;
    if (!usesCatalog(analysis))
      return analysis.statement.kind === "select"
        ? this.#scannedEffectOf(node, analysis)
        : undefined;
    const own = this.catalog.sourceOn(node);
    own.onUse();
    const { changes } = own;
    if (changes === "unknown") return mustCheck;
    // Plans stay shared while the code is unreadable, so only this keeps a function's TimeZone out of them.
    if (hasCalls && changes === "all" && own.wasRefused) return mustCheck;
    // The function may have been created directly on the server.
    if (hasCalls && callsUnknown(own, analysis)) {
      own.requestCheck();
      return mustCheck;
    }
    return worseOf(
      this.#scannedEffectOf(node, analysis),
      changes === "all" ? unscanned : undefined,
    );
  }

  #scannedEffectOf(node: NodeId, analysis: StatementAnalysis): CodeEffect | undefined {
    const own = this.catalog.sourceOn(node);
    let effect: CodeEffect | undefined;
    // A standby may have replayed DDL after its own check, so the other servers count too.
    for (const server of this.catalog.sources) {
      const found = effectOn(server, analysis);
      if (found !== undefined && (server === own || server.isInUse))
        effect = worseOf(found, effect);
    }
    return effect;
  }

  /** Whether any stored code, which a dynamic query could call, may change a built-in setting for the session. */
  mayChangeBuiltin(node: NodeId): boolean {
    const { isolation: facts, changes } = this.catalog.sourceOn(node);
    return changes !== "none" || facts?.changesBuiltin !== false;
  }

  /** Whether the statement is known to reach no code that reads sequence state or changes the session. */
  isKnownStateless(node: NodeId, analysis: StatementAnalysis): boolean {
    const { isolation: facts, changes } = this.catalog.sourceOn(node);
    if (facts === undefined || changes !== "none") return false;
    return (
      effectOfStatement(facts.effects, analysis) === undefined && !this.readsCurrval(node, analysis)
    );
  }

  /** Like `runsFunction`, but true while the model is incomplete. */
  mayRunCode(node: NodeId, analysis: StatementAnalysis): boolean {
    return this.catalog.sourceOn(node).changes !== "none" || this.runsFunction(node, analysis);
  }

  /** Whether the SQL itself calls a volatile function or a procedure of the user's. */
  callsVolatile(node: NodeId, { userFunctions }: StatementAnalysis): boolean {
    const { isolation: facts } = this.catalog.sourceOn(node);
    for (const { name } of userFunctions) if (facts?.isVolatile(name)) return true;
    return false;
  }

  /** Whether the statement reaches no code that is known to be newer than the model. */
  isScanned(node: NodeId, analysis: StatementAnalysis): boolean {
    const { changes } = this.catalog.sourceOn(node);
    if (typeof changes === "string") return changes === "none";
    return effectOfStatement(changes, analysis) === undefined;
  }

  /** Undefined if the server cannot confirm that these functions are unchanged. */
  checksumOf(node: NodeId, names: readonly string[]): FunctionChecksum | undefined {
    const { model } = this.catalog.sourceOn(node);
    if (model === undefined || !this.catalog.dialect.hasTransactionIds) return undefined;
    return functionChecksumOf(model, names);
  }

  /** Whether the statement may run a function of the user's, also through a trigger, view or policy. */
  runsFunction(node: NodeId, analysis: StatementAnalysis): boolean {
    const callers = this.catalog.sourceOn(node).isolation?.functionCallers;
    if (callers === undefined) return analysis.userFunctions.length > 0;
    return effectOfStatement(callers, analysis) !== undefined;
  }

  runsVolatile(node: NodeId, analysis: StatementAnalysis): boolean {
    const callers = this.catalog.sourceOn(node).isolation?.volatileCallers;
    return callers !== undefined && effectOfStatement(callers, analysis) !== undefined;
  }

  readsCustomSettings(node: NodeId): boolean {
    return this.catalog.sourceOn(node).isolation?.customSettings.areRead === true;
  }

  /** Whether the statement may run code that calls currval() or lastval(). */
  readsCurrval(node: NodeId, analysis: StatementAnalysis): boolean {
    const callers = this.catalog.sourceOn(node).isolation?.currvalCallers;
    return callers !== undefined && effectOfStatement(callers, analysis) !== undefined;
  }

  /**
   * Whether DISCARD SEQUENCES should wait until a client calls currval() or lastval(). It wastes the
   * cached values of a sequence, and could exhaust an integer column. A call in stored code comes too late.
   */
  defersSequenceDiscard(node: NodeId): boolean {
    const { isolation: facts, changes } = this.catalog.sourceOn(node);
    return changes === "none" && facts?.hasCachedSequences === true && !facts.currvalCallers;
  }

  /** Whether the statement may reach code that executes SQL which its source does not show. */
  runsDynamicSql(node: NodeId, analysis: StatementAnalysis): boolean {
    const callers = this.catalog.sourceOn(node).isolation?.dynamicCallers;
    return callers !== undefined && effectOfStatement(callers, analysis) !== undefined;
  }

  /** Called for each statement that a client executes. */
  recordReadSettings(analysis: StatementAnalysis, sql: string): void {
    for (const name of customSettingUseOf(analysis, sql).read) {
      if (this.#readByClients.has(name)) continue;
      // The oldest makes room, or one client's generated names would exclude all later ones.
      const [oldest = ""] = this.#readByClients;
      if (this.#readByClients.size >= SETTINGS_MAX) this.#readByClients.delete(oldest);
      this.#readByClients.add(name);
    }
  }

  /**
   * The custom settings that stored code or any client reads. Dynamic SQL can make a setting of any
   * name, and the server cannot list those, but only these have an effect.
   */
  readSettingsOn(node: NodeId): readonly string[] {
    const byCode = this.catalog.sourceOn(node).isolation?.readSettings ?? [];
    return [...byCode, ...this.#readByClients].filter((name) => !this.#refusedSettings.has(name));
  }

  /** A query of those has failed. The error names the setting that an extension hides. */
  onSettingRefused({ detail = "" }: BackendRefused): void {
    for (const [name] of detail.toLowerCase().matchAll(/[\w$]+(?:\.[\w$]+)+/g))
      if (this.#refusedSettings.size < SETTINGS_MAX) this.#refusedSettings.add(name);
  }

  /** Whether the statement calls a function that runs SQL, or one that was not scanned. */
  callsSql(node: NodeId, { userFunctions }: StatementAnalysis): boolean {
    const { isolation: facts } = this.catalog.sourceOn(node);
    for (const { name } of userFunctions) if (facts?.kindOf(name) !== "computes") return true;
    return false;
  }

  /**
   * Whether the statement's functions may change what other statements do to the session. Frequently
   * called ones create partitions, so only a DO block counts for DDL in general.
   */
  changesCode(node: NodeId, analysis: StatementAnalysis): boolean {
    const { isolation: facts, changes } = this.catalog.sourceOn(node);
    const isBlock = isDoBlock(analysis);
    for (const { name } of analysis.userFunctions) {
      const kind = facts?.kindOf(name);
      if (
        kind === "adds_effects" ||
        (isBlock && (kind === "defines_objects" || changes !== "none"))
      )
        return true;
    }
    return false;
  }

  // ---------------------------------------------------------------- plans

  /** The cause, if no client may use another's plans. */
  get perClientRisk(): PlanRisk | undefined {
    for (const server of this.catalog.sources) {
      const risk = server.isolation?.planRisk;
      // The old scan of an unused server must not outlast the fix.
      if (risk?.isPerClient && (server.isInUse || !this.catalog.sources.some(isInUse))) return risk;
    }
    return undefined;
  }

  planRiskOn(node: NodeId): PlanRisk {
    const server = this.catalog.sourceOn(node);
    const { isolation: facts, changes } = server;
    if (facts?.planRisk.isPerClient) return facts.planRisk;
    const { perClientRisk } = this;
    if (perClientRisk !== undefined) return perClientRisk;
    if (changes === "none") return facts?.planRisk ?? unknownRisk;
    return server.isInUse && !server.wasRefused ? pendingRisk : unknownRisk;
  }

  // ---------------------------------------------------------------- log

  #onScanned(node: NodeId, { planRisk }: IsolationFacts): void {
    const { log, database } = this.#deps;
    log.write("DEBUG1", `scanned the stored code of database "${database}" on DB node ${node}`);
    const { isPerClient, cause } = planRisk;
    if (!isPerClient || cause === undefined) return;
    const description = cause.function === undefined ? cause.via : `function ${cause.function}`;
    if (description === this.#loggedRisk) return;
    this.#loggedRisk = description;
    log.write("LOG", `cached plans in database "${database}" may embed settings`, {
      detail: `The ${description} is declared IMMUTABLE but depends on a setting or the role. pgpool runs DISCARD PLANS when a connection changes clients.`,
      hint: "Declare the function STABLE.",
    });
  }

  #warnRefused({ code, detail }: BackendRefused): void {
    const message = `could not read the functions and views of database "${this.#deps.database}"`;
    this.#warnOnce(`${code}`, message, {
      detail: `${detail}. In transaction pooling, a client that may have run unreadable code is pinned.`,
      hint: 'Check timeouts and locks on the system catalogs. "pgpool doctor" lists missing privileges.',
    });
  }

  #warnMissing(missing: MissingPrivileges): void {
    const { message, ...fields } = describeMissing(missing, this.#deps.database);
    // With a user per tenant, all lack the same privileges.
    this.#warnOnce(missing.objects.join(), message, fields);
  }

  #warnOnce(key: string, message: string, fields: { detail: string; hint: string }): void {
    if (this.#loggedWarnings.has(key)) return;
    this.#loggedWarnings.add(key);
    this.#deps.log.write("WARNING", message, fields);
  }
}

const affectsReads = ({ reads, mentions }: CodeEffects): boolean =>
  reads.worst !== undefined || mentions.worst !== undefined;

const mustRecordReads = (facts: IsolationFacts): boolean =>
  affectsReads(facts.effects) ||
  affectsReads(facts.functionCallers) ||
  facts.customSettings.areDefinedByReads;

const isInUse = (server: ModelSource): boolean => server.isInUse;

function effectOn(
  { isolation: facts, changes }: ModelSource,
  analysis: StatementAnalysis,
): CodeEffect | undefined {
  const effect = facts && effectOfStatement(facts.effects, analysis);
  return typeof changes === "string"
    ? effect
    : worseOf(effect, effectOfStatement(changes, analysis));
}

function callsUnknown(
  { isolation: facts, changes }: ModelSource,
  analysis: StatementAnalysis,
): boolean {
  // The names found in a DO block may be keywords or types.
  if (facts === undefined || isDoBlock(analysis)) return false;
  for (const { name, schema } of analysis.userFunctions) {
    if (schema === "pg_temp" || facts.kindOf(name) !== undefined) continue;
    if (typeof changes === "string" || changes.calls.of(name) === undefined) return true;
  }
  return false;
}
