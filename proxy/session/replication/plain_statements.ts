/**
 * Runs the most frequent simple queries of native replication without a script: BEGIN and COMMIT, reads on
 * one node, and writes in a transaction. Each node gets the statement when the nodes before it have given the
 * usual answer, in the same order as from a script. At anything else (an error, a notice, another number of
 * rows, a lost node) a script takes over, which finds all that was sent and answered as if it had done so
 * itself. Scripts call many more functions, which are slow when the processor has to load their code.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { askedSql, type Rewriting, withLiterals } from "../../../core/sql/rewrite.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import { areEqual } from "../../../core/wire/compare.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../due_response.ts";
import { mayUseNames } from "../effects.ts";
import { queryMessage, text, WHOLE_SIZE_MAX } from "../messages.ts";
import { runBeforeQuery } from "../own_messages.ts";
import { isUsualAnswer } from "../plain/usual_answer.ts";
import { int32 } from "../server_frames.ts";
import type { Destination } from "./destinations.ts";
import { PlainNotes } from "./plain_notes.ts";
import type { Replica } from "./replica.ts";
import { isAskedAlong, type NodeQuery } from "./replicated_queries.ts";
import type { SegmentsHost } from "./segments_host.ts";

const none: readonly never[] = [];
const nothing = new Uint8Array(0);

interface Session extends SegmentsHost {
  /** Whether a statement can be sent, and its answer passed on, without a look at anything else. */
  readonly isSteady: boolean;
  /** A script continues the query, which these nodes were sent. */
  takeOver(query: NodeQuery, sent: readonly Replica[]): void;
  fromNode(link: Replica, chunk: Uint8Array): void;
}

export class PlainStatements {
  readonly #session: Session;
  readonly notes: PlainNotes;
  #running: NodeQuery | undefined;
  /** How many nodes were sent the statement, and how many have answered. */
  #sent = 0;
  #answered = 0;
  /** The first answer of several nodes. The client gets it when the others have said the same. */
  #answer: Uint8Array | undefined;
  /** What the main node has told for the other nodes. */
  #told: Uint8Array | undefined;

  constructor(session: Session) {
    this.#session = session;
    this.notes = new PlainNotes(session);
  }

  get isRunning(): boolean {
    return this.#running !== undefined;
  }

  /** Sends a Query if it is such a statement. `isFollowed`: the next request has been received. */
  start(raw: Uint8Array, isFollowed: boolean): boolean {
    const session = this.#session;
    const status = this.#status;
    if (status === undefined || raw.length > WHOLE_SIZE_MAX) return false;
    if (!this.notes.areLeftOut && !session.isSteady) return false;
    if (raw[raw.length - 1] !== 0) return false;
    const sql = text(raw, 5, raw.length - 1);
    const facts = session.router.facts(sql);
    const { plainKind } = facts;
    // Only a script lets the next request follow a commit at once.
    if (plainKind === "other" || (plainKind === "commit" && isFollowed)) return false;
    // A script prepares these statements where they are missing.
    if (mayUseNames(facts, sql)) return false;
    if (plainKind !== "read" && status !== (plainKind === "begin" ? IDLE : IN_TRANSACTION))
      return false;
    const way = this.#decide(facts, sql, status);
    if (way?.kind !== "replicas") return false;
    const { why, replicas } = way;
    if (plainKind === "read" && replicas.length > 1) return false;
    let query: NodeQuery = { raw, sql, facts, why, replicas, rewriting: undefined, locks: none };
    if (facts.tellsTime || facts.fills.length > 0 || facts.inserts.length > 0) {
      if (session.destinations.locks(facts, sql, replicas).length > 0) return false;
      const rewriting = session.destinations.rewriting(facts, sql, replicas);
      query = { ...query, rewriting };
      if (rewriting !== undefined && !isAskedAlong(query)) return false;
    }
    this.notes.sent(query);
    this.#running = query;
    this.#sent = this.#answered = 0;
    this.#send(query);
    return true;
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

  /** Sends the statement to the nodes that may run it now. */
  #send(query: NodeQuery): void {
    const { ports, client, group } = this.#session;
    const { sql, facts, why, replicas, rewriting } = query;
    const { plainKind } = facts;
    const count = replicas.length;
    let message = query.raw;
    let queries = 1;
    let to = count;
    if (plainKind === "write" && this.#sent === 0) {
      to = 1;
      if (rewriting !== undefined && count > 1) {
        message = Buffer.concat([this.#questionOf(rewriting), message]);
        queries = 2;
      }
    } else if (rewriting !== undefined) {
      message = queryMessage(withLiterals(sql, rewriting, valuesIn(this.#told)));
    }
    if (plainKind === "commit" && count > 1) {
      to = this.#sent === 0 ? 1 : Math.max(count - 1, this.#sent + 1);
      if (this.#sent > 0) group.bind(replicas);
    }
    for (; this.#sent < to; this.#sent++) {
      const replica = inOrder(plainKind, replicas, this.#sent);
      ports.notes.sent(replica, "", sql, facts, why);
      if (!replica.pass(message, queries)) client.stream.pauseForNodes();
    }
  }

  /** The question for the values of the other nodes, which is usually that of the last such statement. */
  #questionOf({ asked }: Rewriting): Uint8Array {
    if (this.#asked !== asked) this.#question = runBeforeQuery(askedSql(asked));
    this.#asked = asked;
    return this.#question;
  }
  #asked: Rewriting["asked"] = none;
  #question: Uint8Array = nothing;

  /** Returns false when a script must read this answer. */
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
      if (this.#answered === this.#sent) this.#send(running);
    }
    return true;
  }

  /** Reads what the main node tells the others. Its answer to the statement usually comes in the same chunk. */
  #hearsTwo(replica: Replica, chunk: Uint8Array): boolean {
    const end = endOfTold(chunk);
    if (end === 0) {
      this.stop();
      return false;
    }
    replica.answered++;
    this.#told = chunk.slice(0, end);
    // The rest is read like a chunk of its own, by this class or by a script.
    if (end < chunk.length) this.#session.fromNode(replica, chunk.subarray(end));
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

  /** Lets a script continue the present statement, if there is one. */
  stop(): void {
    this.notes.catchUp();
    const running = this.#running;
    if (running === undefined) return;
    const { replicas, facts } = running;
    const heard: { readonly replica: Replica; readonly answer: Uint8Array | undefined }[] = [];
    const sent: Replica[] = [];
    for (let index = 0; index < this.#sent; index++) {
      const replica = inOrder(facts.plainKind, replicas, index);
      sent.push(replica);
      if (index === 0 && this.#told !== undefined) heard.push({ replica, answer: this.#told });
      if (replica.answered === replica.passed) heard.push({ replica, answer: this.#answer });
      replica.answered = 0;
    }
    this.#running = this.#answer = this.#told = undefined;
    this.#session.takeOver(running, sent);
    for (const { replica, answer } of heard) if (answer) this.#session.fromNode(replica, answer);
  }
}

/** Answers without rows, by their length. Nearly all are the same again and again, such as `UPDATE 1`. */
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

/** The main node commits last, as other sessions wait for its locks (`GroupEnds`). */
function inOrder(
  plainKind: StatementFacts["plainKind"],
  replicas: readonly Replica[],
  index: number,
): Replica {
  return replicas[plainKind === "commit" ? (index + 1) % replicas.length : index] as Replica;
}

/** The usual answer to `runBeforeQuery`. */
const toldTypes: readonly number[] = [
  BACKEND.ParseComplete,
  BACKEND.BindComplete,
  BACKEND.DataRow,
  BACKEND.CommandComplete,
  BACKEND.CloseComplete,
];

/** Where that answer ends; 0 when the bytes do not begin with all of it. */
function endOfTold(bytes: Uint8Array): number {
  let at = 0;
  for (const type of toldTypes) {
    const next = at + 1 + int32(bytes, at + 1);
    if (bytes[at] !== type || next < at + HEADER_SIZE || next > bytes.length) return 0;
    at = next;
  }
  return at;
}

/** The columns of the row in that answer. */
function valuesIn(answer: Uint8Array | undefined): readonly (string | null)[] {
  if (answer === undefined) return none;
  const row = 2 * HEADER_SIZE;
  const end = row + 1 + int32(answer, row + 1);
  const values: (string | null)[] = [];
  for (let at = row + 7; at < end; ) {
    const size = int32(answer, at);
    at += 4;
    values.push(size < 0 ? null : text(answer, at, at + size));
    if (size > 0) at += size;
  }
  return values;
}
