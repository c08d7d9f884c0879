/**
 * Learns which plain reads a client sends, so that the next ones of the same kinds go to their node without
 * another decision (`ReadRelay`). It also does in the session what the relay leaves out while it can.
 */
import type { StatementFacts } from "../../core/sql/facts.ts";
import type { RouteReason } from "../routing/routes.ts";
import type { NodeLink } from "./due_response.ts";
import { text } from "./messages.ts";
import type { SessionContext } from "./ports.ts";
import {
  RELAYED_SIZE_MAX,
  ReadRelay,
  type RelayHost,
  type RepetitionCounter,
} from "./read_relay.ts";
import type { RouteGrounds } from "./remembered_routes.ts";
import type { StatementRequest } from "./statement_request.ts";
import type { Prepared } from "./statements.ts";

/** A read that was sent to one node. */
export type SentRead = {
  readonly sql: string;
  readonly facts: StatementFacts;
  readonly link: NodeLink;
  /** A later decision may choose the same node for another reason. */
  why: RouteReason;
  /** Its messages and its statement in the extended protocol; undefined for a Query. */
  readonly unit: { readonly request: StatementRequest; readonly statement: Prepared } | undefined;
};

/** Sends the reads that are not relayed (`PlainRequests`). */
export interface ReadSender {
  /** Whether such a read may be sent as a whole now, if routing chooses the same node. */
  mayRepeat(read: SentRead): boolean;
  replaceUnnamed(read: SentRead): void;
  /** The answer to this read is due. */
  expect(read: SentRead): void;
}

/** The most kinds of reads that are relayed for one client. */
const KINDS_MAX = 16;
/**
 * Until a client has had so many misses, a read is learned only when it comes twice in a row. A pattern takes
 * about a kilobyte, which adds up with thousands of clients that send few reads.
 */
const MISSES_MIN = 16;
/** After so many misses learning begins anew. */
const MISSES_MAX = 256;

/** Whether the query cache or the log needs each read. */
const seesEachRead = ({ cache, ports }: SessionContext): boolean =>
  cache?.mustSeeReads === true || ports.notes.areLogged === true;

export class RepeatedReads implements RelayHost<SentRead> {
  readonly #session: SessionContext;
  readonly #sender: ReadSender;
  #relay: ReadRelay<SentRead> | undefined;
  /** The kinds of reads that are not learned again: a statement of Parse, or the facts of a Query. */
  #kinds: (Prepared | StatementFacts)[] | undefined;
  #lastFacts: StatementFacts | undefined;
  /** The number of reads that were neither relayed nor learned. */
  #misses = 0;

  constructor(session: SessionContext, sender: ReadSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** The session has sent this read itself. `bytes` are its messages, as the client sent them. */
  sent(read: SentRead, bytes: Uint8Array): void {
    if (seesEachRead(this.#session)) return;
    if (this.#misses >= MISSES_MAX) this.forget();
    const mayComeAgain = read.facts === this.#lastFacts || this.#misses >= MISSES_MIN;
    this.#lastFacts = read.facts;
    if (!mayComeAgain || !this.#learn(read, bytes)) this.#misses++;
    if (this.#relay?.link === read.link) this.#session.relay(this.#relay);
  }

  /** Frees what was learned. The relay must not be in use. */
  forget(): void {
    this.#relay = this.#kinds = undefined;
    this.#misses = 0;
  }

  #learn(read: SentRead, bytes: Uint8Array): boolean {
    const session = this.#session;
    const kind = read.unit?.statement ?? read.facts;
    const kinds = this.#kinds;
    if (kinds !== undefined && (kinds.length === KINDS_MAX || kinds.includes(kind))) return false;
    if (this.#relay !== undefined && this.#relay.link !== read.link) return false;
    if (bytes.length > RELAYED_SIZE_MAX || session.router.groundsOf(read.facts) === undefined)
      return false;
    if (read.unit !== undefined && !this.#staysOnNode(read.unit)) return false;
    if (kinds === undefined) this.#kinds = [kind];
    else kinds.push(kind);
    const form = read.unit?.request ?? session.router.patternOf(read.sql)?.bytes;
    if (form === undefined) return false;
    this.#relay ??= new ReadRelay({
      host: this,
      link: read.link,
      client: session.ports.client,
      isShared: session.nodes.areShared,
      reportsEachRead: session.cache !== undefined,
    });
    this.#relay.learn(read, bytes, form);
    return true;
  }

  /**
   * Whether the node will have the statement for the next such request. Other relayed reads replace the unnamed
   * statement, and the next shared connection may lack a named one.
   */
  #staysOnNode({ request, statement }: NonNullable<SentRead["unit"]>): boolean {
    return request.parse !== undefined || (statement.name !== "" && !this.#session.nodes.areShared);
  }

  // ---------------------------------------------------------------- what the relay asks for

  check(read: SentRead): RouteGrounds | undefined {
    const { replies, router, stream } = this.#session;
    if (!replies.isSteady || !stream.isAtRest || seesEachRead(this.#session)) return undefined;
    if (!this.#sender.mayRepeat(read) || router.knownNode(read.facts) !== read.link.id)
      return undefined;
    read.why = router.knownReason(read.facts) ?? read.why;
    return router.groundsOf(read.facts);
  }

  hold({ link }: SentRead): boolean {
    const { nodes, ports } = this.#session;
    return ports.leases?.hold(nodes.only(link)) ?? true;
  }

  note(read: SentRead, request: Uint8Array): RepetitionCounter | undefined {
    const { cache, nodes, ports } = this.#session;
    const { facts, link, why, unit } = read;
    const sql = sqlOf(read, request);
    cache?.sent(facts, nodes.only(link));
    ports.notes.statement(sql);
    ports.notes.sent(link, unit === undefined ? "" : "Execute", sql, facts, why);
    const isOnlyCounted = cache === undefined && facts.counter === "select";
    return isOnlyCounted ? ports.notes.counterOf?.(link, why) : undefined;
  }

  noteLast(read: SentRead, request: Uint8Array): void {
    this.#session.ports.notes.setLastStatement?.(read.link, sqlOf(read, request));
  }

  replaceUnnamed(read: SentRead, isAnswered: boolean): void {
    this.#sender.replaceUnnamed(read);
    // A shared connection may be back in its pool, which the session was not told. Then a Bind repeats the Parse.
    if (isAnswered && this.#session.nodes.areShared) read.unit?.statement.moveAway(read.link);
  }

  stall(request: Uint8Array): void {
    this.#session.stream.readAgain(request);
  }

  expect(read: SentRead, request: Uint8Array): void {
    const { replies, unanswered } = this.#session;
    const { link } = read;
    this.#sender.expect(read);
    replies.isMidRequest = false;
    link.touched = true;
    unanswered.begin(true);
    if (link !== replies.primaryLink) unanswered.add(request, 0, request.length);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }
}

const sqlOf = ({ sql, unit }: SentRead, request: Uint8Array): string =>
  unit === undefined ? text(request, 5, request.length - 1) : sql;
