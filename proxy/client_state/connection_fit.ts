/**
 * Decides which connections can serve one client. A server process keeps two things that no command
 * resets: the custom settings that were ever defined, and the variable types of compiled functions.
 *
 * A transaction cannot change its connection, so the decision covers everything that the client may
 * run. Only its first statement is known.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { customSettingUseOf, noCustomSettings } from "../../core/sql/analysis/custom_settings.ts";
import type { SessionSettings } from "../backend/session_settings.ts";
import type { SettingName } from "../catalog/code_properties.ts";
import { usesCatalog } from "../catalog/statement_reach.ts";
import { pathAfter, pathChangeOf, type SearchPath, searchPathOf } from "./code/search_paths.ts";
import type { ConnectionState } from "./connection_state.ts";
import type { PoolContext } from "./pool_context.ts";
import { DefinedSettings } from "./settings/defined_settings.ts";

/** `defines`: the client would define a setting there, which makes it unfit for some others. */
export type Fit = "good" | "defines" | "unfit";

/** Bounds the memory of one long transaction. */
const UNSCANNED_MAX = 100;

interface Client {
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly loneStatement: StatementAnalysis | undefined;
}

export class ConnectionFit {
  readonly #client: Client;
  /** What a connection of the client's own would have. */
  #defined = new DefinedSettings();
  /** Whether the client's SQL reads settings by a computed name. */
  #readsAll = false;
  /** The statement that waits to be sent, and what its SQL does. */
  #next: StatementAnalysis | undefined;
  #nextUse = noCustomSettings;
  /** Empty unless it changes a setting. */
  #nextSql = "";
  /** Statements that may have run code which the model lacks. */
  #unscanned: StatementAnalysis[] | undefined;
  #hasRunInBlock = false;

  constructor(client: Client) {
    this.#client = client;
  }

  inherit(from: ConnectionFit): void {
    this.#defined = from.#defined;
    this.#readsAll = from.#readsAll;
  }

  /** Called before a connection is acquired for the statement. */
  beforeStatement(analysis: StatementAnalysis, sql: string): void {
    const use = customSettingUseOf(analysis, sql);
    this.#next = analysis;
    this.#nextUse = use;
    this.#nextSql = analysis.settingChanges.length > 0 ? sql : "";
    if (use === noCustomSettings) return;
    const { customSettings } = this.#client.pool;
    customSettings.areRead ||= use.readsAny;
    for (const name of use.unguarded)
      if (name === undefined) this.#readsAll = true;
      else customSettings.unguarded.add(name);
  }

  // ---------------------------------------------------------------- choosing

  of({ backend: { node }, definedSettings, compiledFunctions }: ConnectionState): Fit {
    const { pool, loneStatement } = this.#client;
    const { implicitCode, customSettings, latePaths } = pool;
    const { ambiguousTypes } = implicitCode.catalog.migrations;
    // A statement that pins its client may be followed by any other.
    const late = (loneStatement?.stateLevel ?? "state") === "state" ? latePaths : undefined;
    if (ambiguousTypes && !compiledFunctions.suits(ambiguousTypes, this.#searchPath, late))
      return "unfit";
    if (this.#rejectsAny(node, definedSettings)) return "unfit";
    for (const name of customSettings.defined.names)
      if (
        !definedSettings.has(name) &&
        this.#hasDefined(node, name) &&
        this.#isUnguarded(node, name)
      )
        return "defines";
    return "good";
  }

  /** Whether other clients have defined a setting that this one needs undefined. */
  needsUndefinedSetting(node: NodeId): boolean {
    return this.#rejectsAny(node, this.#client.pool.customSettings.defined);
  }

  /**
   * Whether the choice should wait for the statement after BEGIN. A new client often defines its
   * settings there, and then needs no connection that lacks them.
   */
  awaitsFirstStatement(node: NodeId): boolean {
    const { ambiguousTypes } = this.#client.pool.implicitCode.catalog.migrations;
    return (
      ambiguousTypes !== undefined || (!this.#hasRunInBlock && this.needsUndefinedSetting(node))
    );
  }

  #rejectsAny(node: NodeId, { names }: DefinedSettings): boolean {
    for (const name of names)
      if (!this.#hasDefined(node, name) && this.#isUnguarded(node, name)) return true;
    return false;
  }

  /** Includes what the next statement defines without reading it. */
  #hasDefined(node: NodeId, name: SettingName): boolean {
    const { settings, pool } = this.#client;
    if (this.#defined.has(name) || settings.values.has(name ?? "")) return true;
    const [next, { defined, unguarded }] = [this.#next, this.#nextUse];
    if (next === undefined || unguarded.includes(name)) return false;
    if (defined.includes(name)) return true;
    const facts = pool.implicitCode.catalog.sourceOn(node).isolation?.customSettings;
    for (const each of facts?.definitionsBy(next) ?? [])
      if (each.name === name || each.name === undefined) return !each.isRead;
    return false;
  }

  /** Whether any SQL or stored code may tell that the setting is defined. */
  #isUnguarded(node: NodeId, name: SettingName): boolean {
    const { implicitCode, customSettings } = this.#client.pool;
    const { isolation, changes } = implicitCode.catalog.sourceOn(node);
    if (this.#readsAll || isolation === undefined || changes !== "none") return true;
    const { unguarded } = isolation.customSettings;
    if (name === undefined) return unguarded.size + customSettings.unguarded.names.length > 0;
    return unguarded.has(name) || unguarded.has(undefined) || customSettings.unguarded.has(name);
  }

  /** The one that the next statement leaves, if that is known before its Bind. */
  get #searchPath(): SearchPath {
    const change = this.#next && pathChangeOf(this.#next);
    return change ? pathAfter(change, this.#nextSql) : searchPathOf(this.#client.settings);
  }

  // ---------------------------------------------------------------- recording

  onAcquire(connection: ConnectionState): void {
    const { settings, pool } = this.#client;
    this.#defined.addSettings(settings);
    for (const name of this.#defined.names) pool.customSettings.defined.add(name);
    connection.compiledFunctions.onAcquire(searchPathOf(settings), this.#searchPath);
  }

  /** Called when a statement is sent for execution. */
  record(connection: ConnectionState, analysis: StatementAnalysis, sql: string): void {
    const { implicitCode } = this.#client.pool;
    const { node } = connection.backend;
    this.#next = undefined;
    this.#hasRunInBlock ||= analysis.statement.kind === "transaction";
    connection.compiledFunctions.onStatement(this.#client.pool, node, analysis, sql);
    for (const name of customSettingUseOf(analysis, sql).defined) this.#define(connection, name);
    if (!usesCatalog(analysis)) return;
    this.#recordCode(connection, analysis);
    if (implicitCode.catalog.sourceOn(node).changes === "none") return;
    this.#unscanned ??= [];
    if (this.#unscanned.length < UNSCANNED_MAX) this.#unscanned.push(analysis);
  }

  #recordCode(connection: ConnectionState, analysis: StatementAnalysis): void {
    const { isolation } = this.#client.pool.implicitCode.catalog.sourceOn(connection.backend.node);
    if (isolation === undefined) return;
    for (const { name } of isolation.customSettings.definitionsBy(analysis))
      this.#define(connection, name);
  }

  /** Called after an inspection, which has updated the model if new code defines a setting. */
  onInspected(connection: ConnectionState): void {
    for (const analysis of this.#unscanned ?? []) this.#recordCode(connection, analysis);
    this.#unscanned = undefined;
    this.#defined.addSettings(connection.settings);
  }

  #define({ definedSettings }: ConnectionState, name: SettingName): void {
    this.#defined.add(name);
    definedSettings.add(name);
    this.#client.pool.customSettings.defined.add(name);
  }
}
