/**
 * Handles the client's Parse: chooses the node and the server-side statement name, which pgpool
 * generates under transaction pooling.
 */

import { isAnsweredByPgpool } from "../../../core/admin/in_text.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { otherNodesSql } from "../../routing/route.ts";
import type { SessionContext } from "../handler/ports.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { fetches, mayPrepare, mayUseNames } from "../protocol/effects.ts";
import { endOfText, noEndOfText, text } from "../protocol/messages.ts";
import { parseOf } from "../protocol/own_messages.ts";
import { isStatementAt } from "../protocol/statement_request.ts";
import { endsTransaction, mayFollowFailure } from "../protocol/transaction_ends.ts";
import type { ClientNames } from "../statements/client_names.ts";
import { alreadyPrepared } from "../statements/own_statements.ts";
import { int16, isBoundAsText } from "../statements/parameters.ts";
import { Prepared } from "../statements/statements.ts";
import { needOf } from "./emulated_server.ts";
import type { PlainRequests } from "./fast_path/plain_requests.ts";
import type { OwnRequests } from "./own_requests.ts";
import { noteWhole } from "./pipeline_starts.ts";
import type { Placement } from "./placement.ts";
import { type Descriptions, hasLooseTypes } from "./prepared/descriptions.ts";
import type { RepeatedParses } from "./prepared/repeated_parses.ts";
import type { ReservedNames } from "./prepared/reserved_names.ts";
import type { StatementPlaces } from "./prepared/statement_places.ts";
import { beginLate } from "./unbegun_nodes.ts";

interface Parts {
  readonly descriptions: Descriptions;
  readonly names: ClientNames;
  readonly places: StatementPlaces;
  readonly reserved: ReservedNames;
  readonly placement: Placement;
  readonly plain: PlainRequests;
  readonly repeatedParses: RepeatedParses;
  readonly ownRequests: OwnRequests;
}

export class ClientParses {
  readonly #session: SessionContext;
  readonly #extended: Parts;
  /** Whether SQL that is running may define names of prepared statements. */
  #mayTakeNames = false;

  constructor(session: SessionContext, extended: Parts) {
    this.#session = session;
    this.#extended = extended;
  }

  ran(facts: StatementFacts): void {
    this.#mayTakeNames ||= mayPrepare(facts);
  }

  drained(): void {
    this.#mayTakeNames = false;
  }

  /**
   * Whether a pending Parse from an earlier segment may leave the server without this statement.
   */
  isDoubtful(statement: Prepared): boolean {
    const { placement, repeatedParses } = this.#extended;
    if (this.#isToldByItsNode(statement)) return false;
    return (
      placement.isDoubtful(statement) ||
      placement.isDoubtful(repeatedParses.lastParsedOf(statement))
    );
  }

  /**
   * Whether the active node has either this read or write under its name, or nothing. A Bind after
   * a failed Parse then gets the correct error from the server.
   */
  #isToldByItsNode({ name, state, shared, previous, facts, on }: Prepared): boolean {
    if (state !== "sent" || name === "" || shared !== undefined || previous !== undefined)
      return false;
    if (this.#mayTakeNames || this.#extended.names.isClosing(name)) return false;
    const { kind } = facts.statement;
    const isOrdinary = kind === "select" || kind === "write";
    return isOrdinary && on.every((link) => this.#session.replies.isOnlyDueFrom(link));
  }

  /** `isComplete` is false for a streamed query string, which is never buffered in full. */
  parse(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean {
    const session = this.#session;
    const { descriptions, names, places, placement, plain, repeatedParses, reserved } =
      this.#extended;
    const nameEnd = endOfText(bytes, at + 5, end);
    const sqlEnd = isWhole ? endOfText(bytes, nameEnd + 1, end) : end - 1;
    if (nameEnd < 0 || sqlEnd < 0) return session.violation(noEndOfText);
    const name = text(bytes, at + 5, nameEnd);
    const sql = isWhole
      ? session.router.sqlIn(bytes, nameEnd + 1, sqlEnd)
      : session.router.beginningIn(bytes, nameEnd + 1, sqlEnd);
    const facts = isWhole ? session.router.facts(sql) : session.analyseStreamed(sql);
    const isOwn = isAnsweredByPgpool(facts) || names.ownDeallocated(facts) !== undefined;
    if (isOwn) return this.#extended.ownRequests.parse(name, facts, sql);
    if (name !== "" && names.owns("S", name))
      return this.#extended.ownRequests.refuse(alreadyPrepared(name));
    if (facts.readsLastNumber && session.ports.leases?.willReadLastNumber() === "wait")
      return session.waitDrained();
    const known = names.statements.parsedNamed(name);
    // The earlier Parse of this name may have been discarded after an error.
    if (known !== undefined && placement.isDoubtful(known)) return session.waitDrained();
    // An error may skip the Close of this name. No server would detect the duplicate, since shared
    // statements are renamed.
    const mayBeTaken = session.nodes.areShared && names.mayBeTaken(name, session.segment.number);
    if (mayBeTaken && !session.replies.empty) return session.waitDrained();
    // PostgreSQL reports that the name is taken, or first that the transaction has failed.
    const hasFailed = session.transaction.refusesStatements;
    const failed = hasFailed && (facts.multiStatement || !endsTransaction(facts));
    // Statements that may run in a failed transaction are parsed there, but the node may lack the statement
    // that has the name, and could not prepare it now.
    const isParsed = mayFollowFailure(facts) || facts.statement.kind === "empty";
    if (hasFailed && isParsed && !facts.multiStatement && names.statements.isTaken(name))
      return this.#extended.ownRequests.refuse(alreadyPrepared(name));
    // Do not repeat the SQL PREPARE, which could fail for unrelated reasons.
    const mustReserve = !failed && known === undefined && places.isNowhere(name);
    if (mustReserve && !session.replies.empty) return session.waitDrained();
    if (failed && names.statements.isTaken(name) && !session.replies.empty)
      return session.waitDrained();
    const isTaken = known !== undefined && !failed;
    // An earlier Parse that gives the server this name may have been discarded.
    if (isTaken && known.shared !== undefined && !session.replies.empty)
      return session.waitDrained();
    const bySql = failed ? undefined : places.preparedBySql(name);
    const links = isTaken
      ? this.#linksForTaken(known)
      : (bySql ?? placement.route(facts, sql, "Parse"));
    if (links === undefined) return false;
    const main = session.nodes.mainOf(links);
    // The next Bind would run the empty placeholder statement, since there is no Parse to replace
    // it with.
    if (isTaken && known.hasNoParse && !known.isOn(main))
      return this.#extended.ownRequests.refuse(alreadyPrepared(name));
    // Only the server can report the duplicate name.
    const isFree = isWhole && !isTaken && bySql === undefined;
    const need = isFree ? needOf(facts, sql, int16(bytes, sqlEnd + 1)) : undefined;
    beginLate(session, facts, links, bytes, at);
    if (!session.replies.empty && isStatementAt(bytes, at)) noteWhole(session, facts, links);
    if (!session.nodes.mayFollow(links, main, need)) return session.waitDrained();
    places.reserveNames();
    if (mustReserve) reserved.reserve(main, name);
    session.segment.parses(facts, links);
    if (isWhole && facts.reason === "unparsable") session.ports.notes.unparsable(sql);
    const why = isTaken ? "prepared_statement" : placement.why;
    session.nodes.note(links, (link) => session.ports.notes.sent(link, "Parse", sql, facts, why));
    if (known !== undefined) {
      // PostgreSQL will report that the name exists. The old statement stays, but may be too invalid to be prepared again.
      const only = links[0];
      if (isTaken && only !== undefined && !known.named.includes(only))
        reserved.reserve(only, name);
      session.replies.expect("Parse", main, links, undefined);
      session.out.passAll(links, at, end);
      return true;
    }
    const otherMessage = otherParse(name, facts);
    const statement = new Prepared({
      name,
      sql,
      facts,
      message: bytes.slice(at, end),
      otherMessage,
      links,
      why,
      serial: names.nextSerial(),
      segment: session.segment.number,
    });
    if (bySql === undefined && placement.isGuess) statement.segment = 0; // the Bind routes it again
    statement.epoch = session.segment.epoch;
    session.cache?.parsed(statement);
    statement.generation = session.router.catalog.generation;
    if (!isWhole) statement.origin = "long_parse";
    // SQL may have defined this name, or the statement may use it when it is executed.
    const keepsName = bySql !== undefined || this.#mayTakeNames || mayUseNames(facts, sql);
    // The Parse is fully buffered and needs no rewriting for standbys.
    const isSameForAll = isWhole && otherMessage === undefined;
    // The same FETCH of another client has the columns of another cursor.
    if (name !== "" && !keepsName && isSameForAll && !fetches(facts))
      statement.shared = session.ports.statements?.of(statement.message);
    if (name === "" && isSameForAll) plain.parsed(statement);
    if (!this.#mayTakeNames && !names.mayReopen) descriptions.noteParsed(statement);
    names.parse(statement);
    const isAlone = session.replies.empty;
    if (statement.shared !== undefined)
      for (const link of links) repeatedParses.makeRoom(link, statement.shared, statement);
    session.replies.expect("Parse", main, links, statement);
    if (isSameForAll && this.#isDescribed(statement, bytes, at, end)) {
      session.out.put(links, descriptions.messagesFor(statement, links, isAlone), end);
      return true;
    }
    if (otherMessage !== undefined && links.length > 1) {
      for (const link of links) {
        if (link === session.primaryLink) session.out.pass(link, at, end);
        else session.out.send(link, otherMessage);
      }
      return true;
    }
    session.out.passAll(links, at, end);
    return true;
  }

  /**
   * Whether the statement may be re-prepared on another connection, which requires its description.
   * Stateless requests are exempt: a client that sends Parse with its Bind is assumed to do so
   * every time.
   */
  #isDescribed(statement: Prepared, bytes: Uint8Array, at: number, end: number): boolean {
    if (this.#session.ports.statements === undefined) return false;
    return statement.name !== "" || (!isBoundAsText(bytes, at, end) && hasLooseTypes(statement));
  }

  /**
   * The node that should report the duplicate name. PostgreSQL analyses the query first, and it may
   * use temporary tables, which only the primary has.
   */
  #linksForTaken({ shared, on }: Prepared): readonly NodeLink[] {
    const { nodes, router } = this.#session;
    const mayUseTemporary = shared !== undefined && router.catalog.temporariesPossible;
    return mayUseTemporary ? nodes.write : nodes.alive(on.slice(0, 1));
  }
}

/** The Parse of a BEGIN that a standby accepts: without READ WRITE and SERIALIZABLE. */
function otherParse(name: string, facts: StatementFacts): Uint8Array | undefined {
  const sql = otherNodesSql(facts);
  if (sql === undefined) return undefined;
  return parseOf(name, sql);
}
