/**
 * The extended query protocol: wires up its components and routes Bind and Execute (manual:
 * "Extended Query"). If the chosen node lacks the statement, it is re-prepared there first. The
 * client sees only errors from that Parse.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { OwnAnswers } from "../handler/own_answers.ts";
import type { SessionContext } from "../handler/ports.ts";
import { IDLE, type NodeLink } from "../protocol/due_response.ts";
import {
  anyWriteSql,
  begins,
  forgets,
  looksLate,
  mindsReads,
  readsCopyData,
} from "../protocol/effects.ts";
import { endOfText, noEndOfText, text } from "../protocol/messages.ts";
import { closeOf, syncMessage } from "../protocol/own_messages.ts";
import { isStatementAt } from "../protocol/statement_request.ts";
import { mayCommitByItself, mayFollowFailure } from "../protocol/transaction_ends.ts";
import { ClientNames } from "../statements/client_names.ts";
import { alreadyOpen } from "../statements/own_statements.ts";
import { miscountError } from "../statements/parameters.ts";
import { renamed } from "../statements/shared_statements.ts";
import { Portal, Prepared } from "../statements/statements.ts";
import { ClientParses } from "./client_parses.ts";
import { needOf } from "./emulated_server.ts";
import { PlainRequests } from "./fast_path/plain_requests.ts";
import { OwnRequests } from "./own_requests.ts";
import { noteWhole, pipelineBehind } from "./pipeline_starts.ts";
import { Placement } from "./placement.ts";
import { ColumnCheck } from "./prepared/column_check.ts";
import { Descriptions } from "./prepared/descriptions.ts";
import { RepeatedParses } from "./prepared/repeated_parses.ts";
import { ReservedNames } from "./prepared/reserved_names.ts";
import { StatementPlaces } from "./prepared/statement_places.ts";
import { Questions } from "./questions.ts";
import { restoreBehind } from "./restoring.ts";
import { beginLate } from "./unbegun_nodes.ts";
import { sendUnknown } from "./unknown_names.ts";

const forgetStatement = closeOf("");

export class Extended {
  readonly questions: Questions;
  readonly names: ClientNames;
  readonly reserved: ReservedNames;
  readonly places: StatementPlaces;
  readonly placement: Placement;
  readonly repeatedParses: RepeatedParses;
  readonly descriptions: Descriptions;
  readonly parses: ClientParses;
  readonly #session: SessionContext;
  readonly plain: PlainRequests;

  constructor(session: SessionContext) {
    this.#session = session;
    this.names = new ClientNames(session.router.statements);
    this.questions = new Questions(session);
    this.plain = new PlainRequests(session, this.names, this.questions);
    const { names, questions } = this;
    this.reserved = new ReservedNames(session);
    this.repeatedParses = new RepeatedParses(session, names, this.reserved);
    this.descriptions = new Descriptions(session);
    this.places = new StatementPlaces(
      session,
      names,
      questions,
      this.repeatedParses,
      this.reserved,
    );
    this.placement = new Placement(session, names, this.places, questions);
    this.parses = new ClientParses(session, this);
  }

  // Most sessions never need the next three objects.

  get own(): OwnAnswers {
    this.#own ??= ownAnswers(this.#session, this.names, this.placement);
    return this.#own;
  }
  #own: OwnAnswers | undefined;

  get ownRequests(): OwnRequests {
    this.#ownRequests ??= new OwnRequests(this.#session, this.own, this.questions);
    return this.#ownRequests;
  }
  #ownRequests: OwnRequests | undefined;

  get columns(): ColumnCheck {
    this.#columnCheck ??= new ColumnCheck(this.#session, this.repeatedParses);
    return this.#columnCheck;
  }
  #columnCheck: ColumnCheck | undefined;

  // ---------------------------------------------------------------- messages

  /** Whether the message can be handled before its end has arrived. */
  knowsByBeginning(type: number, bytes: Uint8Array, at: number, end: number): boolean {
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) return true;
    if (type !== FRONTEND.Parse && type !== FRONTEND.Bind) return false;
    const firstEnd = endOfText(bytes, at + 5, end);
    if (firstEnd < 0) return false;
    if (type === FRONTEND.Parse) return true;
    const nameEnd = endOfText(bytes, firstEnd + 1, end);
    if (nameEnd < 0) return false;
    return !this.names.owns("S", text(bytes, firstEnd + 1, nameEnd));
  }

  bind(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const portalEnd = endOfText(bytes, at + 5, end);
    const nameEnd = endOfText(bytes, portalEnd + 1, end);
    if (nameEnd < 0) return session.violation(noEndOfText);
    const portal = text(bytes, at + 5, portalEnd);
    const name = text(bytes, portalEnd + 1, nameEnd);
    if (this.names.owns("S", name)) return this.ownRequests.message(bytes, at, end);
    this.names.own?.forgetPortal(portal);
    if (this.places.hasChanged(name)) return this.places.refuseChanged(name);
    if (!this.places.prepareForBind(name)) return this.places.waitToPrepare();
    if (!session.replies.empty && this.names.mayBeReopened(name)) return session.waitDrained();
    const statement = this.names.statements.parsed(name) ?? this.#madeBySql(name);
    if (statement === undefined) return sendUnknown(session, "Bind", "S", name, at, end);
    if (this.parses.isDoubtful(statement)) return session.waitDrained();
    if (statement.facts.readsLastNumber && session.ports.leases?.willReadLastNumber() === "wait")
      return session.waitDrained();
    const miscount = miscountError(bytes, nameEnd + 1, end, statement);
    // PostgreSQL checks the parameter count before the portal name. Any node with the statement can
    // report it.
    const isMiscounted = portal !== "" && miscount !== undefined;
    // A statement that ends the aborted transaction runs on all nodes, but the portal may be open
    // on only one.
    if (
      !isMiscounted &&
      this.placement.isOpenInFailure(portal) &&
      mayFollowFailure(statement.facts)
    ) {
      return this.ownRequests.refuse(alreadyOpen(portal));
    }
    const holders = isMiscounted ? undefined : this.placement.holdersOf(portal, "extended");
    if (holders === "wait") return session.waitDrained();
    // PostgreSQL on the portal's node will report that the portal exists, if that node knows the statement.
    const tells = holders !== undefined && this.placement.knowAll(holders, statement);
    // The other node may not be able to parse the statement.
    if (tells && this.names.portals.get(portal) && !statement.isOnAll(holders))
      return this.ownRequests.refuse(alreadyOpen(portal));
    const links = tells ? holders : this.placement.forBind(statement);
    if (links === undefined) return false;
    const main = session.nodes.mainOf(links);
    beginLate(session, statement.facts, links, bytes, at);
    // A Bind with the wrong parameter count must reach a server to be rejected.
    const { facts, sql, parameterCount } = statement;
    const need = tells || miscount !== undefined ? undefined : needOf(facts, sql, parameterCount);
    if (!session.replies.empty && statement.isOnAll(links) && isStatementAt(bytes, at))
      noteWhole(session, statement.facts, links, name);
    if (!session.nodes.mayFollow(links, main, need)) return session.waitDrained();
    // Must come last: if the message had to wait, pending responses could change the route.
    if (!tells && !this.placement.isPlaced(statement)) {
      statement.links = links;
      statement.why = this.placement.why;
      statement.segment = session.segment.number;
      statement.epoch = session.segment.epoch;
    }
    for (const link of links) {
      if (statement.on.includes(link) && this.#columnCheck?.isAsking !== true) continue;
      const earlier = session.replies.size;
      const refused = this.columns.prepareOrRefuse(statement, link, false);
      // PostgreSQL also checks the parameter count before it revalidates the statement.
      if (miscount)
        for (const due of session.replies.shownErrorsFrom(earlier)) due.insteadOfError = miscount;
      if (refused !== undefined) return refused;
    }
    if (!tells) this.places.reserveNames();
    if (!tells && holders?.includes(main) === false && this.placement.isOpenPortal(portal))
      this.reserved.reservePortal(main, portal);
    session.segment.binds(statement.facts, links);
    const { why } = statement;
    const bound = this.names.bind(
      new Portal(portal, statement, links, why, session.segment.number),
    );
    session.nodes.note(links, (link) =>
      session.ports.notes.sent(link, "Bind", statement.sql, statement.facts, why),
    );
    this.plain.bound();
    session.replies.expect("Bind", main, links, bound);
    if (statement.shared === undefined) session.out.passAll(links, at, end);
    else {
      const renamedBind = renamed(bytes.subarray(at, end), portalEnd + 1 - at, statement.nameThere);
      session.out.put(links, renamedBind, end);
    }
    return true;
  }

  execute(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const nameEnd = endOfText(bytes, at + 5, end - 4); // the row limit follows the name
    if (nameEnd < 0) return session.violation(noEndOfText);
    const name = text(bytes, at + 5, nameEnd);
    if (this.names.owns("P", name)) return this.ownRequests.message(bytes, at, end);
    const portal = this.names.portals.get(name);
    if (portal === undefined || portal.isOpen === "no")
      return sendUnknown(session, "Execute", "P", name, at, end);
    const isDoubtful = portal.segment !== session.segment.number || portal.isOpen !== "yes";
    if (isDoubtful && readsCopyData(portal.statement.facts)) {
      // It must be certain whether the client sends data next. The portal may have been closed with its
      // transaction.
      if (!session.replies.empty) return session.waitDrained();
      if (!session.transaction.isOpen) return sendUnknown(session, "Execute", "P", name, at, end);
    }
    const { statement } = portal;
    const { facts, sql } = statement;
    const bound = session.nodes.alive(portal.links);
    if (looksLate(facts) && !this.places.prepareUsed(facts, sql, "extended", bound))
      return session.waitDrained();
    const changed = this.places.changedFor(facts);
    if (changed !== undefined) return this.places.refuseChanged(changed);
    if (session.cache?.mayGo(facts) === false) return false;
    const main = session.nodes.mainOf(bound);
    if (!session.nodes.mayFollow(bound, main, facts)) return session.waitDrained();
    session.nodes.unbegun?.executes();
    // The nodes have not yet confirmed a transaction that began in this segment.
    const isNew = main.status === IDLE;
    const links = isNew ? bound : session.nodeTransactions.targetsOf(facts, bound, main);
    const { staysOnPrimary } = session.segment;
    const isNextBegin = begins(facts) && session.replies.pipeline?.hasEnded === true;
    session.nodeTransactions.noteSent(facts);
    pipelineBehind(session, facts, links, bytes.length > end + syncMessage.length);
    session.segment.executes(facts, links);
    session.ports.notes.statement(sql);
    session.nodes.note(links, (link) =>
      session.ports.notes.sent(link, "Execute", sql, facts, portal.why),
    );
    // PostgreSQL refuses a Parse of several statements, so a COMMIT among them ends nothing.
    if (!facts.endsWithin) session.router.noteSent(facts);
    session.nodeTransactions.showReads(facts, links, "extended");
    if (session.cache !== undefined) {
      session.cache.sent(facts, session.nodes.begun(links));
      statement.sentUnder = session.cache.definitions;
    }
    this.parses.ran(facts);
    this.names.executeSent(name);
    if (isNew && mayCommitByItself(facts)) this.names.portals.doubtOthers(portal);
    this.places.reserveOwnNames(facts, links);
    const due = session.replies.expect("Execute", main, links, statement);
    due.joinsWork = staysOnPrimary && begins(facts);
    session.out.passAll(links, at, end);
    const ending = bytes[end] === FRONTEND.Sync ? "sync" : "later";
    restoreBehind(session, this.names.statements.settingRunBy(facts), links, ending);
    // This may fail on the primary only, and the other nodes must abort before their Sync. Earlier
    // work cannot fail the first statement of the next transaction.
    const isBehindWork = (staysOnPrimary || session.transaction.isOpen) && !isNextBegin;
    if (isBehindWork && links.length > 1 && mindsReads(facts)) session.nodes.holdNext("all");
    else if (forgets(facts)) session.nodes.holdNext();
    session.copyIn.expect(due, facts, links);
    return true;
  }

  querySent(facts: StatementFacts): void {
    this.parses.ran(facts);
    this.names.querySent(facts, this.#session.transaction.told === "E");
  }

  /**
   * Called when the connection is released. Returns whether it still has a statement under one of
   * this client's names.
   */
  released(link: NodeLink): boolean {
    this.#session.nodeTransactions.noteExamined(link);
    const hadReserved = this.reserved.take(link);
    const hasQuestion = this.questions.released(link);
    return this.names.statements.moveAway(link) || hadReserved || hasQuestion;
  }

  /**
   * An internal query replaced the unnamed statement. On the primary, that query inspects the
   * client's settings.
   */
  queried(link: NodeLink): void {
    this.#session.nodeTransactions.noteExamined(link);
    this.names.statements.parsed("")?.moveAway(link);
  }

  /** A statement of this name that only the primary may know, and that may write. */
  #madeBySql(name: string): Prepared | undefined {
    if (name === "") return undefined;
    const statement = new Prepared({
      name,
      sql: this.names.statements.bySql(name)?.sql ?? "",
      facts: this.#session.router.facts(anyWriteSql),
      message: forgetStatement,
      links: this.#session.nodes.write,
      why: "prepared_statement",
      segment: this.#session.segment.number,
    });
    statement.origin = "sql";
    statement.state = "confirmed";
    return statement;
  }
}

function ownAnswers(
  { ports, router }: SessionContext,
  names: ClientNames,
  placement: Placement,
): OwnAnswers {
  return new OwnAnswers({
    ports,
    router,
    names,
    targetsOf: (facts, route, protocol) => placement.targetsOf(facts, route, protocol),
  });
}
