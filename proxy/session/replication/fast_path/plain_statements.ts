/**
 * Fast path for the most frequent simple queries in native replication: BEGIN, COMMIT, single-node
 * reads, and writes in a transaction. Nodes get the statement in the same order as on the general
 * path, each after the previous ones succeed. On anything else (error, notice, row count mismatch,
 * lost node) a script takes over as if it had run from the start. Scripts call many more functions,
 * which is slow with a cold CPU instruction cache.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { type Rewriting, withLiterals } from "../../../../core/sql/rewrite/rewrite.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../../protocol/due_response.ts";
import { mayUseNames } from "../../protocol/effects.ts";
import { queryMessage, WHOLE_SIZE_MAX } from "../../protocol/messages.ts";
import { isUsualAnswer } from "../../protocol/usual_answer.ts";
import type { Destination } from "../destinations.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { Replica } from "../replica.ts";
import { isAskedAlong, type NodeQuery } from "../replicated_queries.ts";
import { beginsWithTime, TIME_ANSWER_SIZE, timeIn, withTimeQuestion } from "../time_question.ts";
import { KnownStatement, KnownStatements } from "./known_statements.ts";
import { PlainNotes } from "./plain_notes.ts";

const none: readonly never[] = [];

interface Session extends SegmentsHost {
  /** Whether a statement can be sent and its response forwarded with no other checks. */
  readonly isSteady: boolean;
  /** Hands the query to a script. It went to the nodes in `sent` `seconds` ago. */
  takeOver(query: NodeQuery, sent: readonly Replica[], seconds: number): void;
  fromNode(link: Replica, chunk: Uint8Array): void;
}

export class PlainStatements {
  readonly #session: Session;
  readonly notes: PlainNotes;
  readonly known: KnownStatements;
  #running: NodeQuery | undefined;
  #seconds = 0;
  /** How many nodes were sent the statement, and how many have responded. */
  #sent = 0;
  #answered = 0;
  /** The client gets this response once all other nodes have sent the same. */
  #answer: Uint8Array | undefined;
  /** The main node's timestamp, used to rewrite the query for the other nodes. */
  #told: Uint8Array | undefined;

  constructor(session: Session) {
    this.#session = session;
    this.notes = new PlainNotes(session);
    this.known = new KnownStatements(session);
  }

  get isRunning(): boolean {
    return this.#running !== undefined;
  }

  /** Sends the chunk if it is a single Query with a cached pattern. */
  repeats(chunk: Uint8Array): boolean {
    const { notes } = this;
    if (this.#running !== undefined || chunk[0] !== FRONTEND.Query) return false;
    const known = this.known.find(chunk, notes.period);
    if (known === undefined || !notes.allows(known.facts.plainKind)) return false;
    if (this.#needsChecks(known.facts)) return false;
    known.keep(chunk, known.form);
    notes.sent(known.facts);
    if (known.counters === undefined) this.#session.ports.notes.statement(known.sql);
    this.#begin(known, chunk);
    return true;
  }

  /** Sends a Query if it qualifies for the fast path. */
  start(raw: Uint8Array, isFollowed: boolean): boolean {
    const session = this.#session;
    const status = this.#status;
    if (status === undefined || raw.length > WHOLE_SIZE_MAX) return false;
    if (!this.notes.areLeftOut && !session.isSteady) return false;
    if (raw[raw.length - 1] !== 0 || session.router.texts.parserReloading !== undefined)
      return false;
    const sql = session.router.sqlIn(raw, 5, raw.length - 1);
    const facts = session.router.facts(sql);
    const { plainKind } = facts;
    // Only a script can pipeline the next request, and never after a multi-node write.
    const mayLead = plainKind !== "write" || session.group.members.length === 1;
    if (plainKind === "other" || (mayLead && isFollowed)) return false;
    if (this.#needsChecks(facts)) return false;
    // A script prepares these statements where they are missing.
    if (mayUseNames(facts, sql)) return false;
    if (plainKind !== "read" && status !== (plainKind === "begin" ? IDLE : IN_TRANSACTION))
      return false;
    const way = this.#decide(facts, sql, status);
    if (way?.kind !== "replicas") return false;
    const { why, replicas } = way;
    if (plainKind === "read" && (replicas.length > 1 || session.group.lacksSnapshots)) return false;
    let query: NodeQuery = { raw, sql, facts, why, replicas, rewriting: undefined, locks: none };
    if (facts.tellsTime || facts.fills.length > 0 || facts.inserts.length > 0) {
      if (session.destinations.locks(facts, sql, replicas).length > 0) return false;
      const rewriting = session.destinations.rewriting(facts, sql, replicas);
      query = { ...query, rewriting };
      if (rewriting !== undefined && !isAskedAlong(query)) return false;
    }
    this.notes.sent(facts);
    session.ports.notes.statement(sql);
    if (this.notes.areLeftOut) this.known.decided(query, this.notes.period);
    this.#begin(query, raw);
    return true;
  }

  /**
   * Only a script can check deferred constraints on the main node before COMMIT
   * (`CommitCoordinator`).
   */
  #needsChecks({ plainKind }: StatementFacts): boolean {
    const { router, group } = this.#session;
    if (plainKind !== "commit" || router.catalog.hasDeferredKeys === false) return false;
    return group.members.length > 1 && (this.notes.hasWrite || router.transaction.wroteData);
  }

  #begin(query: NodeQuery, raw: Uint8Array): void {
    this.#session.others.statementBegins();
    this.#running = query;
    this.#sent = this.#answered = this.#seconds = 0;
    this.#send(query, raw);
  }

  #decide(facts: StatementFacts, sql: string, status: number): Destination | undefined {
    const { group } = this.#session;
    // No setting and no catalog entry changes this.
    const isSure = facts.plainKind !== "read" && status === IN_TRANSACTION;
    if (isSure && facts.fills.length === 0)
      return { kind: "replicas", replicas: group.members, why: "replicated" };
    return this.notes.decide(facts, sql);
  }

  /** The transaction status of all nodes; undefined when it has failed, or when one differs or is not ready. */
  get #status(): number | undefined {
    const { members } = this.#session.group;
    const status = members[0]?.status;
    if (status === FAILED) return undefined;
    for (const each of members) if (!each.isFree || each.status !== status) return undefined;
    return status;
  }

  /** Sends the statement to the nodes that may run it now. `message` is the Query for these. */
  #send(query: NodeQuery, message: Uint8Array): void {
    const { facts, replicas } = query;
    const { plainKind } = facts;
    const count = replicas.length;
    let asksTime = false;
    let to = count;
    if (plainKind === "write" && this.#sent === 0) {
      to = 1;
      asksTime = count > 1 && isRewritten(query);
    }
    if (plainKind === "commit" && count > 1) {
      to = this.#sent === 0 ? 1 : Math.max(count - 1, this.#sent + 1);
      if (this.#sent > 0) this.#session.group.bind(replicas);
    }
    for (; this.#sent < to; this.#sent++) {
      const at = inOrder(plainKind, count, this.#sent);
      const replica = replicas[at] as Replica;
      this.#note(query, replica, at);
      const accepts = asksTime ? replica.pass(withTimeQuestion(message), 2) : replica.pass(message);
      if (!accepts) this.#session.client.stream.pauseForNodes();
    }
  }

  #note(query: NodeQuery, replica: Replica, at: number): void {
    const counter = query instanceof KnownStatement ? query.counters?.[at] : undefined;
    replica.counted = counter && query;
    if (counter !== undefined) counter.add();
    else this.#session.ports.notes.sent(replica, "", query.sql, query.facts, query.why);
  }

  /** Returns false if a script must handle this response. */
  hears(replica: Replica, chunk: Uint8Array): boolean {
    const running = this.#running;
    if (running === undefined) return false;
    const missing = replica.passed - replica.answered;
    if (missing === 2) return this.#hearsTwo(replica, chunk);
    if (missing === 0 || !this.#isUsual(chunk, running.facts, replica)) {
      this.stop();
      return false;
    }
    replica.answered++;
    this.#answered++;
    if (this.#answered === running.replicas.length) this.#end(running, chunk);
    else {
      this.#answer ??= copyOfAnswer(chunk);
      if (this.#answered === this.#sent) this.#send(running, queryForOthers(running, this.#told));
    }
    return true;
  }

  /** Reads the main node's timestamp, and the statement's response if it follows. */
  #hearsTwo(replica: Replica, chunk: Uint8Array): boolean {
    if (!beginsWithTime(chunk)) {
      this.stop();
      return false;
    }
    replica.answered++;
    this.#told = chunk.slice(0, TIME_ANSWER_SIZE);
    // Handle the rest as a separate chunk, here or in a script.
    if (chunk.length > TIME_ANSWER_SIZE)
      this.#session.fromNode(replica, chunk.subarray(TIME_ANSWER_SIZE));
    return true;
  }

  #isUsual(chunk: Uint8Array, { plainKind }: StatementFacts, { status }: Replica): boolean {
    if (this.#answer !== undefined) return areEqual(chunk, this.#answer);
    const next = plainKind === "begin" ? IN_TRANSACTION : plainKind === "commit" ? IDLE : status;
    return isUsualAnswer(chunk, next);
  }

  #end(query: NodeQuery, answer: Uint8Array): void {
    this.#running = this.#answer = this.#told = undefined;
    const status = answer[answer.length - 1] as number;
    for (const replica of query.replicas) {
      replica.forgetPassed();
      replica.status = status;
      replica.commit = "free";
    }
    this.#session.toClient(answer);
    this.notes.done(query);
  }

  /** Called once per second. */
  tick(): void {
    this.#seconds++;
    this.known.tick();
  }

  /** Hands the current statement, if any, to a script. */
  stop(): void {
    this.notes.catchUp();
    const running = this.#running;
    if (running === undefined) return;
    const { replicas, facts } = running;
    const heard: { readonly replica: Replica; readonly answer: Uint8Array | undefined }[] = [];
    const sent: Replica[] = [];
    for (let index = 0; index < this.#sent; index++) {
      const replica = replicas[inOrder(facts.plainKind, replicas.length, index)] as Replica;
      sent.push(replica);
      if (index === 0 && this.#told !== undefined) heard.push({ replica, answer: this.#told });
      if (replica.answered === replica.passed) heard.push({ replica, answer: this.#answer });
      replica.answered = 0;
    }
    this.#running = this.#answer = this.#told = undefined;
    this.#session.takeOver(running, sent, this.#seconds);
    for (const { replica, answer } of heard) if (answer) this.#session.fromNode(replica, answer);
  }
}

const isRewritten = (query: NodeQuery): boolean =>
  (query instanceof KnownStatement ? query.template : query.rewriting) !== undefined;

/**
 * The Query for the nodes after the first, rewritten with the first node's timestamp if one was
 * requested.
 */
function queryForOthers(query: NodeQuery, told: Uint8Array | undefined): Uint8Array {
  if (told === undefined) return query.raw;
  const time = timeIn(told);
  const template = query instanceof KnownStatement ? query.template : undefined;
  if (template !== undefined) return template.queryOf(query.raw, time);
  return queryMessage(withLiterals(query.sql, query.rewriting as Rewriting, [time]));
}

/** Responses without rows, cached by length. Most repeat, such as `UPDATE 1`. */
const shortAnswers = new Array<Uint8Array | undefined>(32).fill(undefined);

function copyOfAnswer(answer: Uint8Array): Uint8Array {
  const { length } = answer;
  if (length >= shortAnswers.length) return answer.slice();
  const known = shortAnswers[length];
  if (known !== undefined && areEqual(known, answer)) return known;
  const copy = new Uint8Array(answer);
  shortAnswers[length] = copy;
  return copy;
}

/** The main node commits last, since other sessions wait for its locks (`CommitCoordinator`). */
const inOrder = (plainKind: StatementFacts["plainKind"], count: number, index: number): number =>
  plainKind === "commit" ? (index + 1) % count : index;
