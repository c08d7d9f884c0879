/**
 * Tracks a client's session state in transaction pooling. Statement analysis marks the nodes that
 * may have state. Unless the SQL names every change, the server is then inspected for settings,
 * which follow the client, and for objects that pin the connection.
 */

import type { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { passedSqlOf } from "../../../core/sql/analysis/passed_sql.ts";
import { unscanned } from "../../catalog/code_effects.ts";
import { maySet } from "../../protocol/effects.ts";
import { isPermissionDenied } from "../../server/internal_query.ts";
import { customNamesOf, type SessionSettings } from "../../server/session_settings.ts";
import type { NodeStatementLabel, Restoration } from "../../session/handler/ports.ts";
import type { Session } from "../../session/session.ts";
import type { SuspectCalls } from "../code/code_use.ts";
import type { ConnectionState } from "../connection_state.ts";
import { describePin, isPinnedBySettings, type PinReason } from "../pin_reason.ts";
import type { PoolContext } from "../pool_context.ts";
import { Assignments } from "../settings/assignments.ts";
import { affectsParsing } from "../settings/local_settings.ts";
import type { ConnectionChange } from "../settings/merge_settings.ts";
import type { NamedChanges } from "../settings/named_changes.ts";
import type { StartupState } from "../settings/restored_settings.ts";
import { isCacheableSet } from "../settings/set_cache.ts";
import { expectsNoRows, LockCount } from "./lock_count.ts";
import type { SessionEffect } from "./session_effect.ts";
import { customSettingsIn, mayUnpin, SessionStateLost } from "./session_state.ts";
import { queryState } from "./state_query.ts";
import { UntrackedPins } from "./untracked_pins.ts";

const noSql: readonly string[] = [];

interface Client {
  /** Applied to each connection that the client acquires. */
  readonly settings: SessionSettings;
  readonly pendingInspection: Promise<void> | undefined;
  mergeSettings(change: ConnectionChange): void;
  onInspectionStarted(inspection: Promise<void>): void;
  readonly deferredInspection?: { onInspected(connection: ConnectionState): void } | undefined;
  trackChanges(node: NodeId): NamedChanges | undefined;
  restorationAfter(analysis: StatementAnalysis): Restoration | undefined;
}

interface TrackerDeps {
  readonly client: Client;
  readonly host: {
    readonly log: Log;
    readonly session: Pick<Session, "linkTo" | "router" | "run">;
    terminate(error: PgpoolError): void;
  };
  readonly pool: PoolContext;
  readonly startup: StartupState;
}

class NodeState {
  /** Session state may have changed since the last inspection. */
  needsInspection = false;
  /** Some of these changes are not among the connection's `NamedChanges`. */
  hasUnnamed = false;
  /** The SQL itself adds or removes state, which decides whether the session survives a failover. */
  hasExplicitChange = false;
  /** Code has run that could have changed any state, but rarely does. */
  needsProbe = false;
  /** That probe must also read the advisory locks and the built-in settings. */
  needsFullProbe = false;
  /** A statement may have acquired or released advisory locks. */
  usesLocks = false;
  readonly locks = new LockCount();
  /** The state comes from a statement that the primary may not have run. */
  ranAlone = false;
  /** The client's SQL itself may have changed a setting. */
  setBySql = false;
  /** Why the connection is inspected, or was last. */
  cause: IsolationCause | undefined;
  /** Assignments since the last inspection. */
  assignments: Assignments | undefined;
  pinReason: PinReason | undefined;
  readonly untracked = new UntrackedPins();
}

/** Whether the statement may release a lock that its transaction has acquired. */
const mayUnlock = ({ userFunctions }: StatementAnalysis, sql: string): boolean =>
  userFunctions.length > 0 || /advisory_unlock/i.test(sql);

function causeOf(sql: string, analysis: StatementAnalysis): IsolationCause {
  // Constants cannot be masked in SQL that does not parse.
  if (analysis.reason === "unparsable") return { reason: "utility_statement" };
  if (analysis.settingChanges.length > 0) return { reason: "session_setting", sql };
  const hasObjects = analysis.stateLevel === "state" || analysis.lockCall !== undefined;
  return { reason: hasObjects ? "session_object" : "utility_statement", sql };
}

export class SessionStateTracker {
  /**
   * Whether any node needs inspection or is pinned. Cached because every query
   * reads it; while false, no per-node state is loaded.
   */
  isDirty = false;
  readonly #deps: TrackerDeps;
  /** Pinned nodes are in pin order. */
  readonly #nodes = new Map<NodeId, NodeState>();
  #customSettings: Set<string> | undefined;
  /** A statement prepared by Parse may change session state when SQL EXECUTE runs it. */
  #hasStatefulParse = false;
  /** Likewise for one prepared by SQL PREPARE and run by Bind. */
  #hasStatefulPrepare = false;
  /** The SQL of a prepared statement of either kind changes session state itself. */
  #hasPreparedChange = false;
  /** What the statements of each kind may create if the other protocol runs them. */
  #parsedState: UntrackedPins | undefined;
  #preparedState: UntrackedPins | undefined;

  constructor(deps: TrackerDeps) {
    this.#deps = deps;
  }

  /** Copies the state that outlives a connection, for a client that moves to another server. */
  inherit(previous: SessionStateTracker): void {
    this.#customSettings = previous.#customSettings;
    this.#hasStatefulParse = previous.#hasStatefulParse;
    this.#hasStatefulPrepare = previous.#hasStatefulPrepare;
    this.#hasPreparedChange = previous.#hasPreparedChange;
    this.#parsedState = previous.#parsedState;
    this.#preparedState = previous.#preparedState;
  }

  #stateIfDirty(node: NodeId): NodeState | undefined {
    return this.isDirty ? this.#nodes.get(node) : undefined;
  }

  #stateOf(node: NodeId): NodeState {
    let state = this.#nodes.get(node);
    if (state === undefined) {
      state = new NodeState();
      this.#nodes.set(node, state);
    }
    return state;
  }

  #updateDirty(): void {
    this.isDirty = false;
    for (const { needsInspection, pinReason } of this.#nodes.values())
      this.isDirty ||= needsInspection || pinReason !== undefined;
  }

  // ---------------------------------------------------------------- accessors

  needsInspection(node: NodeId): boolean {
    return this.#stateIfDirty(node)?.needsInspection === true;
  }

  hasUntrackedSettings(node: NodeId): boolean {
    return this.#stateOf(node).untracked.hasSettings || this.pinReason === "unreadable_settings";
  }

  /** Whether the node may have changes that the SQL does not name. */
  hasUnnamedChanges(node: NodeId): boolean {
    const state = this.#stateIfDirty(node);
    return state?.needsInspection === true && (state.hasUnnamed || state.needsProbe);
  }

  isPinned(node: NodeId): boolean {
    return this.#stateIfDirty(node)?.pinReason !== undefined;
  }

  /** Whether the connection may have state that survives DISCARD ALL. */
  hasPermanentState(node: NodeId): boolean {
    const state = this.#nodes.get(node);
    if (state?.pinReason === "unreadable_settings") return true;
    return state?.untracked.mayOutlastReset(this.#deps.pool, node) === true;
  }

  /** Whether the node is pinned by temporary objects, or for a reason that may hide them. */
  mayBePinnedByTemporaries(node: NodeId): boolean {
    const reason = this.#stateIfDirty(node)?.pinReason;
    return reason !== undefined && reason !== "only_locks" && reason !== "only_channels";
  }

  isPinnedOnlyByChannels(node: NodeId): boolean {
    const state = this.#stateIfDirty(node);
    return (
      state?.pinReason === "only_channels" && !state.needsInspection && !state.untracked.hasState
    );
  }

  /** The oldest pin reason. */
  get pinReason(): PinReason | undefined {
    if (!this.isDirty) return undefined;
    for (const { pinReason } of this.#nodes.values()) if (pinReason !== undefined) return pinReason;
    return undefined;
  }

  // ---------------------------------------------------------------- statement tracking

  /** A statement is about to be sent to a node. */
  record(
    node: NodeId,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
    { kind: effect, cause, isShort }: SessionEffect,
  ): void {
    const changesState = effect === "text" || effect === "named" || effect === "probe";
    const preparesBySql = label !== "Parse" && analysis.prepares.length > 0;
    const isExecuted = label !== "Parse" && (effect !== "nothing" || analysis.executed.length > 0);
    const passed = isExecuted ? this.#overtakenSqlOf(node, sql, analysis, cause) : noSql;
    if (changesState || passed.length > 0) this.#recordCustomSettings(sql, analysis, passed);
    if (label === "Parse" && changesState)
      this.#parsedState = this.#withStatement(this.#parsedState, sql, analysis);
    else if (preparesBySql)
      this.#preparedState = this.#withStatement(this.#preparedState, sql, analysis);
    if (label === "Parse" || preparesBySql)
      this.#hasStatefulParse ||= changesState || affectsParsing(analysis);
    if (label === "Parse" || preparesBySql) this.#hasPreparedChange ||= maySet(analysis);
    if (preparesBySql) this.#hasStatefulPrepare ||= changesState;
    if (label === "Parse" || (preparesBySql && !analysis.multiStatement)) return;
    this.#recordAssignments(node, sql, analysis);
    const executes =
      (this.#hasStatefulParse && analysis.executed.length > 0) ||
      (label === "Execute" && this.#hasStatefulPrepare);
    const unpins = this.isPinned(node) && mayUnpin(analysis, sql);
    const unlocks = this.#stateIfDirty(node)?.usesLocks === true && mayUnlock(analysis, sql);
    if (this.#stateIfDirty(node)?.untracked.canResolve(this.#deps.pool, node))
      this.requireInspection(node);
    if (effect === "nothing" && !executes && !unpins && !unlocks) return;
    const state = this.#stateOf(node);
    // The first of the most expensive changes is the cause.
    const hadUnnamed = state.hasUnnamed;
    const isFirst = !state.needsInspection || (effect === "probe" && !state.needsProbe);
    this.isDirty = state.needsInspection = true;
    // Passed strings never pin. They are usually data, which an application's users control.
    if (effect !== "nothing") state.untracked.record(this.#deps.pool, sql, analysis);
    if ((executes || analysis.executed.length > 0) && this.#preparedState)
      state.untracked.addAll(this.#preparedState);
    if (analysis.executed.length > 0 && this.#parsedState)
      state.untracked.addAll(this.#parsedState);
    state.setBySql ||= executes || maySet(analysis);
    state.hasExplicitChange ||= maySet(analysis) || unpins || (executes && this.#hasPreparedChange);
    state.ranAlone ||= analysis.destination !== "both" && !analysis.onlySettings;
    const isNamed =
      effect === "named" ||
      effect === "probe" ||
      (effect === "nothing" && analysis.addedState !== "anything");
    state.needsProbe ||= effect === "probe";
    state.needsFullProbe ||= effect === "probe" && !(isShort && analysis.addedState !== "locks");
    state.hasUnnamed ||= !isNamed || executes || (unpins && state.pinReason !== "only_locks");
    state.hasUnnamed ||= isPinnedBySettings(state.pinReason);
    // The probe alone does not depend on the outcome of the transaction.
    if (!state.hasUnnamed && (effect !== "probe" || analysis.settingChanges.length > 0))
      state.hasUnnamed = !this.#recordNamed(node, sql, analysis, unpins || unlocks);
    if (!hadUnnamed && (isFirst || state.hasUnnamed)) state.cause = cause ?? causeOf(sql, analysis);
  }

  /** Returns false if the changes cannot be tracked on this connection. */
  #recordNamed(node: NodeId, sql: string, analysis: StatementAnalysis, unlocks: boolean): boolean {
    const { client, host, startup } = this.#deps;
    const changes = client.trackChanges(node);
    if (changes === undefined) return false;
    changes.record(
      analysis.settingChanges,
      isCacheableSet(analysis, sql, startup) ? sql : undefined,
    );
    changes.record(client.restorationAfter(analysis)?.changes ?? []);
    const state = this.#stateOf(node);
    const { lockCall, addedState } = analysis;
    if (addedState !== "locks" && !unlocks) return true;
    // The earlier calls ran on a connection that was lost.
    if (state.usesLocks && changes.responses.observer === undefined) state.locks.invalidate();
    state.usesLocks = true;
    const link = host.session.linkTo(node);
    changes.responses.observer = state.locks;
    if (lockCall !== undefined && link !== undefined && expectsNoRows(link))
      state.locks.expect(lockCall);
    else state.locks.invalidate();
    return true;
  }

  #recordAssignments(node: NodeId, sql: string, { settingChanges }: StatementAnalysis): void {
    if (settingChanges.length === 0) return;
    const state = this.#stateOf(node);
    state.assignments ??= new Assignments();
    state.assignments.record(settingChanges, sql);
  }

  /** The statement's strings that its functions may execute. */
  #overtakenSqlOf(node: NodeId, sql: string, analysis: StatementAnalysis, cause?: IsolationCause) {
    const { pool, host } = this.#deps;
    const mayExecute = (each: StatementAnalysis) =>
      each.userFunctions.length > 0 &&
      (cause?.reason === "code_not_scanned" || pool.implicitCode.runsDynamicSql(node, each));
    const executed = analysis.executed.length > 0 ? host.session.router.executedBy(analysis) : [];
    const isPassed = mayExecute(analysis) || executed.some((each) => mayExecute(each.analysis));
    return isPassed ? passedSqlOf(analysis, sql) : [];
  }

  #recordCustomSettings(sql: string, analysis: StatementAnalysis, passed: readonly string[]): void {
    for (const name of customSettingsIn(analysis, sql, passed)) {
      this.#customSettings ??= new Set();
      this.#customSettings.add(name);
    }
  }

  #withStatement(pins: UntrackedPins | undefined, sql: string, analysis: StatementAnalysis) {
    const result = pins ?? new UntrackedPins();
    result.record(this.#deps.pool, sql, analysis);
    return result;
  }

  requireInspection(node: NodeId, cause?: IsolationCause): void {
    const state = this.#stateOf(node);
    if (!state.needsInspection) state.cause = cause ?? state.cause;
    this.isDirty = state.needsInspection = state.hasUnnamed = true;
  }

  /** The transaction that has just ended may have run functions that the model does not describe. */
  onSuspectCalls(node: NodeId, { calls, hasChanged }: SuspectCalls): void {
    const { pool } = this.#deps;
    const state = this.#stateOf(node);
    if (!state.needsInspection) state.cause = unscanned.cause;
    this.isDirty = state.needsInspection = state.needsProbe = state.needsFullProbe = true;
    if (!hasChanged) return;
    // The inspection then learns the names of the new code's settings.
    pool.implicitCode.catalog.sourceOn(node).requestCheck();
    state.hasUnnamed = state.ranAlone = true;
    for (const { sql, analysis } of calls) {
      this.#recordCustomSettings(sql, analysis, passedSqlOf(analysis, sql));
      state.untracked.record(pool, sql, analysis);
    }
  }

  retryUnreadable(node: NodeId): void {
    if (this.#stateIfDirty(node)?.untracked.mustRetry(this.#deps.pool, node))
      this.requireInspection(node);
  }

  ranUnknown(node: NodeId): void {
    this.requireInspection(node);
    const state = this.#stateOf(node);
    state.ranAlone = true;
    state.hasExplicitChange ||= this.isPinned(node);
  }

  /** Whether the node needs inspection, but for no change that the SQL shows. */
  isDeferrable(node: NodeId): boolean {
    const state = this.#stateIfDirty(node);
    if (state?.needsInspection !== true || state.hasExplicitChange) return false;
    return !state.untracked.hasState || state.pinReason !== undefined;
  }

  /** The caller becomes responsible for `requireInspection`. */
  defer(node: NodeId): void {
    const state = this.#stateOf(node);
    state.hasUnnamed = state.needsProbe = state.ranAlone = state.setBySql = false;
    this.onIdle(node);
  }

  lastCauseOn(node: NodeId): IsolationCause | undefined {
    return this.#nodes.get(node)?.cause;
  }

  /** Called when the node is idle outside a transaction. Returns whether it needs inspection. */
  onIdle(node: NodeId): boolean {
    const state = this.#stateIfDirty(node);
    if (state === undefined) return false;
    const { needsInspection } = state;
    state.hasExplicitChange = false;
    state.needsInspection = false;
    this.#updateDirty();
    return needsInspection;
  }

  // ---------------------------------------------------------------- inspection

  /** Like `inspect`, but synchronous. Returns false if a query is needed. */
  tryInfer(node: NodeId, connection: ConnectionState, isPrimary: boolean): boolean {
    const state = this.#stateOf(node);
    const { pinReason, usesLocks } = state;
    if (state.hasUnnamed || state.needsProbe || state.untracked.hasState) return false;
    if (pinReason !== undefined && pinReason !== "only_locks") return false;
    if (usesLocks && connection.changes?.responses.observer === undefined) return false;
    const hasLocks = usesLocks ? state.locks.hasLocks : pinReason !== undefined;
    if (hasLocks === undefined || this.#deps.client.pendingInspection !== undefined) return false;
    const { settings: before } = connection;
    if (!connection.inferSettings()) return false;
    if (state.ranAlone || isPrimary)
      this.#deps.client.mergeSettings({ before, after: connection.settings, isPrimary });
    state.ranAlone = state.setBySql = state.usesLocks = false;
    state.assignments = undefined;
    this.#setPinReason(node, hasLocks ? "only_locks" : undefined);
    return true;
  }

  /**
   * Reads the session state; the client can use no other connection meanwhile. On failure, a client
   * that may have changed settings is terminated. If only its current role lacks the privilege, it
   * is pinned to the primary instead.
   */
  inspect(node: NodeId, connection: ConnectionState, isPrimary: boolean): Promise<void> {
    const { client, host, pool, startup } = this.#deps;
    const state = this.#stateOf(node);
    const { ranAlone, setBySql } = state;
    const own = new Set([
      ...customNamesOf(startup.settings.values),
      ...(this.#customSettings ?? []),
    ]);
    const query = { ...state, pool, connection, own };
    state.ranAlone = state.setBySql = state.hasUnnamed = state.needsProbe = state.usesLocks = false;
    state.needsFullProbe = false;
    state.assignments = undefined;
    // SET runs on the primary, so only a query can have changed settings on a standby.
    const isAuthoritative = ranAlone || isPrimary;
    const mayHaveSet = setBySql || connection.hasParameterDrift;
    const inspect = async () => {
      const { settings: before } = connection;
      try {
        const found = await queryState(query);
        const { settings: after, pinReason, isComplete } = found;
        if (isAuthoritative) client.mergeSettings({ before, after, isPrimary });
        await state.untracked.resolve(pool, connection.backend, found);
        this.#setPinReason(node, pinReason);
        if (isPrimary && state.untracked.hasSettings)
          host.session.run(() => host.session.router.onSettingsPinned());
        if (isComplete) client.deferredInspection?.onInspected(connection);
      } catch (error) {
        if (isPrimary && isPermissionDenied(error)) this.#setPinReason(node, "unreadable_settings");
        else if (isAuthoritative && mayHaveSet) host.terminate(new SessionStateLost(node));
        throw error;
      }
    };
    const inspection = inspect();
    client.onInspectionStarted(inspection);
    return inspection;
  }

  pinChannels(node: NodeId): void {
    this.#setPinReason(node, "only_channels");
  }

  /** Requires `isPinnedOnlyByChannels`. */
  unpinChannels(node: NodeId): void {
    this.#setPinReason(node, undefined);
  }

  #setPinReason(node: NodeId, found: PinReason | undefined): void {
    const state = this.#stateOf(node);
    const pinReason = state.untracked.reason ?? found;
    if (pinReason === state.pinReason) return;
    // A listener is pinned briefly for each transaction.
    const level = (pinReason ?? state.pinReason) === "only_channels" ? "DEBUG1" : "LOG";
    if (state.pinReason === undefined) this.#nodes.delete(node); // move it to the end
    this.#nodes.set(node, state);
    state.pinReason = pinReason;
    this.#updateDirty();
    const { log } = this.#deps.host;
    if (pinReason === undefined) log.write(level, `session is unpinned from DB node ${node}`);
    else log.write(level, `session is pinned to DB node ${node}: ${describePin(pinReason)}`);
  }
}
