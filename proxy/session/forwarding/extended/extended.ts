/**
 * The extended query protocol: wires up its components and routes Bind and Execute (manual:
 * "Extended Query"). If the chosen node lacks the statement, it is re-prepared there first. The
 * client sees only errors from that Parse.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { InternalResponses } from "../../handler/internal_responses.ts";
import {
  anyWriteSql,
  beginsTransaction,
  mayDropNames,
  maySetTransactionMode,
  readsCopyData,
  resolvesAtExecute,
} from "../../protocol/effects.ts";
import { closeOf, syncMessage } from "../../protocol/internal_messages.ts";
import { cstringEnd, invalidString, text } from "../../protocol/messages.ts";
import { IDLE, type NodeLink } from "../../protocol/pending_response.ts";
import { isStatementAt } from "../../protocol/statement_request.ts";
import { isAllowedWhenAborted, mayCommitInternally } from "../../protocol/transaction_ends.ts";
import { hasSettingParameter, withBoundSettings } from "../../statements/bound_settings.ts";
import { ClientNames } from "../../statements/client_names.ts";
import { alreadyOpen } from "../../statements/internal_statements.ts";
import { parameterCountError } from "../../statements/parameters.ts";
import { renamed } from "../../statements/shared_statements.ts";
import { Portal, Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import { StatelessRequests } from "../fast_path/stateless_requests.ts";
import { InternalQueries } from "../internal_queries/internal_queries.ts";
import { ColumnCheck } from "../prepared/column_check.ts";
import { Descriptions } from "../prepared/descriptions.ts";
import { Repreparer } from "../prepared/repreparer.ts";
import { ReservedNames } from "../prepared/reserved_names.ts";
import { countBind, recheckCopy } from "../prepared/shared_copies.ts";
import { StatementLocations } from "../prepared/statement_locations.ts";
import { restoreParameters } from "../settings/parameter_restore.ts";
import { deferSet } from "../settings/pooled_sets.ts";
import { SignalCalls } from "../simple/signal_calls.ts";
import { deferBegin } from "../transactions/deferred_begins.ts";
import { needOf } from "../transactions/emulated_server.ts";
import { ClientParses } from "./client_parses.ts";
import { InternalRequests } from "./internal_requests.ts";
import { onCompleteStatement, pipelineAfter } from "./pipeline_starts.ts";
import { Placement } from "./placement.ts";
import { sendUnknown } from "./unknown_names.ts";

const closeUnnamed = closeOf("");

export class Extended {
  readonly internalQueries: InternalQueries;
  readonly names: ClientNames;
  readonly reserved: ReservedNames;
  readonly locations: StatementLocations;
  readonly placement: Placement;
  readonly repreparer: Repreparer;
  readonly descriptions: Descriptions;
  readonly parses: ClientParses;
  readonly #session: SessionContext;
  readonly stateless: StatelessRequests;

  constructor(session: SessionContext) {
    this.#session = session;
    this.names = new ClientNames(session.router.statements);
    this.internalQueries = new InternalQueries(session);
    this.stateless = new StatelessRequests(session, this.names, this.internalQueries);
    const { names, internalQueries } = this;
    this.reserved = new ReservedNames(session);
    this.repreparer = new Repreparer(session, names, this.reserved);
    this.descriptions = new Descriptions(session);
    this.locations = new StatementLocations(
      session,
      names,
      internalQueries,
      this.repreparer,
      this.reserved,
    );
    this.placement = new Placement(session, names, this.locations, internalQueries);
    this.parses = new ClientParses(session, this);
  }

  // Most sessions never need the next four objects.

  get internal(): InternalResponses {
    this.#internal ??= createInternalResponses(this.#session, this.names, this.placement);
    return this.#internal;
  }
  #internal: InternalResponses | undefined;

  get internalRequests(): InternalRequests {
    this.#internalRequests ??= new InternalRequests(this.#session, this);
    return this.#internalRequests;
  }
  #internalRequests: InternalRequests | undefined;

  get columns(): ColumnCheck {
    this.#columnCheck ??= new ColumnCheck(this.#session, this.repreparer);
    return this.#columnCheck;
  }
  #columnCheck: ColumnCheck | undefined;

  get signals(): SignalCalls {
    this.#signals ??= new SignalCalls(this.#session, this);
    return this.#signals;
  }
  #signals: SignalCalls | undefined;

  /** The waiting message will not be read again. */
  onMessageDropped(): void {
    this.#signals?.clear();
  }

  // ---------------------------------------------------------------- messages

  /** Whether the message can be handled before its end has arrived. */
  canStream(type: number, bytes: Uint8Array, at: number, end: number): boolean {
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) return true;
    if (type !== FRONTEND.Parse && type !== FRONTEND.Bind) return false;
    const firstEnd = cstringEnd(bytes, at + 5, end);
    if (firstEnd < 0) return false;
    if (type === FRONTEND.Parse) return true;
    const nameEnd = cstringEnd(bytes, firstEnd + 1, end);
    if (nameEnd < 0) return false;
    return !this.names.isInternal("S", text(bytes, firstEnd + 1, nameEnd));
  }

  bind(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const portalEnd = cstringEnd(bytes, at + 5, end);
    const nameEnd = cstringEnd(bytes, portalEnd + 1, end);
    if (nameEnd < 0) return session.protocolViolation(invalidString);
    const portal = text(bytes, at + 5, portalEnd);
    const name = text(bytes, portalEnd + 1, nameEnd);
    if (this.names.isInternal("S", name)) return this.internalRequests.message(bytes, at, end);
    this.names.internal?.deletePortal(portal);
    if (this.locations.hasChanged(name)) return this.locations.rejectChanged(name);
    if (!this.locations.prepareForBind(name)) return this.locations.waitToPrepare();
    if (!session.responses.empty && this.names.mayBeReopened(name)) return session.waitDrained();
    const statement = this.names.statements.parsed(name) ?? this.#preparedBySql(name);
    if (statement === undefined) return sendUnknown(session, "Bind", "S", name, at, end);
    if (this.parses.isUnconfirmed(statement)) return session.waitDrained();
    const { signalCall } = statement.analysis;
    const isHandled = signalCall && this.signals.bind(signalCall, statement.sql, bytes, at, end);
    if (isHandled !== undefined) return isHandled;
    if (session.ports.leases?.beforeStatement(statement.analysis, statement.sql, false) === "wait")
      return session.waitDrained();
    const miscount = parameterCountError(bytes, nameEnd + 1, end, statement);
    // PostgreSQL checks the parameter count before the portal name. Any node with the statement can
    // report it.
    const isMiscounted = portal !== "" && miscount !== undefined;
    // A statement that ends the aborted transaction runs on all nodes, but the portal may be open
    // on only one.
    if (
      !isMiscounted &&
      this.placement.isOpenInFailure(portal) &&
      isAllowedWhenAborted(statement.analysis)
    ) {
      return this.internalRequests.reject(alreadyOpen(portal));
    }
    const holders = isMiscounted ? undefined : this.placement.holdersOf(portal, "extended");
    if (holders === "wait") return session.waitDrained();
    // PostgreSQL on the portal's node will report that the portal exists, if that node knows the statement.
    const holderReports = holders !== undefined && this.placement.isAvailableOn(holders, statement);
    // The other node may not be able to parse the statement.
    if (holderReports && this.names.portals.get(portal) && !statement.isOnAll(holders))
      return this.internalRequests.reject(alreadyOpen(portal));
    const routed = holderReports ? holders : this.placement.forBind(statement);
    if (routed === undefined) return false;
    const links = deferSet(session, statement.analysis, routed, bytes, at);
    const main = session.nodes.mainOf(links);
    deferBegin(session, statement.analysis, links, bytes, at);
    // A Bind with the wrong parameter count must reach a server to be rejected.
    const { analysis, sql, parameterCount } = statement;
    const need =
      holderReports || miscount !== undefined ? undefined : needOf(analysis, sql, parameterCount);
    if (!session.responses.empty && statement.isOnAll(links) && isStatementAt(bytes, at))
      onCompleteStatement(session, statement.analysis, links, name);
    if (!session.nodes.mayFollow(links, main, need)) return session.waitDrained();
    // Must come last: if the message had to wait, pending responses could change the route.
    if (!holderReports && !this.placement.isPlaced(statement)) {
      statement.links = links;
      statement.why = this.placement.reason;
      statement.segment = session.segment.number;
      statement.epoch = session.segment.epoch;
    }
    for (const link of links) {
      recheckCopy(session, statement, link);
      if (statement.on.includes(link) && this.#columnCheck?.isPending !== true) continue;
      const earlier = session.responses.size;
      const rejected = this.columns.prepareOrReject(statement, link, false);
      // PostgreSQL also checks the parameter count before it revalidates the statement.
      if (miscount)
        for (const pending of session.responses.errorOnlyFrom(earlier))
          pending.errorOverride = miscount;
      if (rejected !== undefined) return rejected;
    }
    if (!holderReports) this.locations.reserveNames();
    if (!holderReports && holders?.includes(main) === false && this.placement.isOpenPortal(portal))
      this.reserved.reservePortal(main, portal);
    session.segment.onBind(statement.analysis, links);
    const { why: reason } = statement;
    const bound = this.names.bind(
      new Portal(portal, statement, links, reason, session.segment.number),
    );
    session.nodes.whenSent(links, (link) =>
      session.ports.recorder.sent(link, "Bind", statement.sql, statement.analysis, reason),
    );
    if (hasSettingParameter(analysis))
      bound.boundAnalysis = withBoundSettings(analysis, bytes.subarray(nameEnd + 1, end));
    this.stateless.bound();
    session.responses.expect("Bind", main, links, bound);
    session.ports.statements?.auto?.onBind(main, statement, bytes.subarray(nameEnd + 1, end));
    if (statement.shared === undefined) session.out.forwardAll(links, at, end);
    else {
      countBind(session, statement, main);
      const renamedBind = renamed(
        bytes.subarray(at, end),
        portalEnd + 1 - at,
        statement.serverName,
      );
      session.out.substitute(links, renamedBind, end);
    }
    return true;
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const nameEnd = cstringEnd(bytes, at + 5, end - 4); // the row limit follows the name
    if (nameEnd < 0) return session.protocolViolation(invalidString);
    const name = text(bytes, at + 5, nameEnd);
    if (this.names.isInternal("P", name)) return this.internalRequests.message(bytes, at, end);
    const portal = this.names.portals.get(name);
    if (portal === undefined || portal.isOpen === "no")
      return sendUnknown(session, "Execute", "P", name, at, end);
    const isUnconfirmed = portal.segment !== session.segment.number || portal.isOpen !== "yes";
    if (isUnconfirmed && readsCopyData(portal.statement.analysis)) {
      // It must be certain whether the client sends data next. The portal may have been closed with its
      // transaction.
      if (!session.responses.empty) return session.waitDrained();
      if (!session.transaction.isOpen) return sendUnknown(session, "Execute", "P", name, at, end);
    }
    const { statement } = portal;
    const { analysis, sql } = statement;
    const bound = session.nodes.alive(portal.links);
    if (
      resolvesAtExecute(analysis) &&
      !this.locations.prepareUsed(analysis, sql, "extended", bound)
    )
      return session.waitDrained();
    const changed = this.locations.changedFor(analysis);
    if (changed !== undefined) return this.locations.rejectChanged(changed);
    if (session.cache?.maySend(analysis) === false) return false;
    const main = session.nodes.mainOf(bound);
    if (!session.nodes.mayFollow(bound, main, analysis)) return session.waitDrained();
    session.nodes.deferred?.onExecute();
    // The nodes have not yet confirmed a transaction that began in this segment.
    const isNew = main.status === IDLE;
    const links = isNew ? bound : session.nodeTransactions.targetsOf(analysis, bound, main);
    const { staysOnPrimary } = session.segment;
    const isNextBegin =
      beginsTransaction(analysis) && session.responses.pipeline?.hasEnded === true;
    session.nodeTransactions.onSent(analysis);
    pipelineAfter(session, analysis, links, bytes.length > end + syncMessage.length);
    session.segment.onExecute(analysis, links);
    session.ports.recorder.statement(sql);
    session.nodes.whenSent(links, (link) =>
      session.ports.recorder.sent(
        link,
        "Execute",
        sql,
        portal.boundAnalysis ?? analysis,
        portal.why,
      ),
    );
    // PostgreSQL refuses a Parse of several statements, so a COMMIT among them ends nothing.
    if (!analysis.containsTransactionEnd) session.router.onSent(analysis);
    session.nodeTransactions.propagateReads(analysis, links, "extended");
    if (session.cache !== undefined) {
      session.cache.onSent(analysis, session.nodes.begun(links));
      statement.sentDdlGeneration = session.cache.ddlGeneration;
    }
    this.parses.onExecute(analysis);
    this.names.executeSent(name);
    if (isNew && mayCommitInternally(analysis)) this.names.portals.markOthersMaybeClosed(portal);
    this.locations.reserveInternalNames(analysis, links);
    const pending = session.responses.expect("Execute", main, links, statement);
    pending.joinsWork = staysOnPrimary && beginsTransaction(analysis);
    session.out.forwardAll(links, at, end);
    const ending = bytes[end] === FRONTEND.Sync ? "sync" : "later";
    restoreParameters(session, this.names.statements.settingRunBy(analysis), links, ending);
    // This may fail on the primary only, and the other nodes must abort before their Sync. Earlier
    // work cannot fail the first statement of the next transaction.
    const followsWork = (staysOnPrimary || session.transaction.isOpen) && !isNextBegin;
    if (followsWork && links.length > 1 && maySetTransactionMode(analysis))
      session.nodes.blockNext("all");
    else if (mayDropNames(analysis)) session.nodes.blockNext();
    session.copyIn.expect(pending, analysis, links);
    return true;
  }

  querySent(analysis: StatementAnalysis): void {
    this.parses.onExecute(analysis);
    this.names.querySent(analysis, this.#session.transaction.reportedStatus === "E");
  }

  /**
   * Called when the connection is released. Returns whether it still has a statement under one of
   * this client's names.
   */
  released(link: NodeLink): boolean {
    this.#session.nodeTransactions.onInspected(link);
    const hadReserved = this.reserved.release(link);
    const hasInternalStatement = this.internalQueries.released(link);
    return this.names.statements.evictFrom(link) || hadReserved || hasInternalStatement;
  }

  /**
   * An internal query replaced the unnamed statement. On the primary, that query inspects the
   * client's settings.
   */
  onInternalQuery(link: NodeLink): void {
    this.#session.nodeTransactions.onInspected(link);
    this.names.statements.parsed("")?.evictFrom(link);
  }

  /** A statement of this name that only the primary may know, and that may write. */
  #preparedBySql(name: string): Prepared | undefined {
    if (name === "") return undefined;
    const statement = new Prepared({
      name,
      sql: this.names.statements.bySql(name)?.sql ?? "",
      analysis: this.#session.router.analysis(anyWriteSql),
      message: closeUnnamed,
      links: this.#session.nodes.primaryOnly,
      why: "prepared_statement",
      segment: this.#session.segment.number,
    });
    statement.origin = "sql";
    statement.confirm();
    return statement;
  }
}

function createInternalResponses(
  { ports, router }: SessionContext,
  names: ClientNames,
  placement: Placement,
): InternalResponses {
  return new InternalResponses({
    ports,
    router,
    names,
    targetsOf: (analysis, route, protocol) => placement.targetsOf(analysis, route, protocol),
  });
}
