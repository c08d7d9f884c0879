/**
 * Decides which connections can serve one client. A server process keeps two things that no command
 * resets: the custom settings that were ever defined, and the variable types of compiled functions.
 *
 * Only the next statement is known. While a block can still move, its connection must be compatible only with
 * that statement. Otherwise it must be compatible with any that may follow.
 */

import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { customSettingUseOf, noCustomSettings } from "../../core/sql/analysis/custom_settings.ts";
import { isBegin, isPlainEnd } from "../../core/sql/analysis/transaction_end.ts";
import type { SettingName } from "../catalog/code_properties.ts";
import type { AmbiguousTypes } from "../catalog/compiled_facts.ts";
import type { SettingFacts } from "../catalog/setting_facts.ts";
import { usesCatalog } from "../catalog/statement_reach.ts";
import type { StatementText } from "../protocol/statement_text.ts";
import { customNamesOf, type SessionSettings } from "../server/session_settings.ts";
import type { NextPath } from "./code/compiled_functions.ts";
import { pathAfter, pathChangeOf, type SearchPath, searchPathOf } from "./code/search_paths.ts";
import type { ConnectionState } from "./connection_state.ts";
import type { PoolContext } from "./pool_context.ts";
import { DefinedSettings } from "./settings/defined_settings.ts";

/** `defines_setting`: the client would define a setting there, which makes it incompatible with some others. */
export type Compatibility = "compatible" | "defines_setting" | "incompatible";

/** Bounds the memory of one long transaction. */
const UNSCANNED_MAX = 100;
const READS_MAX = 16;
/** A client with more transaction blocks justifies one new connection per setting. */
const NEW_CLIENT_BLOCKS = 20;

/** The next statement may be a BEGIN, or a set_config() whose name is bound later. */
const hidesPath = (next: StatementAnalysis): boolean =>
  (isBegin(next.statement) && !next.multiStatement) ||
  next.settingChanges.some(({ name }) => name === undefined);

interface Client {
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly host: { readonly log: Pick<Log, "write"> };
}

export class ConnectionCompatibility {
  readonly #client: Client;
  /** What a connection of the client's own would have. */
  #defined = new DefinedSettings();
  /** Those of `#defined` that only one execution has assigned. */
  #assignedOnce: Set<SettingName> | undefined;
  /** Whether the client's SQL reads settings by a computed name. */
  #readsAll = false;
  /** The statement that waits to be sent, and what its SQL does. */
  #next: StatementAnalysis | undefined;
  #nextUse = noCustomSettings;
  /** Empty unless it changes a setting. */
  #nextSql = "";
  #isAlone = false;
  /** Whether its block can still move after it. */
  #staysMovable = false;
  /** The search_path that a replay of its block sets. */
  #blockPath: { readonly path: SearchPath } | undefined;
  /** If false, only BEGIN has run since the last acquire. */
  hasRun = false;
  /** Whether a statement since the last acquire has tied its transaction to the connection. */
  #isFixed = false;
  /** Statements that may have run code which the model lacks. */
  #unscanned: StatementAnalysis[] | undefined;
  /** The reads of the current block since its last new setting. */
  #reads: Set<StatementAnalysis> | undefined;
  #blockCount = 0;

  constructor(client: Client) {
    this.#client = client;
  }

  inherit(from: ConnectionCompatibility): void {
    this.#defined = from.#defined;
    this.#readsAll = from.#readsAll;
  }

  /**
   * Called before a connection is acquired. `isAlone`: the statement is the only one of its request,
   * outside a transaction block. `isMovable`: its block has been able to move so far.
   */
  beforeStatement(
    analysis: StatementAnalysis,
    sql: string,
    isAlone: boolean,
    isMovable: boolean,
  ): void {
    const use = customSettingUseOf(analysis, sql);
    // A waiting statement is announced again, and keeps what `setBlock` has said.
    if (!isMovable || analysis !== this.#next) this.#staysMovable = isMovable;
    if (!isMovable) this.#blockPath = undefined;
    this.#next = analysis;
    this.#nextUse = use;
    this.#nextSql = analysis.settingChanges.length > 0 ? sql : "";
    this.#isAlone = isAlone;
    if (use === noCustomSettings) return;
    const { customSettings } = this.#client.pool;
    customSettings.areRead ||= use.readsAny;
    for (const name of use.unguarded)
      if (name === undefined) this.#readsAll = true;
      else customSettings.unguarded.add(name);
  }

  /** Called once the statement is routed. */
  setBlock(staysMovable: boolean, log: readonly StatementText[] | undefined): void {
    this.#staysMovable = staysMovable;
    const entry = log?.findLast(({ analysis }) => pathChangeOf(analysis));
    const change = entry && pathChangeOf(entry.analysis);
    this.#blockPath = change && { path: pathAfter(change, entry.sql) };
  }

  /** The next statement, if nothing else will run on the connection that it acquires. */
  get wholeTransaction(): StatementAnalysis | undefined {
    const next = this.#next;
    if (next === undefined || !this.#isAlone || next.multiStatement) return undefined;
    const { kind } = next.statement;
    // A statement that pins its client may be followed by any other.
    return (kind === "select" || kind === "write") && next.stateLevel === "nothing"
      ? next
      : undefined;
  }

  // ---------------------------------------------------------------- choosing

  of({ backend: { node }, definedSettings, compiledFunctions }: ConnectionState): Compatibility {
    const { implicitCode, customSettings, usedPaths } = this.#client.pool;
    const { ambiguousTypes: types } = implicitCode.catalog.migrations;
    if (
      types &&
      this.#needsTypes(node, types) &&
      !compiledFunctions.isCompatible(types, usedPaths, this.#nextPath)
    )
      return "incompatible";
    if (this.#rejectsAny(node, definedSettings)) return "incompatible";
    for (const name of customSettings.defined.names)
      if (!definedSettings.has(name) && this.#isUnguarded(node, name) && this.#accepts(node, name))
        return "defines_setting";
    return "compatible";
  }

  /** Whether other clients have defined a setting that this one needs undefined. */
  needsUndefinedSetting(node: NodeId): boolean {
    return this.#rejectsAny(node, this.#client.pool.customSettings.defined);
  }

  /** Whether a block should start on any connection, and move if a statement needs another. */
  defersChoice(node: NodeId): boolean {
    const { customSettings, implicitCode } = this.#client.pool;
    if (implicitCode.catalog.migrations.ambiguousTypes !== undefined) return true;
    return this.#blockCount < NEW_CLIENT_BLOCKS && this.#lacksAny(node, customSettings.defined);
  }

  /** Whether some statement could tell that one of these is not the client's own. */
  #lacksAny(node: NodeId, { names }: DefinedSettings): boolean {
    for (const name of names)
      if (!this.#hasDefined(name) && this.#isUnguarded(node, name)) return true;
    return false;
  }

  #rejectsAny(node: NodeId, { names }: DefinedSettings): boolean {
    for (const name of names) {
      if (this.#accepts(node, name) || !this.#isUnguarded(node, name)) continue;
      if (this.#nextReads(node, name) || !this.#servesOnlyNext(node)) return true;
    }
    return false;
  }

  /** Whether no later statement depends on the connection, and the model shows all that the next one reads. */
  #servesOnlyNext(node: NodeId): boolean {
    const { implicitCode } = this.#client.pool;
    const whole = this.wholeTransaction;
    if (this.#next !== undefined && this.#nextUse.unguarded.length > 0) return false;
    if (whole !== undefined) return implicitCode.isKnownStateless(node, whole);
    if (!this.#staysMovable || !this.defersChoice(node) || this.#mayRunUnscanned(node))
      return false;
    return this.#mayPrecedeMove || this.#hasUnguarded(node);
  }

  /** Whether the client has made a setting that some statement reads, such as its tenant. */
  #hasUnguarded(node: NodeId): boolean {
    return this.#defined.names.some((name) => this.#isUnguarded(node, name));
  }

  /** A move restarts now(), so other reads get a connection on which their block can stay. */
  get #mayPrecedeMove(): boolean {
    const next = this.#next;
    return !next?.readTables.length || this.#client.pool.customSettings.lookups.has(next);
  }

  #mayRunUnscanned(node: NodeId): boolean {
    const { isolation, changes } = this.#client.pool.implicitCode.catalog.sourceOn(node);
    if (this.#next === undefined || (isolation !== undefined && changes === "none")) return false;
    return this.#next.readTables.length + this.#next.userFunctions.length > 0;
  }

  /** A statement that sets the path is followed by calls, so it saves them a move. */
  #needsTypes(node: NodeId, types: AmbiguousTypes): boolean {
    const next = this.#next;
    if (!this.#staysMovable || !this.#mayPrecedeMove || this.#mayRunUnscanned(node)) return true;
    if (next === undefined) return false;
    const change = pathChangeOf(next);
    if (change !== undefined) return pathAfter(change, this.#nextSql) !== undefined;
    return types.mayReach(this.#client.pool.implicitCode.catalog.sourceOn(node).model, next);
  }

  /** Whether the client has defined the setting, or will do so before it reads it. */
  #accepts(node: NodeId, name: SettingName): boolean {
    if (this.#hasDefined(name)) return true;
    const next = this.#next;
    if (next === undefined || this.#nextReads(node, name)) return false;
    if (this.#nextUse.defined.includes(name)) return true;
    const byCode = this.#factsOn(node)?.definedBy(next);
    return byCode !== undefined && (byCode.includes(name) || byCode.includes(undefined));
  }

  #hasDefined(name: SettingName): boolean {
    const { pool, settings } = this.#client;
    if (this.#defined.has(name) || settings.values.has(name ?? "")) return true;
    return pool.customSettings.predefined.includes(name);
  }

  #nextReads(node: NodeId, name: SettingName): boolean {
    if (this.#nextUse.definedFirst.includes(name)) return false;
    if (this.#nextUse.unguarded.includes(name)) return true;
    return this.#next !== undefined && this.#factsOn(node)?.isReadBy(this.#next, name) === true;
  }

  /** Whether any SQL or stored code may tell that the setting is defined. */
  #isUnguarded(node: NodeId, name: SettingName): boolean {
    const { implicitCode, customSettings } = this.#client.pool;
    const { isolation, changes } = implicitCode.catalog.sourceOn(node);
    if (this.#readsAll || isolation === undefined || changes !== "none") return true;
    const { unguarded } = customSettings;
    const isInSql = name === undefined ? unguarded.names.length > 0 : unguarded.has(name);
    return isInSql || isolation.customSettings.isUnguarded(name);
  }

  #factsOn(node: NodeId): SettingFacts | undefined {
    return this.#client.pool.implicitCode.catalog.sourceOn(node).isolation?.customSettings;
  }

  get #nextPath(): NextPath {
    const next = this.#next;
    const change = next && pathChangeOf(next);
    const { path: current } = this.#blockPath ?? { path: searchPathOf(this.#client.settings) };
    const path = change ? pathAfter(change, this.#nextSql) : current;
    const isUncertain = next === undefined || path === undefined || hidesPath(next);
    return { path, isUncertain, isLast: this.#staysMovable || this.wholeTransaction !== undefined };
  }

  // ---------------------------------------------------------------- conflicts

  /** The error for the next statement, if it would see another client's state on the acquired connection. */
  conflictOn(connection: ConnectionState): PgpoolError | undefined {
    const { backend, compiledFunctions, definedSettings, hasForeignSettings } = connection;
    const next = this.#next;
    if (next === undefined) return undefined;
    if (compiledFunctions.conflictsWith(this.#client.pool, backend.node, next, this.#blockPath))
      return new StateConflict("A function there was compiled for another search_path.");
    for (const name of definedSettings.names) {
      if (this.#hasDefined(name)) continue;
      // Code that a migration has added since the acquire must not fail a pinned client for good.
      const isInSql = name !== undefined && this.#nextUse.unguarded.includes(name);
      if (!(hasForeignSettings || isInSql) || !this.#nextReads(backend.node, name)) continue;
      const setting = name === undefined ? "a custom setting" : `"${name}"`;
      return new StateConflict(
        `The statement may read ${setting}, which another client has defined there.`,
      );
    }
    return undefined;
  }

  // ---------------------------------------------------------------- recording

  onAcquire(connection: ConnectionState): void {
    const { settings, pool } = this.#client;
    this.hasRun = this.#isFixed = false;
    this.#defined.addSettings(settings);
    for (const name of this.#defined.names) pool.customSettings.defined.add(name);
    connection.compiledFunctions.onAcquire(searchPathOf(settings));
    connection.hasForeignSettings = this.#lacksAny(
      connection.backend.node,
      connection.definedSettings,
    );
  }

  /** Called when a statement is sent for execution. */
  record(connection: ConnectionState, analysis: StatementAnalysis, sql: string): void {
    const { pool } = this.#client;
    const { node } = connection.backend;
    const setBy = this.#isFixed ? "late" : this.#staysMovable ? undefined : "early";
    // A deferred BEGIN is sent when the statement after it is already waiting.
    const isOnlyBegin = isBegin(analysis.statement) && !analysis.multiStatement;
    if (isBegin(analysis.statement)) this.#blockCount++;
    this.hasRun ||= !isOnlyBegin;
    this.#isFixed ||= !isOnlyBegin && !this.#staysMovable;
    if (this.hasRun || this.#next === analysis) this.#next = undefined;
    connection.compiledFunctions.onStatement(pool, node, analysis, sql, setBy);
    if (analysis.readTables.length > 0 && this.#blockCount < NEW_CLIENT_BLOCKS)
      this.#recordRead(analysis);
    if (analysis.settingChanges.length > 0 && pathChangeOf(analysis)) this.#recordLookups();
    if (isPlainEnd(analysis)) this.#reads = undefined;
    for (const name of customSettingUseOf(analysis, sql).defined) this.#define(connection, name);
    if (!usesCatalog(analysis)) return;
    this.#recordCode(connection, analysis);
    if (pool.implicitCode.catalog.sourceOn(node).changes === "none") return;
    this.#unscanned ??= [];
    if (this.#unscanned.length < UNSCANNED_MAX) this.#unscanned.push(analysis);
  }

  /** Undoes `record` for the settings that nothing else has defined. */
  onSettingsSkipped({ settingChanges }: StatementAnalysis): void {
    for (const { name } of settingChanges)
      if (this.#assignedOnce?.delete(name)) this.#defined.delete(name);
  }

  #recordRead(analysis: StatementAnalysis): void {
    if (this.#blockCount === 0 || this.#isAlone || analysis.writes.length > 0) return;
    this.#reads ??= new Set();
    if (this.#reads.size < READS_MAX) this.#reads.add(analysis);
  }

  #recordLookups(): void {
    for (const read of this.#reads ?? []) this.#client.pool.customSettings.lookups.add(read);
    this.#reads = undefined;
  }

  #recordCode(connection: ConnectionState, analysis: StatementAnalysis): void {
    const facts = this.#factsOn(connection.backend.node);
    if (facts !== undefined)
      for (const name of facts.definedBy(analysis)) this.#define(connection, name);
  }

  /** Called after an inspection, which has updated the model if new code defines a setting. */
  onInspected(connection: ConnectionState): void {
    for (const analysis of this.#unscanned ?? []) this.#recordCode(connection, analysis);
    this.#unscanned = undefined;
    for (const name of customNamesOf(connection.settings.values)) this.#define(connection, name);
  }

  #define({ backend, definedSettings }: ConnectionState, name: SettingName): void {
    const { customSettings, engine } = this.#client.pool;
    const isNew = !this.#defined.has(name) && !customSettings.predefined.includes(name);
    if (isNew) {
      this.#recordLookups();
      this.#assignedOnce ??= new Set();
      this.#assignedOnce.add(name);
    } else this.#assignedOnce?.delete(name);
    const isFirstDefinition =
      isNew && !definedSettings.has(name) && this.#isUnguarded(backend.node, name);
    if (isFirstDefinition && customSettings.onFirstDefinition(engine.steadyClock()))
      this.#logChurn(name);
    this.#defined.add(name);
    definedSettings.add(name);
    customSettings.defined.add(name);
  }

  #logChurn(name = "app.name"): void {
    this.#client.host.log.write("LOG", "custom settings cause many new server connections", {
      detail: `New clients need a connection on which "${name}" is undefined, and then define it.`,
      hint: `Make it before the transaction's first write, or read it as nullif(current_setting('${name}', true), '').`,
    });
  }
}

class StateConflict extends PgpoolError {
  override readonly sqlstate = "40001";
  override readonly severity = "ERROR";

  constructor(detail: string) {
    super("the server connection of this transaction has another client's state", {
      detail,
      hint: "Repeat the transaction. If this persists, connect again, and check that the server accepts new connections.",
    });
  }
}
