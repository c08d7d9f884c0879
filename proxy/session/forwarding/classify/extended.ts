/**
 * Handles the client's Bind and Execute (manual: "Extended Query").
 * If the chosen node lacks the statement, it is re-prepared there first. The
 * client sees only errors from that Parse.
 */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import {
  anyWriteSql,
  beginsTransaction,
  mayUseNames,
  readsCopyData,
  resolvesAtExecute,
} from "../../../protocol/effects.ts";
import { closeOf, syncMessage } from "../../../protocol/internal_messages.ts";
import { cstringEnd, invalidString, text } from "../../../protocol/messages.ts";
import type { PendingResponse } from "../../../protocol/pending_response.ts";
import { IDLE } from "../../../protocol/pending_response.ts";
import { int32 } from "../../../protocol/server_frames.ts";
import { isStatementAt } from "../../../protocol/statement_request.ts";
import { mayCommitInternally } from "../../../protocol/transaction_ends.ts";
import { isLogged } from "../../../transaction/block_use.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { boundAnalysisOf } from "../../statements/bound_settings.ts";
import { alreadyOpen } from "../../statements/internal_statements.ts";
import { parameterCountError } from "../../statements/parameters.ts";
import { renamed } from "../../statements/shared_statements.ts";
import { Portal, Prepared } from "../../statements/statements.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { InternalRequests } from "../admit/internal_requests.ts";
import type { SignalCalls } from "../admit/signal_calls.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { ParameterRestoreContext } from "../connections/parameter_restore.ts";
import { restoreParameters } from "../connections/parameter_restore.ts";
import type { RouteLearner } from "../fast_path/route_learner.ts";
import type { StatelessInput } from "../fast_path/stateless_request.ts";
import { isAutocommit } from "../fast_path/stateless_request.ts";
import type { ColumnCheck } from "../prepared/column_check.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { SharedCopiesContext } from "../prepared/shared_copies.ts";
import { countBind, recheckCopy } from "../prepared/shared_copies.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Placement } from "../route/placement.ts";
import type { Executions } from "../send/executions.ts";
import { replayOfBind } from "../transactions/replay_messages.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";
import type { ClientParses } from "./client_parses.ts";
import type { UnknownNamesContext } from "./unknown_names.ts";
import { prepareSqlStatement, sendUnknown } from "./unknown_names.ts";

type ExtendedContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "out"
  | "transaction"
  | "names"
  | "cache"
  | "waitDrained"
  | "protocolViolation"
> &
  UnknownNamesContext &
  SharedCopiesContext &
  ParameterRestoreContext & {
    readonly parses: ClientParses;
    readonly columnCheck: ColumnCheck;
    readonly reserved: ReservedNames;
    readonly internalRequests: InternalRequests;
    readonly signals: SignalCalls;
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly acquisition: Acquisition;
    readonly transactions: TransactionManager;
    readonly placement: Placement;
    readonly executions: Executions;
    readonly learner: RouteLearner;
    readonly segment: Segment;
    readonly copyIn: CopyIn;
  };

const closeUnnamed = closeOf("");

export class Extended {
  readonly #session: ExtendedContext;

  constructor(session: ExtendedContext) {
    this.#session = session;
  }

  /** Whether the message can be handled before its end has arrived. */
  canStream(type: number, bytes: Uint8Array, at: number, end: number): boolean {
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) return true;
    if (type !== FRONTEND.Parse && type !== FRONTEND.Bind) return false;
    const firstEnd = cstringEnd(bytes, at + 5, end);
    if (firstEnd < 0) return false;
    if (type === FRONTEND.Parse) return true;
    const nameEnd = cstringEnd(bytes, firstEnd + 1, end);
    if (nameEnd < 0) return false;
    return !this.#session.names.isInternal("S", text(bytes, firstEnd + 1, nameEnd));
  }

  bind(bytes: Uint8Array, at: number, end: number, stateless: StatelessInput | undefined): boolean {
    const session = this.#session;
    const portalEnd = cstringEnd(bytes, at + 5, end);
    const nameEnd = cstringEnd(bytes, portalEnd + 1, end);
    if (nameEnd < 0) return session.protocolViolation(invalidString);
    const portal = text(bytes, at + 5, portalEnd);
    const name = text(bytes, portalEnd + 1, nameEnd);
    if (session.names.isInternal("S", name))
      return session.internalRequests.message(bytes, at, end);
    session.names.internal?.deletePortal(portal);
    if (session.locations.hasChanged(name)) return session.locations.rejectChanged(name);
    const unprepared = prepareSqlStatement(session, name);
    if (unprepared !== undefined) return unprepared;
    if (!session.responses.empty && session.names.mayBeReopened(name)) return session.waitDrained();
    const statement = session.names.statements.parsed(name) ?? this.#preparedBySql(name);
    if (statement === undefined) return sendUnknown(session, "Bind", "S", name, at, end);
    if (session.parses.isUnconfirmed(statement)) return session.waitDrained();
    const { signalCall } = statement.analysis;
    const isHandled = signalCall && session.signals.bind(signalCall, statement.sql, bytes, at, end);
    if (isHandled !== undefined) return isHandled;
    const isAlone = isAutocommit(stateless);
    if (
      session.ports.leases?.beforeStatement(statement.analysis, statement.sql, isAlone) === "wait"
    )
      return session.waitDrained();
    const miscount = parameterCountError(bytes, nameEnd + 1, end, statement);
    // PostgreSQL checks the parameter count before the portal name. Any node with the statement can
    // report it.
    const isMiscounted = portal !== "" && miscount !== undefined;
    const { acquisition, placement, responses } = session;
    const holder = isMiscounted ? undefined : placement.holderOf(portal, "extended");
    if (holder === "wait") return session.waitDrained();
    // PostgreSQL on the portal's node will report that the portal exists, if that node knows the statement.
    const holderReports = holder !== undefined && placement.isAvailableOn(holder, statement);
    // That node may not be able to parse the statement.
    if (holderReports && session.names.portals.get(portal) && !statement.isOn(holder))
      return session.rejections.message(alreadyOpen(portal));
    const routed = holderReports
      ? { link: holder, reason: statement.why }
      : placement.forBind(statement, stateless !== undefined);
    const { analysis, sql } = statement;
    const values = bytes.subarray(nameEnd + 1, end);
    const boundAnalysis = boundAnalysisOf(analysis, values);
    const bound = { analysis: boundAnalysis ?? analysis, sql };
    const target = routed && placement.inBlock(bound, routed, { bytes, at });
    if (target === undefined) return session.waitDrained();
    const { link, reason } = target;
    if (responses.pipeline && statement.isOn(link) && isStatementAt(bytes, at))
      responses.pipeline.onCompleteStatement(analysis, name);
    const usesNames = !holderReports && !resolvesAtExecute(analysis) && mayUseNames(analysis, sql);
    if (!acquisition.acquire(target, statement, usesNames ? "nothing" : "segment"))
      return session.waitDrained();
    if (usesNames && !session.locations.prepareUsed(analysis, sql, "extended", link))
      return session.waitDrained();
    // Must come last: if the message had to wait, pending responses could change the route.
    if (!holderReports) {
      statement.links = link.asList;
      statement.why = reason;
      statement.segment = session.segment.number;
      statement.epoch = session.segment.epoch;
    }

    recheckCopy(session, statement, link);
    if (!statement.on.includes(link) || session.columnCheck.isPending) {
      const earlier = responses.size;
      const rejected = session.columnCheck.prepareOrReject(statement, link, false);
      // PostgreSQL also checks the parameter count before it revalidates the statement.
      if (miscount)
        for (const pending of responses.errorOnlyFrom(earlier)) pending.errorOverride = miscount;
      if (rejected !== undefined) return rejected;
    }
    if (!holderReports) session.locations.reserveNames();
    if (!holderReports && holder && holder !== link && placement.isOpenPortal(portal))
      session.reserved.reservePortal(link, portal);
    session.segment.onBind(analysis, link);
    const created = session.names.bind(
      new Portal(portal, statement, link.asList, reason, session.segment.number),
    );
    created.boundAnalysis = boundAnalysis;
    if (isLogged(target.use)) created.replay = replayOfBind(statement, bytes.subarray(at, end));
    session.ports.recorder.sent(link, "Bind", sql, analysis, reason);
    if (stateless !== undefined) session.learner.onSent(stateless, target, statement);
    responses.expect("Bind", link, created);
    session.ports.statements?.auto?.onBind(link, statement, values);
    if (statement.shared === undefined) session.out.forward(link, at, end);
    else {
      countBind(session, statement, link);
      const message = renamed(bytes.subarray(at, end), portalEnd + 1 - at, statement.serverName);
      session.out.substitute(link, message, end);
    }
    return true;
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const { block, names, nodes, responses, segment } = session;
    const nameEnd = cstringEnd(bytes, at + 5, end - 4); // the row limit follows the name
    if (nameEnd < 0) return session.protocolViolation(invalidString);
    const name = text(bytes, at + 5, nameEnd);
    if (names.isInternal("P", name)) return session.internalRequests.message(bytes, at, end);
    if (block.error !== undefined) return session.rejections.message(block.error);
    const portal = names.portals.get(name);
    if (portal === undefined || portal.isOpen === "no" || portal.isLocal)
      return sendUnknown(session, "Execute", "P", name, at, end);
    const isUnconfirmed = portal.segment !== segment.number || portal.isOpen !== "yes";
    if (isUnconfirmed && readsCopyData(portal.statement.analysis)) {
      // It must be certain whether the client sends data next. The portal may have been closed with its
      // transaction.
      if (!responses.empty) return session.waitDrained();
      if (!session.transaction.isOpen) return sendUnknown(session, "Execute", "P", name, at, end);
    }

    const { statement, boundAnalysis: bound, why: reason } = portal;
    const { analysis, sql } = statement;
    const link = nodes.aliveOf(portal.links);
    if (
      resolvesAtExecute(analysis) &&
      !session.locations.prepareUsed(analysis, sql, "extended", link)
    )
      return session.waitDrained();
    const changed = session.locations.changedFor(analysis);
    if (changed !== undefined) return session.locations.rejectChanged(changed);
    if (session.cache?.maySend(analysis) === false) return false;
    if (!nodes.mayFollow(link, analysis)) return session.waitDrained();

    const joinsWork = segment.staysOnPrimary && beginsTransaction(analysis);
    const isFollowed = bytes.length > end + syncMessage.length;
    segment.onExecute(analysis, link);
    session.ports.recorder.statement(sql);
    session.executions.onSent({ analysis, sql, link, reason, label: "Execute", bound, isFollowed });
    if (session.cache !== undefined) statement.sentDdlGeneration = session.cache.ddlGeneration;
    session.locations.onExecute(analysis);
    names.executeSent(name);
    if (link.status === IDLE && mayCommitInternally(analysis))
      names.portals.markOthersMaybeClosed(portal);
    session.locations.reserveInternalNames(analysis, link);
    const pending = responses.expect("Execute", link, statement);
    pending.joinsWork = joinsWork;
    this.#trackPortal(portal, pending, int32(bytes, end - 4) !== 0);
    session.out.forward(link, at, end);
    const ending = bytes[end] === FRONTEND.Sync ? "sync" : "later";
    restoreParameters(session, names.statements.settingRunBy(analysis), link, ending);
    session.copyIn.expect(pending, analysis);
    return true;
  }

  /** A block keeps its connection while a portal is unfinished, and must repeat one that makes settings. */
  #trackPortal(portal: Portal, pending: PendingResponse, isLimited: boolean): void {
    const { replay: messages, statement, boundAnalysis: analysis = statement.analysis } = portal;
    portal.replay = undefined;
    // A statement that makes settings returns at most one row.
    portal.isFinished ||= !isLimited || messages !== undefined;
    if (messages !== undefined)
      this.#session.transactions.expectLogged({ analysis, sql: statement.sql, messages }, pending);
    else if (!portal.isFinished)
      pending.onSuccess = ({ completed }) => {
        portal.isFinished = completed > 0;
      };
  }

  /** A statement of this name that only a server may know, and that may write. */
  #preparedBySql(name: string): Prepared | undefined {
    if (name === "") return undefined;
    const statement = new Prepared({
      name,
      sql: this.#session.names.statements.bySql(name)?.sql ?? "",
      analysis: this.#session.router.analysis(anyWriteSql),
      message: closeUnnamed,
      links: this.#session.placement.anyTarget.link.asList,
      why: "prepared_statement",
      segment: this.#session.segment.number,
    });
    statement.origin = "sql";
    statement.confirm();
    return statement;
  }
}
