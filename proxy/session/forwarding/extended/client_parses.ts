/**
 * Handles the client's Parse: chooses the node and the server-side statement name, which pgpool
 * generates under transaction pooling.
 */

import { isAdminStatement } from "../../../../core/reports/show/multi_statement.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { otherNodesSql } from "../../../routing/route.ts";
import { hasPlan, isFetch, mayPrepare, mayUseNames } from "../../protocol/effects.ts";
import { parseOf } from "../../protocol/internal_messages.ts";
import { cstringEnd, invalidString, text } from "../../protocol/messages.ts";
import { retainMessage } from "../../protocol/partial_frame.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { isStatementAt } from "../../protocol/statement_request.ts";
import { endsTransaction, isAllowedWhenAborted } from "../../protocol/transaction_ends.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { mayChangeColumns } from "../../statements/columns.ts";
import { alreadyPrepared } from "../../statements/internal_statements.ts";
import { int16, isBoundAsText } from "../../statements/parameters.ts";
import type { StatementEntry } from "../../statements/statement_table.ts";
import { Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { StatelessRequests } from "../fast_path/stateless_requests.ts";
import { type Descriptions, hasUnstableTypes } from "../prepared/descriptions.ts";
import type { Repreparer } from "../prepared/repreparer.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import { deferSet } from "../settings/pooled_sets.ts";
import { deferBegin } from "../transactions/deferred_begins.ts";
import { needOf } from "../transactions/emulated_server.ts";
import type { InternalRequests } from "./internal_requests.ts";
import { onCompleteStatement } from "./pipeline_starts.ts";
import type { Placement } from "./placement.ts";

interface ExtendedDeps {
  readonly descriptions: Descriptions;
  readonly names: ClientNames;
  readonly locations: StatementLocations;
  readonly reserved: ReservedNames;
  readonly placement: Placement;
  readonly stateless: StatelessRequests;
  readonly repreparer: Repreparer;
  readonly internalRequests: InternalRequests;
}

export class ClientParses {
  readonly #session: SessionContext;
  readonly #extended: ExtendedDeps;
  /** Whether SQL that is running may define names of prepared statements. */
  #mayDefineNames = false;

  constructor(session: SessionContext, extended: ExtendedDeps) {
    this.#session = session;
    this.#extended = extended;
  }

  onExecute(analysis: StatementAnalysis): void {
    this.#mayDefineNames ||= mayPrepare(analysis);
  }

  onDrained(): void {
    this.#mayDefineNames = false;
  }

  /**
   * Whether a pending Parse from an earlier segment may leave the server without this statement.
   */
  isUnconfirmed(statement: Prepared): boolean {
    const { placement, repreparer } = this.#extended;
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
    if (this.#mayDefineNames || this.#extended.names.isClosing(name)) return false;
    const { kind } = analysis.statement;
    const isOrdinary = kind === "select" || kind === "write";
    return isOrdinary && on.every((link) => this.#session.responses.isOnlyPendingOn(link));
  }

  /** `isComplete` is false for a streamed query string, which is never buffered in full. */
  parse(bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean {
    const session = this.#session;
    const { descriptions, names, locations, placement, stateless, repreparer, reserved } =
      this.#extended;
    const nameEnd = cstringEnd(bytes, at + 5, end);
    const sqlEnd = isComplete ? cstringEnd(bytes, nameEnd + 1, end) : end - 1;
    if (nameEnd < 0 || sqlEnd < 0) return session.protocolViolation(invalidString);
    const name = text(bytes, at + 5, nameEnd);
    const sql = isComplete
      ? session.router.decodeSql(bytes, nameEnd + 1, sqlEnd)
      : session.router.decodePrefix(bytes, nameEnd + 1, sqlEnd);
    const analysis = isComplete ? session.router.analysis(sql) : session.analyseStreamed(sql);
    const isInternal =
      isAdminStatement(analysis) || names.deallocatedInternal(analysis) !== undefined;
    if (isInternal) return this.#extended.internalRequests.parse(name, analysis, sql);
    if (name !== "" && names.isInternal("S", name))
      return this.#extended.internalRequests.reject(alreadyPrepared(name));
    if (session.ports.leases?.beforeStatement(analysis, sql, false) === "wait")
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
      return this.#extended.internalRequests.reject(alreadyPrepared(name));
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
    const routed = isTaken
      ? this.#linksForDuplicate(existing)
      : (bySql ?? placement.route(analysis, sql, "Parse"));
    if (routed === undefined) return this.#expedite(analysis);
    const links = deferSet(session, analysis, routed, bytes, at);
    const main = session.nodes.mainOf(links);
    // The next Bind would run the empty placeholder statement, since there is no Parse to replace
    // it with.
    if (isTaken && existing.hasNoParse && !existing.isOn(main))
      return this.#extended.internalRequests.reject(alreadyPrepared(name));
    // Only the server can report the duplicate name.
    const isFree = isComplete && !isTaken && bySql === undefined;
    const need = isFree ? needOf(analysis, sql, int16(bytes, sqlEnd + 1)) : undefined;
    deferBegin(session, analysis, links, bytes, at);
    if (!session.responses.empty && isStatementAt(bytes, at))
      onCompleteStatement(session, analysis, links);
    if (!session.nodes.mayFollow(links, main, need)) {
      this.#expedite(analysis);
      return session.waitDrained();
    }
    locations.reserveNames();
    if (mustReserve) reserved.reserve(main, name);
    session.segment.onParse(analysis, links);
    if (isComplete && analysis.reason === "unparsable") session.ports.recorder.unparsable(sql);
    const reason = isTaken ? "prepared_statement" : placement.reason;
    session.nodes.whenSent(links, (link) =>
      session.ports.recorder.sent(link, "Parse", sql, analysis, reason),
    );
    if (existing !== undefined) {
      // PostgreSQL will report that the name exists. The old statement stays, but may be too invalid to be prepared again.
      const only = links[0];
      if (isTaken && only !== undefined && !existing.named.includes(only))
        reserved.reserve(only, name);
      session.responses.expect("Parse", main, links, undefined);
      session.out.forwardAll(links, at, end);
      return true;
    }
    const otherMessage = standbyParse(name, analysis);
    // The Parse is fully buffered and needs no rewriting for standbys.
    const isSameForAll = isComplete && otherMessage === undefined;
    // SQL may have defined this name, or the statement may use it when it is executed.
    const keepsName = bySql !== undefined || this.#mayDefineNames || mayUseNames(analysis, sql);
    const sharing =
      isSameForAll && !keepsName ? this.#share(name, analysis, links, bytes, at, end) : undefined;
    const statement = new Prepared({
      name,
      sql,
      analysis,
      message: retainMessage(bytes, at, end),
      entry: sharing?.entry,
      isGuarded: sharing?.isGuarded === true,
      standbyMessage: otherMessage,
      links,
      why: reason,
      serial: names.nextSerial(),
      segment: session.segment.number,
    });
    if (bySql === undefined && placement.isGuess) statement.segment = 0; // the Bind routes it again
    statement.epoch = session.segment.epoch;
    session.cache?.onParse(statement);
    statement.generation = session.router.catalog.generation;
    if (!isComplete) statement.origin = "long_parse";
    if (name === "" && isSameForAll && sharing === undefined) stateless.parsed(statement);
    if (!this.#mayDefineNames && !names.mayReopen) descriptions.onParse(statement);
    names.parse(statement);
    const { shared } = statement;
    if (shared !== undefined && sharing?.isGuarded) repreparer.expectClose(main, shared, statement);
    else if (shared !== undefined)
      for (const link of links) repreparer.makeRoom(link, shared, statement);
    session.responses.expect("Parse", main, links, statement);
    if (isSameForAll && this.#needsDescribe(statement, bytes, at, end)) {
      session.out.substitute(links, descriptions.messagesFor(statement, links), end);
      return true;
    }
    if (otherMessage !== undefined && links.length > 1) {
      for (const link of links) {
        if (link === session.primaryLink) session.out.forward(link, at, end);
        else session.out.send(link, otherMessage);
      }
      return true;
    }
    session.out.forwardAll(links, at, end);
    return true;
  }

  /** Call when the Parse must wait, possibly for a connection. Always returns false. */
  #expedite({ signalCall }: StatementAnalysis): false {
    if (signalCall !== undefined) this.#session.ports.leases?.expedite?.();
    return false;
  }

  /** Undefined if the servers get the statement under the client's name. */
  #share(
    name: string,
    analysis: StatementAnalysis,
    links: readonly NodeLink[],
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
    const [link] = links;
    const auto = links.length === 1 && hasPlan(analysis) ? statements.auto : undefined;
    const start = link && out.requestStartOn(link);
    if (name !== "") {
      const entry = statements.of(parse);
      return {
        entry,
        isGuarded: link !== undefined && auto?.guardParse(link, entry, start) === true,
      };
    }
    // Some drivers describe even an unnamed statement first, and so never send a whole request.
    if (link === undefined || bytes[end] !== FRONTEND.Describe) return undefined;
    const entry = auto?.guardUnnamedParse(link, parse, start);
    return entry && { entry, isGuarded: true };
  }

  /**
   * Whether the statement may be re-prepared on another connection, which requires its description.
   * Stateless requests are exempt: a client that sends Parse with its Bind is assumed to do so
   * every time.
   */
  #needsDescribe(statement: Prepared, bytes: Uint8Array, at: number, end: number): boolean {
    const { nodes, ports } = this.#session;
    if (ports.statements === undefined) {
      // Later the standby may be waiting for a lock of this client.
      const { analysis, links, name } = statement;
      return name !== "" && mayChangeColumns(analysis) && nodes.replaysLocks(nodes.mainOf(links));
    }
    if (statement.shared !== undefined) return true;
    return statement.name !== "" || (!isBoundAsText(bytes, at, end) && hasUnstableTypes(statement));
  }

  /**
   * The node that should report the duplicate name. PostgreSQL analyses the query first, and it may
   * use temporary tables, which only the primary has.
   */
  #linksForDuplicate({ shared, on }: Prepared): readonly NodeLink[] {
    const { nodes, router } = this.#session;
    const mayUseTemporary = shared !== undefined && router.catalog.temporariesPossible;
    const holder = nodes.mainOf(nodes.alive(on.slice(0, 1)));
    return mayUseTemporary || nodes.mayReplayOwnLock(holder) ? nodes.primaryOnly : holder.asList;
  }
}

/** The Parse of a BEGIN that a standby accepts: without READ WRITE and SERIALIZABLE. */
export function standbyParse(name: string, analysis: StatementAnalysis): Uint8Array | undefined {
  const sql = otherNodesSql(analysis);
  if (sql === undefined) return undefined;
  return parseOf(name, sql);
}
