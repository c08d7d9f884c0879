/**
 * The state of a session in the slot pool that its own SQL does not show, or that no reset removes.
 * The slot pool never inspects a connection, so this is inferred from the model, and kept until the
 * session ends.
 */
import { emptySet, writableSet } from "../../../core/base/shared_empty.ts";
import { isResultSetting } from "../../../core/failover/replication/result_settings.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { mayBeCustom } from "../../../core/sql/analysis/code/findings.ts";
import { stateFlag } from "../../../core/sql/analysis/session_state_flags.ts";
import type { SettingName } from "../code_properties.ts";
import { type CodeState, codeState, codeStateOf } from "../code_state.ts";
import type { DatabaseModel } from "../database_model.ts";
import { isolationFactsOf } from "../isolation_facts.ts";
import { isDoBlock, usesCatalog } from "../statement_reach.ts";
import type { SessionCatalog } from "./session_catalog.ts";

/** Limits both sets, since clients can invent statements and names. */
const ENTRIES_MAX = 100;

interface CachedRoutes {
  invalidate(): void;
}

export class InferredState {
  readonly #catalog: SessionCatalog;
  readonly #routes: CachedRoutes;
  #state: CodeState = codeState.nothing;
  /** Custom settings stay defined through any reset. */
  #definedSettings: Set<SettingName> = emptySet;
  /** The statements that ran while the model was missing or possibly outdated. */
  #unchecked: Set<StatementAnalysis> = emptySet;
  /** The last model that was applied to them. */
  #checkedWith: WeakRef<DatabaseModel> | undefined;

  constructor(catalog: SessionCatalog, routes: CachedRoutes) {
    this.#catalog = catalog;
    this.#routes = routes;
  }

  /** Whether a read on a standby could return other results. */
  get affectsReads(): boolean {
    return this.#has(codeState.affectsReads);
  }

  /** Whether the session would lose state on a new connection. */
  get hasObjects(): boolean {
    return this.#has(codeState.objects);
  }

  /** Whether the next client could tell its connections from new ones after a reset. */
  get survivesReset(): boolean {
    if (this.#has(codeState.permanent)) return true;
    const { model } = this.#catalog.model.source;
    return this.#definedSettings.values().some((name) => !hasOnlyGuardedReads(model, name));
  }

  /** A statement that fails can create state too, so this does not wait for the response. */
  onSent(analysis: StatementAnalysis): void {
    this.#recordSql(analysis);
    if (!usesCatalog(analysis) && analysis.prepares.length === 0) return;
    const { model } = this.#catalog.model.source;
    if (model !== undefined) this.#recordCode(model, analysis);
    if (this.#isModelCurrent || this.#unchecked.size >= ENTRIES_MAX) return;
    // A cached route would bypass `affectsReads`.
    if (this.#unchecked.size === 0) this.#routes.invalidate();
    this.#unchecked = writableSet(this.#unchecked).add(analysis);
  }

  #has(state: CodeState): boolean {
    if (this.#unchecked.size > 0) this.#recheck();
    return (this.#state & state) !== 0;
  }

  #recheck(): void {
    const { model } = this.#catalog.model.source;
    if (model === undefined) return;
    if (model !== this.#checkedWith?.deref()) {
      for (const analysis of this.#unchecked) this.#recordCode(model, analysis);
      this.#checkedWith = new WeakRef(model);
    }
    if (this.#isModelCurrent) this.#unchecked = emptySet;
  }

  get #isModelCurrent(): boolean {
    const { isSuspected, isDue } = this.#catalog.model.source;
    return !isSuspected && !isDue && !this.#catalog.visibility.ranDdl;
  }

  #recordSql(analysis: StatementAnalysis): void {
    const { stateFlags, settingChanges, nodeSettingScope, isAnalysed } = analysis;
    // LOAD and setseed()
    if ((stateFlags.acquires & stateFlag.other) !== 0) this.#state |= codeState.permanent;
    if (nodeSettingScope !== "nothing" && (!isAnalysed || isDoBlock(analysis)))
      this.#define(undefined);
    for (const { name } of settingChanges) {
      if (name === "seed") this.#state |= codeState.permanent;
      else if (mayBeCustom(name)) this.#define(name);
    }
  }

  #recordCode(model: DatabaseModel, analysis: StatementAnalysis): void {
    const added = codeStateOf(model)(analysis) & ~this.#state;
    this.#state |= added;
    if ((added & codeState.affectsReads) !== 0) this.#routes.invalidate();
    for (const name of isolationFactsOf(model).customSettings.definedBy(analysis))
      this.#define(name);
    // PL/pgSQL keeps the variable types of a function's first call.
    if (this.#catalog.database.migrations.ambiguousTypes?.mayReach(model, analysis))
      this.#state |= codeState.permanent;
  }

  #define(name: SettingName): void {
    // A reset restores the default of an extension's setting.
    if (name !== undefined && isResultSetting(name)) return;
    const isFull = this.#definedSettings.size >= ENTRIES_MAX;
    this.#definedSettings = writableSet(this.#definedSettings).add(isFull ? undefined : name);
  }
}

/** Whether stored code reads the setting, and only in ways that treat `''` like an undefined one. */
function hasOnlyGuardedReads(model: DatabaseModel | undefined, name: SettingName): boolean {
  if (model === undefined || name === undefined) return false;
  const { readSettings, customSettings } = isolationFactsOf(model);
  return readSettings.includes(name) && !customSettings.isUnguarded(name);
}
