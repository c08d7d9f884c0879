/**
 * Gives each connection that a client acquires to one server the client's state, and removes that
 * of the previous client. Usually there is nothing to do, or the statements are pipelined with the
 * client's first request.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { catalogQueryOn } from "../catalog/backend_read.ts";
import { unscanned } from "../catalog/code_effects.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import { endsRequest, IDLE, type NodeLink } from "../protocol/pending_response.ts";
import { skipUntilSync } from "../server/backend_query.ts";
import { QUERY_TIMEOUT_MS } from "../server/internal_query.ts";
import type { ReportedParameters } from "../server/reported_parameters.ts";
import type { SequenceGuard } from "../session/handler/ports.ts";
import type { ClientState } from "./client_state.ts";
import type { Compatibility } from "./connection_compatibility.ts";
import type { ConnectionState } from "./connection_state.ts";
import { needsOwnPlans, planDiscardOf } from "./plans/plan_isolation.ts";
import { DISCARD_SEQUENCES } from "./sequences/sequence_guard.ts";
import { SequenceUse } from "./sequences/sequence_use.ts";
import { type PipelinedSetup, withFirstRequestEnded } from "./settings/pipelined_setup.ts";

export type { Compatibility };

/** A statement waits for the check of the catalogs, and is inspected if that times out. */
const CHECK_TIMEOUT_MS = 1000;
/** Above this size, a second write costs less than a copy. */
const COPIED_SIZE_MAX = 16 * 1024;
const noDiscards: readonly string[] = [];
const forHandover = { reason: "client_change" } as const;

/** The lease whose traffic a pipelined setup carries. */
export interface SetupObserver {
  /** The server skipped these client messages. They must be resent after `run`. */
  onSetupFailed(skipped: Uint8Array[]): void;
  /** The session may send more. */
  onDrain(): void;
}

const DISCARD_PLANS = "DISCARD PLANS";

const mayCopy = ({
  statement,
  containsCopy,
  multiStatement,
  isAnalysed,
}: StatementAnalysis): boolean =>
  statement.kind === "copy" || containsCopy || (multiStatement && !isAnalysed);

export class ConnectionSetup {
  readonly #client: ClientState;
  readonly #node: NodeId;
  readonly #sequences: SequenceUse;
  /** Carries all traffic until the first request on the connection completes. */
  #pipelined: PipelinedSetup | undefined;
  /** Statements that remove the previous client's state. */
  #discards = noDiscards;
  /** The one of them that stands in for DISCARD PLANS, unless it fails. */
  #functionCheck: string | undefined;
  /** Defined if `run` must check the catalogs, on which the discards depend. */
  #unplanned: { readonly isOtherClient: boolean } | undefined;
  /** Whether the client sent a cancel request since the setup began, or one must be ignored. */
  #cancel: "none" | "sent" | "ignored" = "none";
  /** The last connection's parameters when it was acquired. */
  #reported: ReportedParameters | undefined;
  /** The direction of the last data since the connection was acquired. */
  #lastTraffic: "none" | "sent" | "received" = "none";
  /** Whether the next statement is in a transaction block whose BEGIN the fast path may not record. */
  isInFastPathBlock = false;

  constructor(client: ClientState, node: NodeId) {
    this.#client = client;
    this.#node = node;
    this.#sequences = new SequenceUse(client.pool, node);
  }

  /** Whether the client's last connection is better than any other. */
  get prefersLastConnection(): boolean {
    const { hasSelectedPid, pool } = this.#client;
    return this.#sequences.usesCurrval || hasSelectedPid || needsOwnPlans(pool);
  }

  compatibilityOf(connection: ConnectionState): Compatibility {
    return this.#client.compatibility.of(connection);
  }

  /** Whether the connections of some other clients are incompatible, since they have a custom setting. */
  get needsUndefinedSetting(): boolean {
    return this.#client.compatibility.needsUndefinedSetting(this.#node);
  }

  /** Whether a block should start on any connection, and move if a statement needs another. */
  get defersChoice(): boolean {
    const { mode, compatibility } = this.#client;
    return mode === "transaction" && compatibility.defersChoice(this.#node);
  }

  /** If false, only BEGIN has run since the last acquire. */
  get hasRun(): boolean {
    return this.#client.compatibility.hasRun;
  }

  /** Called on acquire. `start` or `run` must follow. */
  plan(connection: ConnectionState, isOtherClient: boolean): void {
    this.#lastTraffic = "none";
    const mustCheck = this.#client.pool.implicitCode.catalog.onAcquire(this.#node);
    this.#unplanned = mustCheck ? { isOtherClient } : undefined;
    if (!mustCheck) this.#plan(connection, isOtherClient);
  }

  async #checkAndPlan(connection: ConnectionState, isOtherClient: boolean): Promise<void> {
    const { pool, mode } = this.#client;
    const { catalog } = pool.implicitCode;
    this.#unplanned = undefined;
    await connection.clearShortTimeout();
    const query = catalogQueryOn(connection.backend, CHECK_TIMEOUT_MS, QUERY_TIMEOUT_MS);
    await catalog.checkOnAcquire(this.#node, query);
    if (mode !== "session") catalog.assertReadable(this.#node);
    this.#plan(connection, isOtherClient);
  }

  #plan(connection: ConnectionState, isOtherClient: boolean): void {
    const { pool, settings, pendingInspection, compatibility } = this.#client;
    const { implicitCode, customSettings } = pool;
    compatibility.onAcquire(connection);
    if (connection.codeUse.onAcquire(implicitCode) && connection.requireReset())
      pool.isolation.record("reset", unscanned.cause);
    const areSettingsRead = customSettings.areRead || implicitCode.readsCustomSettings(this.#node);
    if (
      isOtherClient &&
      connection.codeUse.onHandover(areSettingsRead) &&
      connection.requireReset()
    )
      pool.isolation.record("reset", forHandover);
    const isFinal = pendingInspection === undefined;
    const discard = planDiscardOf(pool, connection, settings, isFinal, isOtherClient);
    this.#functionCheck = typeof discard === "boolean" ? undefined : discard.check;
    this.#discards = discard ? [this.#functionCheck ?? DISCARD_PLANS] : noDiscards;
    if (!this.#sequences.onAcquire(connection, isOtherClient, compatibility.wholeTransaction))
      return;
    this.#discards = [DISCARD_SEQUENCES, ...this.#discards];
    pool.isolation.record("reset", forHandover);
  }

  /** Returns whether the client can use the connection now. If not, `run` must complete first. */
  start(connection: ConnectionState): boolean {
    if (this.#unplanned !== undefined) return false;
    const { settings, pendingInspection, deferredInspection } = this.#client;
    if (pendingInspection !== undefined || deferredInspection?.isLost === true) return false;
    if (connection.hasSettings(settings) && this.#discards.length === 0)
      return !this.#hasNewReports(connection);
    const setup = connection.beginSetup(settings, this.#discards);
    if (setup === undefined) return false;
    if (this.#hasNewReports(connection)) {
      connection.endSetup(setup);
      return false;
    }
    this.#pipelined = setup;
    this.#cancel = "none";
    return true;
  }

  /** A server reports a new default only once, to whichever client has the connection then. */
  #hasNewReports({ reported }: ConnectionState): boolean {
    if (reported === this.#reported) return false;
    this.#reported = reported;
    return this.#client.hasUnreported(this.#node, reported);
  }

  /** Sets the connection up in round trips of its own, once the client's settings are known. */
  async run(connection: ConnectionState): Promise<void> {
    const client = this.#client;
    if (this.#unplanned) await this.#checkAndPlan(connection, this.#unplanned.isOtherClient);
    if (this.#discards.length > 0) await this.#runDiscards(connection);
    while (client.pendingInspection !== undefined) await client.pendingInspection;
    const { settings } = client;
    if (!connection.hasSettings(settings)) await connection.clearShortTimeout();
    await connection.applySettings(settings);
    await client.deferredInspection?.checkLostState(connection);
  }

  async #runDiscards(connection: ConnectionState): Promise<void> {
    try {
      await connection.run(this.#discards);
    } catch (error) {
      if (this.#functionCheck === undefined) throw error;
      this.#client.pool.functionCheck.onFailure();
      const discards = this.#discards.filter(
        (each) => each !== this.#functionCheck && each !== "ROLLBACK",
      );
      await connection.run([...discards, DISCARD_PLANS]);
    }
  }

  // ---------------------------------------------------------------- traffic

  get isPipelined(): boolean {
    return this.#pipelined !== undefined;
  }

  /** Whether client messages may still have to be sent or resent. */
  get isUnconfirmed(): boolean {
    return this.#pipelined?.isUnconfirmed === true;
  }

  /** Returns false for backpressure. */
  send({ backend: { conn }, codeUse }: ConnectionState, bytes: Uint8Array): boolean {
    const { callCheck } = codeUse;
    const pipelined = this.#pipelined;
    this.#lastTraffic = "sent";
    const checksum = callCheck.isActive && callCheck.onSend(bytes) && codeUse.dueChecksum;
    if (!checksum) return (pipelined ?? conn).send(bytes);
    const check = callCheck.add(checksum);
    if (pipelined !== undefined && pipelined.state !== "resolved")
      return pipelined.send(bytes, check);
    if (bytes.length <= COPIED_SIZE_MAX) return conn.send(concatenated([bytes, check]));
    const isWritable = conn.send(bytes);
    return conn.send(check) && isWritable;
  }

  /** Returns the bytes for the session, or undefined if the setup has failed. */
  read(
    connection: ConnectionState,
    chunk: Uint8Array,
    observer: SetupObserver,
  ): Uint8Array | undefined {
    const { callCheck } = connection.codeUse;
    const pipelined = this.#pipelined;
    this.#lastTraffic = "received";
    const responses = pipelined === undefined ? chunk : pipelined.read(chunk);
    if (pipelined?.isFinished) {
      this.#endPipelined(connection, pipelined);
      if (pipelined.outcome !== "succeeded") {
        callCheck.stop();
        observer.onSetupFailed(pipelined.skipped);
        return undefined;
      }
    }
    const forSession = callCheck.isActive ? callCheck.read(responses) : responses;
    if (pipelined?.takeDrain()) observer.onDrain();
    return forSession;
  }

  #endPipelined(connection: ConnectionState, pipelined: PipelinedSetup): void {
    this.#pipelined = undefined;
    connection.endSetup(pipelined);
    if (pipelined.outcome === "failed_in_transaction")
      this.#discards = ["ROLLBACK", ...this.#discards];
  }

  /** The connection will be closed, so its state does not matter. */
  abandon(): void {
    this.#pipelined = undefined;
  }

  /** Returns false if the setup had not completed. */
  onRelease(connection: ConnectionState): boolean {
    this.isInFastPathBlock = false;
    connection.codeUse.takeSuspectCalls();
    connection.ddl.reset(this.#client.pool.implicitCode.pendingDdl);
    if (connection.onRelease()) this.#client.countReset(this.#node);
    if (this.#pipelined === undefined) return true;
    this.#endPipelined(connection, this.#pipelined);
    return false;
  }

  /** The discards may not have run. */
  onIncomplete(connection: ConnectionState): void {
    connection.sequenceState = "foreign";
    connection.planOrigin.invalidate();
    connection.compiledFunctions.invalidatePlans();
  }

  onCancel(): void {
    if (this.#cancel === "none") this.#cancel = "sent";
  }

  /** A query that may contain BEGIN must not be skipped, or later requests would autocommit. */
  onBegin(): void {
    this.#cancel = "ignored";
  }

  /**
   * A cancel request that made the setup fail must cancel the client's request. If so, makes the
   * server skip it, rewrites `unsent` accordingly, and returns true.
   */
  async skipIfCancelled(connection: ConnectionState, unsent: Uint8Array[]): Promise<boolean> {
    const rest = this.#cancel === "sent" ? withFirstRequestEnded(unsent) : undefined;
    if (rest === undefined) return false;
    unsent.splice(0, unsent.length, ...rest);
    await skipUntilSync(connection.backend, QUERY_TIMEOUT_MS);
    return true;
  }

  // ---------------------------------------------------------------- called functions

  /** Starts to count requests, so that a check can follow the transaction. Otherwise a probe does. */
  #prepareCallCheck({ codeUse }: ConnectionState, analysis: StatementAnalysis): void {
    const { pool, mode, host } = this.#client;
    const { callCheck } = codeUse;
    codeUse.onStatement(analysis, this.isInFastPathBlock);
    this.isInFastPathBlock = false;
    if (mayCopy(analysis)) {
      this.#lastTraffic = "sent"; // counting must not start before the COPY has ended
      callCheck.onCopy();
      return;
    }
    if (callCheck.isCounting || mode === "session") return;
    const mayCall = codeUse.hasCalls || analysis.executed.length > 0;
    if (!mayCall && !pool.implicitCode.callsVolatile(this.#node, analysis)) return;
    const link = host.session.linkTo(this.#node);
    if (link === undefined) return;
    if (this.#lastTraffic === "none") callCheck.start(false);
    else if (this.#isQuiet(link)) callCheck.start(link.inSegment);
  }

  /** Whether no ReadyForQuery is outstanding, and the next byte from the server begins a message. */
  #isQuiet({ queue, hasReadAll }: NodeLink): boolean {
    if (this.#lastTraffic === "sent" || !hasReadAll) return false;
    for (let at = 0; at < queue.size; at++) if (endsRequest(queue.at(at))) return false;
    return this.#client.leaseOf(this.#node)?.canGuard === true;
  }

  // ---------------------------------------------------------------- sequences

  /** Whether currval() or lastval() may need the client's last connection. */
  get needsLastConnection(): boolean {
    return this.#sequences.usesCurrval;
  }

  /** Whether the statement, or code that it runs, may call currval() or lastval(). */
  readsCurrval(analysis: StatementAnalysis): boolean {
    return this.#sequences.isCall(analysis);
  }

  needsSequenceDiscard(connection: ConnectionState, analysis: StatementAnalysis): boolean {
    return this.#sequences.needsDiscard(connection, analysis);
  }

  /** Called before `onExecute`. */
  sequenceGuardOf(
    connection: ConnectionState,
    link: NodeLink,
    analysis: StatementAnalysis,
    sql: string,
  ): SequenceGuard | undefined {
    const isInBlock = link.status !== IDLE;
    let guard = this.#sequences.guardOf(connection, analysis, sql, isInBlock);
    if (analysis.executed.length === 0) return guard;
    for (const each of this.#client.host.session.router.executedBy(analysis))
      guard ??= this.#sequences.guardOf(connection, each.analysis, each.sql, isInBlock);
    return guard;
  }

  /** Called when a statement is sent for execution. Says whether to pin the connection for currval(). */
  onExecute(
    analysis: StatementAnalysis,
    sql: string,
    connection: ConnectionState | undefined,
  ): "pin" | "unpin" | undefined {
    this.#client.pool.implicitCode.recordReadSettings(analysis, sql);
    if (connection !== undefined) this.#prepareCallCheck(connection, analysis);
    return this.#sequences.record(analysis, sql, connection);
  }

  /** Returns whether the sequence state on the client's last connection is another client's. */
  beforeCurrval(): boolean {
    return this.#sequences.beforeCurrval();
  }

  onCurrvalPinExpired(): void {
    this.#sequences.onCurrvalPinExpired();
  }
}
