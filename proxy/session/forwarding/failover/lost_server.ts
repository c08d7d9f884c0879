/**
 * Emulates a lost primary. It responds to pending statements and the rest of the transaction as
 * PostgreSQL does in an aborted transaction, so the client learns what was lost. The session then
 * moves to another server, unless session state was lost too.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { undoesPart } from "../../../../core/sql/analysis/transaction_end.ts";
import { errorResponse, readyForQuery } from "../../../../core/wire/backend.ts";
import { type DueResponse, endsRequest, IDLE, type NodeLink } from "../../protocol/due_response.ts";
import { begins, isSavepoint } from "../../protocol/effects.ts";
import { rolledBack, transactionFailed } from "../../protocol/messages.ts";
import { commitOf, endAlone, mayEnd } from "../../protocol/transaction_ends.ts";
import { factsOf } from "../due_statements.ts";
import { acceptanceOf, EmulatedServer, type EmulationOptions } from "../emulated_server.ts";
import { isAsking } from "../questions.ts";

/** The error for a client whose connection to a server was lost. */
export function connectionLost(
  severity: "ERROR" | "FATAL",
  link: NodeLink,
  detail: string,
  hint?: string,
): Uint8Array {
  const message = `unable to read data from DB node ${link.id}`;
  return errorResponse({ severity, code: "57P01", message, detail, hint });
}

const unknownOutcome = "It may have been executed all the same: look before you repeat it.";

interface LossOptions extends EmulationOptions {
  readonly why: string;
  /** Whether a BEGIN has completed, even if its Sync has not. */
  readonly hasBegun: () => boolean;
  /** Whether the client has sent messages that no node has received. */
  readonly hasSentMore: () => boolean;
  /** Ends the open segment with an internal Sync. */
  readonly closeSegment: () => void;
}

export class LostServer extends EmulatedServer {
  readonly #loss: LossOptions;
  /** Whether the present request would have opened a transaction block. */
  #expectsBlock = false;
  /** Whether a statement of that block is lost too. */
  #lostInBlock = false;
  /** Whether the server may have ended the block, and so have committed later requests. */
  #mayHaveEnded = false;
  /** Whether the client has yet to end the lost transaction. Undefined until the first response. */
  #inTransaction: boolean | undefined;
  /** The server completed part of a segment, which only its Sync would have committed. */
  #halfDone: boolean;
  /**
   * `waiting`: must not respond yet. `untold`, `told`: whether the loss was reported to the client.
   * `misled`: reported, but the client may assume that only work after a savepoint was lost.
   */
  #state: "waiting" | "untold" | "told" | "misled" = "waiting";

  /** Does not respond until `begin` is called. */
  constructor(options: LossOptions) {
    super(options);
    this.#loss = options;
    this.#halfDone = options.link.inSegment;
  }

  begin(): void {
    if (this.#state === "waiting") this.#state = "untold";
    this.schedule();
  }

  /** Records a statement skipped after an earlier error in its request. */
  skipped(facts: StatementFacts): void {
    this.#expectsBlock = !mayEnd(facts) && (this.#expectsBlock || begins(facts));
    this.#lostInBlock = this.#expectsBlock && (this.#lostInBlock || !begins(facts));
  }

  protected answerTo(due: DueResponse): Uint8Array | undefined {
    if (this.#state === "waiting") return undefined;
    if (this.#inTransaction === undefined) {
      this.#inTransaction = this.link.status !== IDLE;
      this.#expectsBlock = !this.#inTransaction && this.#loss.hasBegun();
    }
    return this.#answer(due);
  }

  #answer(due: DueResponse): Uint8Array {
    switch (due.kind) {
      case "Query":
      case "FunctionCall":
        return Buffer.concat([this.#execute(due), this.#ready()]);
      case "Sync":
        return this.#sync(due);
      case "Execute":
        return this.#execute(due);
      case "Parse":
      case "Bind":
      case "Describe":
        return this.#prepare(due);
      case "Close":
        return due.interrupted && this.#fails(due) ? this.#failure(due) : acceptanceOf(due);
    }
  }

  /** A plain COMMIT ends its transaction also when it fails, as drivers send no ROLLBACK then. */
  #prepare(due: DueResponse): Uint8Array {
    const failsAtExecute = !due.interrupted && endingOf(due) !== undefined;
    if (failsAtExecute || !this.#fails(due)) return acceptanceOf(due);
    const failure = this.#failure(due);
    if (this.#endsNext) this.#inTransaction = false;
    return failure;
  }

  /** Whether the client's next messages do nothing but execute a COMMIT or ROLLBACK. */
  get #endsNext(): boolean {
    for (const due of this.#restOfRequest()) {
      if (due.kind === "Close") continue;
      if (endingOf(due) === undefined) return false;
      if (due.kind === "Execute") return true;
    }
    return false;
  }

  /** Work since the last Sync is lost, even though each message succeeded. */
  #sync(due: DueResponse): Uint8Array {
    const unheard = this.#inTransaction && this.#state === "untold";
    const fails = due.interrupted || this.#halfDone || unheard;
    const isHeard = due.shows !== "nothing";
    return fails && isHeard && !this.link.skipping
      ? Buffer.concat([this.#failure(due), this.#ready()])
      : this.#ready();
  }

  #ready(): Uint8Array {
    // Requests pipelined after a lost BEGIN must fail, or the next server would autocommit them.
    const isFollowed = this.link.queue.size > 1 || this.#loss.hasSentMore();
    // If the first statement is lost, the client must not be able to commit the rest without it.
    if (this.#expectsBlock && (isFollowed || this.#lostInBlock)) this.#inTransaction = true;
    this.#halfDone = this.#expectsBlock = this.#lostInBlock = false;
    return readyForQuery(this.#inTransaction ? "E" : "I");
  }

  #execute(due: DueResponse): Uint8Array {
    const fails = this.#fails(due);
    const answer = fails ? this.#failure(due) : rolledBack;
    if (endingOf(due) === undefined) return answer;
    this.#inTransaction = false;
    if (fails) return answer;
    this.#halfDone = this.#expectsBlock = false;
    // The rest of the segment is another transaction, which the next primary can run.
    if (this.link.inSegment && this.link.queue.size === 1) this.#loss.closeSegment();
    return answer;
  }

  /**
   * Whether the statement fails. ROLLBACK of a lost transaction succeeds, and so does COMMIT (as a
   * rollback) when the client knows of the loss.
   */
  #fails(due: DueResponse): boolean {
    // An error on an internal message is hidden, so the client's later messages would be skipped
    // silently.
    if (due.shows === "nothing") return false;
    // A lost internal query is retried on the next server, unless a segment is open.
    const mayMove = !this.#inTransaction && !this.#halfDone && !this.link.inSegment;
    if (isAsking(due.subject) && mayMove) return false;
    if (due.interrupted) return true;
    const ending = endingOf(due);
    return ending === undefined || (ending === "commit" && this.#state !== "told");
  }

  #failure(due: DueResponse): Uint8Array {
    const facts = factsOf(due);
    const hint = due.interrupted && this.#mayBeDone() ? unknownOutcome : undefined;
    this.#noteSkipped();
    const isKnown = this.#state !== "untold" && !due.interrupted && endingOf(due) === undefined;
    if (facts !== undefined && usesSavepoint(facts)) this.#state = "misled";
    else if (this.#state === "untold") this.#state = "told";
    if (isKnown) return transactionFailed;
    return connectionLost("ERROR", this.link, this.#loss.why, hint);
  }

  /** The current message and the rest of its request. */
  *#restOfRequest(): Generator<DueResponse> {
    for (const due of this.link.queue) {
      yield due;
      if (endsRequest(due)) return;
    }
  }

  /** Tracks BEGIN and COMMIT among the messages skipped after an error. */
  #noteSkipped(): void {
    for (const due of this.#restOfRequest()) {
      const facts = factsOf(due);
      // The Execute of a statement may still come while its segment is open.
      const mayRun = due.kind === "Query" || due.kind === "Execute" || this.link.inSegment;
      if (facts !== undefined && mayRun) {
        this.skipped(facts);
        this.#mayHaveEnded ||= mayEnd(facts);
      }
    }
  }

  /** Whether the server may have committed this message, or one that will be skipped with it. */
  #mayBeDone(): boolean {
    if (!this.#inTransaction || this.#mayHaveEnded) return true;
    for (const due of this.#restOfRequest()) {
      if (!due.interrupted) return false;
      if (mayCommit(due)) return true;
    }
    return false;
  }
}

/**
 * Whether the lost primary executed this BEGIN. The session records it only after the other nodes
 * respond.
 */
export function isAnsweredBegin(due: DueResponse | undefined): boolean {
  if (due?.kind !== "Execute" || due.interrupted || due.failed) return false;
  const facts = factsOf(due);
  return facts !== undefined && begins(facts);
}

/** How the statement ends the transaction, if it does only that. */
function endingOf(due: DueResponse): "commit" | "rollback" | undefined {
  const facts = factsOf(due);
  return facts && endAlone(facts);
}

const usesSavepoint = (facts: StatementFacts): boolean =>
  isSavepoint(facts) || undoesPart(facts.statement) || facts.savepointsWithin !== "none";

function mayCommit(due: DueResponse): boolean {
  const facts = factsOf(due);
  return facts !== undefined && commitOf(facts) === "may";
}
