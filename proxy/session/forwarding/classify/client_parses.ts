/**
 * Handles the client's Parse: chooses the node and the server-side statement name, which pgpool
 * generates under transaction pooling.
 */

import { isAdminStatement } from "../../../../core/reports/show/multi_statement.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import {
  hasPlan,
  isFetch,
  looksStateless,
  mayUseNames,
  resolvesAtExecute,
} from "../../../protocol/effects.ts";
import { cstringEnd, invalidString, text } from "../../../protocol/messages.ts";
import { retainMessage } from "../../../protocol/partial_frame.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import { isStatementAt } from "../../../protocol/statement_request.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import { endsTransaction, isAllowedWhenAborted } from "../../../protocol/transaction_ends.ts";
import type { Target } from "../../../transaction/block_use.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { mayChangeColumns } from "../../statements/columns.ts";
import { alreadyPrepared } from "../../statements/internal_statements.ts";
import { isBoundAsText } from "../../statements/parameters.ts";
import type { StatementEntry } from "../../statements/statement_table.ts";
import { Prepared } from "../../statements/statements.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { InternalRequests } from "../admit/internal_requests.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { StatelessInput } from "../fast_path/stateless_request.ts";
import { isAutocommit } from "../fast_path/stateless_request.ts";
import { type Descriptions, hasUnstableTypes } from "../prepared/descriptions.ts";
import type { RecentParses } from "../prepared/recent_parses.ts";
import type { Repreparer } from "../prepared/repreparer.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Placement } from "../route/placement.ts";
import type { StreamedMessage } from "../send/streamed_message.ts";
import type { Rejections } from "../transactions/rejections.ts";

export type ClientParsesContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "out"
  | "transaction"
  | "names"
  | "cache"
  | "primaryLink"
  | "waitDrained"
  | "protocolViolation"
> & {
  readonly streaming: StreamedMessage;
  readonly nodes: SessionNodes;
  readonly block: TransactionBlock;
  readonly acquisition: Acquisition;
  readonly placement: Placement;
  readonly recentParses: RecentParses;
  readonly segment: Segment;
  readonly descriptions: Descriptions;
  readonly locations: StatementLocations;
  readonly reserved: ReservedNames;
  readonly repreparer: Repreparer;
  readonly rejections: Rejections;
  readonly internalRequests: InternalRequests;
};

export class ClientParses {
  readonly #session: ClientParsesContext;

  constructor(session: ClientParsesContext) {
    this.#session = session;
  }

  /**
   * Whether a pending Parse from an earlier segment may leave the server without this statement.
   */
  isUnconfirmed(statement: Prepared): boolean {
    const { placement, repreparer } = this.#session;
    if (this.#nodeReportsFailure(statement)) return false;
    return (
      placement.isUnconfirmed(statement) ||
      placement.isUnconfirmed(repreparer.lastParsedOf(statement))
    );
  }

  /**
   * Whether the active node has either this read or write under its name, or nothing. A Bind after
   * a failed Parse then gets the correct error from the server.
   */
  #nodeReportsFailure({ name, state, shared, previous, analysis, on }: Prepared): boolean {
    if (state !== "sent" || name === "" || shared !== undefined || previous !== undefined)
      return false;
    if (this.#session.locations.mayDefineNames || this.#session.names.isClosing(name)) return false;
    const { kind } = analysis.statement;
    const isOrdinary = kind === "select" || kind === "write";
    return isOrdinary && on.every((link) => this.#session.responses.isOnlyPendingOn(link));
  }

  /** `isComplete` is false for a streamed query string, which is never buffered in full. */
  parse(
    bytes: Uint8Array,
    at: number,
    end: number,
    isComplete: boolean,
    stateless: StatelessInput | undefined,
  ): boolean {
    const session = this.#session;
    const { names, placement, recentParses, responses } = session;
    const { acquisition, descriptions, locations, repreparer, reserved } = session;
    const nameEnd = cstringEnd(bytes, at + 5, end);
    const sqlEnd = isComplete ? cstringEnd(bytes, nameEnd + 1, end) : end - 1;
    if (nameEnd < 0 || sqlEnd < 0) return session.protocolViolation(invalidString);
    const name = text(bytes, at + 5, nameEnd);
    const parsed = stateless?.statement ?? this.#read(bytes, nameEnd + 1, sqlEnd, isComplete);
    const { analysis, sql } = parsed;
    const isInternal =
      isAdminStatement(analysis) || names.deallocatedInternal(analysis) !== undefined;
    if (isInternal) return session.internalRequests.parse(name, analysis, sql);
    if (name !== "" && names.isInternal("S", name))
      return session.rejections.message(alreadyPrepared(name));
    if (session.ports.leases?.beforeStatement(analysis, sql, isAutocommit(stateless)) === "wait")
      return session.waitDrained();
    const existing = names.statements.parsedNamed(name);
    // The earlier Parse of this name may have been discarded after an error.
    if (existing !== undefined && placement.isUnconfirmed(existing)) return session.waitDrained();
    // An error may skip the Close of this name. No server would detect the duplicate, since shared
    // statements are renamed.
    const mayBeTaken = session.nodes.isPooled && names.mayBeTaken(name, session.segment.number);
    if (mayBeTaken && !session.responses.empty) return session.waitDrained();
    // PostgreSQL reports that the name is taken, or first that the transaction has failed.
    const hasFailed = session.transaction.rejectsStatements;
    const failed = hasFailed && (analysis.multiStatement || !endsTransaction(analysis));
    // Statements that may run in a failed transaction are parsed there, but the node may lack the statement
    // that has the name, and could not prepare it now.
    const isParsed = isAllowedWhenAborted(analysis) || analysis.statement.kind === "empty";
    if (hasFailed && isParsed && !analysis.multiStatement && names.statements.isTaken(name))
      return session.rejections.message(alreadyPrepared(name));
    // Do not repeat the SQL PREPARE, which could fail for unrelated reasons.
    const mustReserve = !failed && existing === undefined && locations.isOnNoNode(name);
    if (mustReserve && !session.responses.empty) return session.waitDrained();
    if (failed && names.statements.isTaken(name) && !session.responses.empty)
      return session.waitDrained();
    const isTaken = existing !== undefined && !failed;
    // An earlier Parse that gives the server this name may have been discarded.
    if (isTaken && existing.shared !== undefined && !session.responses.empty)
      return session.waitDrained();
    const bySql = failed ? undefined : locations.preparedBySql(name);
    // Only a server with the name can report the duplicate.
    const holder = isTaken ? this.#linkForDuplicate(existing) : bySql;
    const routed = holder ? undefined : placement.route(parsed, "Parse", stateless !== undefined);
    const target: Target | undefined = holder
      ? this.#targetOfDuplicate(holder)
      : routed && placement.inBlock(parsed, routed, { bytes, at });
    if (target === undefined) return this.#wait(analysis);
    const { link, reason } = target;
    // The next Bind would run the empty placeholder statement, since there is no Parse to replace
    // it with.
    if (isTaken && existing.hasNoParse && !existing.isOn(link))
      return session.rejections.message(alreadyPrepared(name));
    if (responses.pipeline && isStatementAt(bytes, at))
      responses.pipeline.onCompleteStatement(analysis);
    const usesNames = !holder && !resolvesAtExecute(analysis) && mayUseNames(analysis, sql);
    if (!acquisition.acquire(target, parsed, usesNames ? "nothing" : "segment"))
      return this.#wait(analysis);
    if (usesNames && !locations.prepareUsed(analysis, sql, "extended", link))
      return session.waitDrained();
    locations.reserveNames();
    if (mustReserve) reserved.reserve(link, name);

    session.segment.onParse(analysis, link);
    if (isComplete && analysis.reason === "unparsable") session.ports.recorder.unparsable(sql);
    session.ports.recorder.sent(link, "Parse", sql, analysis, reason);
    if (existing !== undefined) {
      // PostgreSQL will report that the name exists. The old statement stays, but may be too invalid to be prepared again.
      if (isTaken && !existing.named.includes(link)) reserved.reserve(link, name);
      responses.expect("Parse", link, undefined);
      session.out.forward(link, at, end);
      return true;
    }

    // SQL may have defined this name, or the statement may use it when it is executed.
    const keepsName = bySql !== undefined || locations.mayDefineNames || mayUseNames(analysis, sql);
    const sharing =
      isComplete && !keepsName ? this.#share(name, analysis, link, bytes, at, end) : undefined;
    const statement = new Prepared({
      name,
      sql,
      analysis,
      message: retainMessage(bytes, at, end),
      entry: sharing?.entry,
      isGuarded: sharing?.isGuarded === true,
      links: link.asList,
      why: reason,
      serial: names.nextSerial(),
      segment: session.segment.number,
    });
    if (bySql === undefined && placement.isGuess) statement.segment = 0; // the Bind routes it again
    statement.epoch = session.segment.epoch;
    session.cache?.onParse(statement);
    statement.generation = session.router.catalog.database.generation;
    if (!isComplete) statement.origin = "long_parse";
    const mayRepeat = analysis.isStateless || looksStateless(analysis);
    if (name === "" && isComplete && sharing === undefined && mayRepeat)
      recentParses.add(statement);
    if (!locations.mayDefineNames && !names.mayReopen) descriptions.onParse(statement);
    names.parse(statement);
    const { shared } = statement;
    if (shared !== undefined && sharing?.isGuarded) repreparer.expectClose(link, shared, statement);
    else if (shared !== undefined) repreparer.makeRoom(link, shared, statement);
    responses.expect("Parse", link, statement);
    if (
      isComplete &&
      stateless === undefined &&
      this.#needsDescribe(statement, link, bytes, at, end)
    )
      session.out.substitute(link, descriptions.messagesFor(statement, link), end);
    else session.out.forward(link, at, end);
    return true;
  }

  #read(bytes: Uint8Array, from: number, to: number, isComplete: boolean): StatementText {
    const { router, streaming } = this.#session;
    const sql = isComplete
      ? router.decodeSql(bytes, from, to)
      : router.decodePrefix(bytes, from, to);
    return { sql, analysis: isComplete ? router.analysis(sql) : streaming.analyse(sql) };
  }

  /** The Parse may be waiting for a connection. Always returns false. */
  #wait({ signalCall }: StatementAnalysis): false {
    if (signalCall !== undefined) this.#session.ports.leases?.expedite?.();
    return this.#session.waitDrained();
  }

  /** Undefined if the servers get the statement under the client's name. */
  #share(
    name: string,
    analysis: StatementAnalysis,
    link: NodeLink,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): { readonly entry: StatementEntry; readonly isGuarded: boolean } | undefined {
    const { out, ports } = this.#session;
    const { statements, leases } = ports;
    // The same FETCH of another client has the columns of another cursor.
    if (statements === undefined || isFetch(analysis) || leases?.isDedicated?.(analysis) === true)
      return undefined;
    const parse = bytes.subarray(at, end);
    const auto = hasPlan(analysis) ? statements.auto : undefined;
    const start = out.requestStartOn(link);
    if (name !== "") {
      const entry = statements.of(parse);
      return {
        entry,
        isGuarded: auto?.guardParse(link, entry, start) === true,
      };
    }
    // Some drivers describe even an unnamed statement first, and so never send a whole request.
    if (bytes[end] !== FRONTEND.Describe) return undefined;
    const entry = auto?.guardUnnamedParse(link, parse, start);
    return entry && { entry, isGuarded: true };
  }

  /**
   * Whether the statement may be re-prepared on another connection, which requires its description.
   * A stateless request never needs one: its client sends the Parse with each Bind.
   */
  #needsDescribe(
    statement: Prepared,
    link: NodeLink,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): boolean {
    const { nodes, ports } = this.#session;
    if (ports.statements === undefined) {
      // Later the standby may be waiting for a lock of this client.
      const { analysis, name } = statement;
      return name !== "" && mayChangeColumns(analysis) && nodes.replaysLocks(link);
    }
    if (statement.shared !== undefined) return true;
    return statement.name !== "" || (!isBoundAsText(bytes, at, end) && hasUnstableTypes(statement));
  }

  /**
   * The node that should report the duplicate name. PostgreSQL analyses the query first, and it may
   * use temporary tables, which only the primary has.
   */
  #linkForDuplicate({ shared, on }: Prepared): NodeLink {
    const { nodes, primaryLink, router } = this.#session;
    const mayUseTemporary = shared !== undefined && router.catalog.temporaries.arePossible;
    const holder = nodes.aliveOf(on.slice(0, 1));
    return mayUseTemporary || nodes.mayReplayOwnLock(holder) ? primaryLink : holder;
  }

  /** The Parse fails, so it needs the block only if its query does. */
  #targetOfDuplicate(link: NodeLink): Target {
    const isOutside = this.#session.transaction.isOpen && link !== this.#session.block.link;
    return { link, reason: "prepared_statement", use: isOutside ? "alone" : "none" };
  }
}
