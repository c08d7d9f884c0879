/**
 * Decides which connections can serve one client. A server process keeps three things that no command
 * resets: the custom settings that were ever defined, the variable types of compiled functions, and its ID.
 *
 * A transaction cannot change its connection, and only its first statement is known. If the rest
 * differs from all that the pool has seen, so that the choice proves wrong, the client is refused.
 */
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { FunctionName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { customSettingUseOf, noCustomSettings } from "../../core/sql/analysis/custom_settings.ts";
import { isBegin } from "../../core/sql/analysis/transaction_end.ts";
import { returnsPid } from "../../core/sql/rewrite/own_pid.ts";
import type { SettingName } from "../catalog/code_properties.ts";
import type { SettingFacts } from "../catalog/setting_facts.ts";
import { usesCatalog } from "../catalog/statement_reach.ts";
import { customNamesOf, type SessionSettings } from "../server/session_settings.ts";
import type { NextPath } from "./code/compiled_functions.ts";
import { pathAfter, pathChangeOf, searchPathOf } from "./code/search_paths.ts";
import type { ConnectionState } from "./connection_state.ts";
import type { PoolContext } from "./pool_context.ts";
import { DefinedSettings } from "./settings/defined_settings.ts";
import { type Opening, openingOf } from "./settings/setting_forecast.ts";

/** `defines`: the client would define a setting there, which makes it unfit for some others. */
export type Fit = "good" | "defines" | "unfit";

/** Bounds the memory of one long transaction. */
const UNSCANNED_MAX = 100;
/** A client with more transaction blocks can afford to use up one connection per setting. */
const NEW_CLIENT_BLOCKS = 20;

const PID_SQL_LENGTH_MAX = 4096;

const isBackendPid = ({ name }: FunctionName): boolean => name === "pg_backend_pid";

/** The next statement may be a BEGIN, or a set_config() whose name is bound later. */
const hidesPath = (next: StatementAnalysis): boolean =>
  (isBegin(next.statement) && !next.multiStatement) ||
  next.settingChanges.some(({ name }) => name === undefined);

interface Client {
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly host: { readonly log: Pick<Log, "write"> };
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
  #isAlone = false;
  #isFastPath = false;
  /** The first statement since the last acquire, other than BEGIN. */
  #first: StatementAnalysis | undefined;
  /** Statements that may have run code which the model lacks. */
  #unscanned: StatementAnalysis[] | undefined;
  #blockCount = 0;
  /** Defined once it has selected a real process ID. A connection must not keep the client alive. */
  #identity: object | undefined;

  constructor(client: Client) {
    this.#client = client;
  }

  inherit(from: ConnectionFit): void {
    this.#defined = from.#defined;
    this.#readsAll = from.#readsAll;
  }

  /**
   * Called before a connection is acquired. `isAlone`: the statement is the only one of its request,
   * outside a transaction block. `isFastPath`: no later statement of its transaction could be refused.
   */
  beforeStatement(
    analysis: StatementAnalysis,
    sql: string,
    isAlone: boolean,
    isFastPath: boolean,
  ): void {
    const use = customSettingUseOf(analysis, sql);
    this.#next = analysis;
    this.#nextUse = use;
    this.#nextSql = analysis.settingChanges.length > 0 ? sql : "";
    this.#isAlone = isAlone;
    this.#isFastPath = isFastPath;
    if (use === noCustomSettings) return;
    const { customSettings } = this.#client.pool;
    customSettings.areRead ||= use.readsAny;
    for (const name of use.unguarded)
      if (name === undefined) this.#readsAll = true;
      else customSettings.unguarded.add(name);
  }

  /** If false, the last connection was chosen for the statement that waits. */
  get hasRun(): boolean {
    return this.#first !== undefined;
  }

  get holdsPid(): boolean {
    return this.#identity !== undefined;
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

  of({ backend: { node }, definedSettings, compiledFunctions, pidHolder }: ConnectionState): Fit {
    if (pidHolder !== undefined && pidHolder !== this.#identity) return "unfit";
    const { implicitCode, customSettings, usedPaths } = this.#client.pool;
    const { ambiguousTypes: types } = implicitCode.catalog.migrations;
    if (types && !compiledFunctions.suits(types, usedPaths, this.#nextPath)) return "unfit";
    if (this.#rejectsAny(node, definedSettings) && !this.#readsNone(node, definedSettings))
      return "unfit";
    for (const name of customSettings.defined.names)
      if (!definedSettings.has(name) && this.#isUnguarded(node, name) && this.#accepts(node, name))
        return "defines";
    return "good";
  }

  /** Whether other clients have defined a setting that this one needs undefined. */
  needsUndefinedSetting(node: NodeId): boolean {
    return this.#rejectsAny(node, this.#client.pool.customSettings.defined);
  }

  /** Whether the choice should wait for the statement after BEGIN. */
  awaitsFirstStatement(node: NodeId): boolean {
    if (this.#client.pool.implicitCode.catalog.migrations.ambiguousTypes !== undefined) return true;
    return this.#blockCount < NEW_CLIENT_BLOCKS && this.needsUndefinedSetting(node);
  }

  #rejectsAny(node: NodeId, { names }: DefinedSettings): boolean {
    for (const name of names)
      if (!this.#accepts(node, name) && this.#isUnguarded(node, name)) return true;
    return false;
  }

  /** Whether the whole transaction is known, and cannot read any of these that the client lacks. */
  #readsNone(node: NodeId, { names }: DefinedSettings): boolean {
    const whole = this.wholeTransaction;
    if (whole === undefined || this.#nextUse.unguarded.length > 0) return false;
    if (!this.#client.pool.implicitCode.isKnownStateless(node, whole)) return false;
    for (const name of names)
      if (!this.#hasDefined(name) && this.#nextReads(node, name)) return false;
    return true;
  }

  /** Whether the client has defined the setting, or will do so before it reads it. */
  #accepts(node: NodeId, name: SettingName): boolean {
    if (this.#hasDefined(name)) return true;
    const next = this.#next;
    if (next === undefined || this.#nextReads(node, name)) return false;
    if (this.#nextUse.defined.includes(name)) return true;
    const byCode = this.#factsOn(node)?.definedBy(next);
    if (byCode?.includes(name) || byCode?.includes(undefined)) return true;
    const opening = this.#nextOpening;
    return (
      opening !== undefined && this.#client.pool.customSettings.forecast.definesFirst(opening, name)
    );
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

  /** Undefined if the forecast does not apply. */
  get #nextOpening(): Opening | undefined {
    const next = this.#next;
    if (next === undefined || this.#isFastPath || this.#readsAll) return undefined;
    if (this.#blockCount >= NEW_CLIENT_BLOCKS || isBegin(next.statement)) return undefined;
    return this.#isAlone ? undefined : openingOf(next);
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
    const path = change ? pathAfter(change, this.#nextSql) : searchPathOf(this.#client.settings);
    const isBlind = next === undefined || path === undefined || hidesPath(next);
    return { path, isBlind, isWhole: this.wholeTransaction !== undefined };
  }

  // ---------------------------------------------------------------- refusing

  /** The error for the next statement, if it would see another client's state on the acquired connection. */
  refusalOn(connection: ConnectionState): PgpoolError | undefined {
    const { backend, compiledFunctions, definedSettings, expectedOpening: opening } = connection;
    const { pool } = this.#client;
    const next = this.#next;
    if (next === undefined) return undefined;
    if (compiledFunctions.conflictsWith(pool, backend.node, next))
      return new UnfitConnection("A function there was compiled for another search_path.");
    for (const name of definedSettings.names) {
      if (this.#hasDefined(name)) continue;
      // Code that a migration has added since the acquire must not disconnect pinned clients.
      const isInSql = name !== undefined && this.#nextUse.unguarded.includes(name);
      if ((opening === undefined && !isInSql) || !this.#nextReads(backend.node, name)) continue;
      if (opening !== undefined) pool.customSettings.forecast.onReadUndefined(opening, name);
      const setting = name === undefined ? "a custom setting" : `"${name}"`;
      return new UnfitConnection(
        `The statement may read ${setting}, which another client has defined there.`,
      );
    }
    return undefined;
  }

  // ---------------------------------------------------------------- recording

  onAcquire(connection: ConnectionState): void {
    const { settings, pool } = this.#client;
    this.#first = undefined;
    this.#defined.addSettings(settings);
    for (const name of this.#defined.names) pool.customSettings.defined.add(name);
    connection.compiledFunctions.onAcquire(searchPathOf(settings));
    connection.expectedOpening = this.#expectationFor(connection);
  }

  /** Defined if the connection has a setting that the client must not read yet. */
  #expectationFor({ backend, definedSettings }: ConnectionState): Opening | undefined {
    for (const name of definedSettings.names)
      if (!this.#hasDefined(name) && this.#isUnguarded(backend.node, name))
        return this.#nextOpening ?? "";
    return undefined;
  }

  /** Called when a statement is sent for execution. */
  record(connection: ConnectionState, analysis: StatementAnalysis, sql: string): void {
    const { pool } = this.#client;
    const { node } = connection.backend;
    const { defined, definedFirst, unguarded } = customSettingUseOf(analysis, sql);
    const isFirst = this.#first === undefined;
    // A deferred BEGIN is sent when the statement after it is already waiting.
    if (isBegin(analysis.statement)) this.#blockCount++;
    else this.#first ??= this.#next ?? analysis;
    if (this.#first !== undefined || this.#next === analysis) this.#next = undefined;
    connection.compiledFunctions.onStatement(pool, node, analysis, sql, isFirst);
    for (const name of pool.customSettings.defined.names) {
      if (this.#first === undefined || this.#hasDefined(name) || definedFirst.includes(name))
        continue;
      if (unguarded.includes(name) || this.#factsOn(node)?.isReadBy(analysis, name))
        pool.customSettings.forecast.onReadUndefined(openingOf(this.#first), name);
    }
    for (const name of defined) this.#define(connection, name);
    if (!usesCatalog(analysis)) return;
    if (
      analysis.userFunctions.some(isBackendPid) &&
      sql.length <= PID_SQL_LENGTH_MAX &&
      returnsPid(sql)
    ) {
      this.#identity ??= {};
      connection.pidHolder = this.#identity;
    }
    this.#recordCode(connection, analysis);
    if (pool.implicitCode.catalog.sourceOn(node).changes === "none") return;
    this.#unscanned ??= [];
    if (this.#unscanned.length < UNSCANNED_MAX) this.#unscanned.push(analysis);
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
    const { defined, forecast } = customSettings;
    const isNew = !this.#defined.has(name) && !customSettings.predefined.includes(name);
    if (this.#first !== undefined && isNew) {
      forecast.onDefined(openingOf(this.#first), name);
      const isUsedUp = !definedSettings.has(name) && this.#isUnguarded(backend.node, name);
      if (isUsedUp && customSettings.onConnectionUsedUp(engine.steadyClock())) this.#logChurn(name);
    }
    this.#defined.add(name);
    definedSettings.add(name);
    defined.add(name);
  }

  #logChurn(name = "app.name"): void {
    this.#client.host.log.write("LOG", "custom settings cause many new server connections", {
      detail: `New clients need a connection on which "${name}" is undefined, and then define it.`,
      hint: `Make it in the first statement of a transaction, or read it as nullif(current_setting('${name}', true), '').`,
    });
  }
}

class UnfitConnection extends PgpoolError {
  override readonly sqlstate = "40001";
  override readonly severity = "FATAL";

  constructor(detail: string) {
    super("terminating connection because its server connection has another client's state", {
      detail,
      hint: "Connect again and repeat the transaction. If this persists, check that the server accepts new connections.",
    });
  }
}
