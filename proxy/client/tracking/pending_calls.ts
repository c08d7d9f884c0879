/**
 * Pairs a client's messages with the responses that it receives. Internal queries, retries and
 * additional nodes are invisible at this boundary, so each call is seen once in every mode.
 */
import type { PrepareOutcome } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { BACKEND, FRONTEND, TARGET } from "../../../core/wire/codes.ts";
import { TEXT_LENGTH_MAX } from "../../parser/parser.ts";
import { cstringEnd, LARGE_MESSAGE_SIZE, PREFIX_SIZE, text } from "../../protocol/messages.ts";
import type { RepeatedRequest } from "../../session/handler/ports.ts";
import type { SessionRouter } from "../../session/router/router.ts";
import type { CompletedCall } from "../../stats/statement_stats.ts";

type Statement = {
  readonly sql: string;
  readonly analysis: StatementAnalysis | undefined;
  /** Set if `auto_prepare` has decided at the Parse, for all its executions. */
  outcome?: PrepareOutcome;
};

/** `named` is the statement of a request that starts with a Bind. */
type FastPathCall = RepeatedRequest & { readonly named?: { readonly name: string } | undefined };

/** The type of a fast path request, which stands for all its messages up to ReadyForQuery. */
const REQUEST = 0;
const NAMES_SIZE_MAX = 1024;
/** Portals are discarded when the client is idle, which a pipelining client may never be. */
export const PORTALS_MAX = 1000;
/** These bound the memory of a pipeline without Sync. */
const BATCH_SIZE_MAX = 1000;
const BATCH_TEXT_LENGTH_MAX = 1024 * 1024;

export function requestPrefixSize(type: number, size: number): number {
  if (type === FRONTEND.Query || type === FRONTEND.Parse)
    return size <= TEXT_LENGTH_MAX ? size : NAMES_SIZE_MAX + PREFIX_SIZE;
  return type === FRONTEND.CopyData ? 0 : NAMES_SIZE_MAX;
}

/** A client message that awaits its response. */
export class Call implements CompletedCall {
  readonly type: number;
  readonly statement: Statement | undefined;
  analysis: StatementAnalysis | undefined;
  next: Call | undefined;
  /** The statement name of a Parse. */
  name = "";
  /** Holds the undecoded Query of a fast path request. */
  stored: { readonly request: Uint8Array } | undefined;
  hasFailed = false;
  isContinuation = false;
  /** It binds or executes a named statement. */
  isNamed = false;
  /** It arrived as one complete request, while no other was open. */
  isAlone = false;
  prepareOutcome: PrepareOutcome | undefined;
  servedBy: CompletedCall["servedBy"];
  node: NodeId | undefined;
  reason: RouteReason | undefined;

  constructor(type: number, statement: Statement | undefined) {
    this.type = type;
    this.statement = statement;
    this.analysis = statement?.analysis;
  }

  get sql(): string {
    const query = this.stored?.request;
    return query === undefined ? (this.statement?.sql ?? "") : text(query, 5, query.length - 1);
  }

  get executes(): boolean {
    return this.type === REQUEST || this.type === FRONTEND.Query || this.type === FRONTEND.Execute;
  }

  get prepares(): boolean {
    const { type } = this;
    return type === FRONTEND.Parse || type === FRONTEND.Bind || type === FRONTEND.Describe;
  }
}

const endsWithReady = ({ type }: Call): boolean =>
  type === REQUEST ||
  type === FRONTEND.Query ||
  type === FRONTEND.Sync ||
  type === FRONTEND.FunctionCall;

const hasNoResponse = (type: number | undefined): boolean =>
  type === FRONTEND.Flush || type === FRONTEND.CopyDone;

function nameAt(bytes: Uint8Array, from: number, to: number): string {
  return bytes[from] === 0 ? "" : text(bytes, from, Math.max(from, cstringEnd(bytes, from, to)));
}

const afterName = (bytes: Uint8Array, from: number, to: number): number =>
  cstringEnd(bytes, from, to) + 1 || to;

export interface CallListener {
  readonly router: SessionRouter;
  /** A message arrived while none was pending. */
  onBusy(): void;
  /** The calls up to a Sync or Flush have completed. There may be none. */
  onBatch(calls: readonly Call[]): void;
}

const noCalls: readonly Call[] = [];

export class PendingCalls {
  readonly #listener: CallListener;
  #head: Call | undefined;
  #tail: Call | undefined;
  /** The last pending call whose route is known. */
  lastRouted: Call | undefined;
  /** The pending call that was last passed to a server. */
  lastSent: Call | undefined;
  #batch: Call[] | undefined;
  #batchTextLength = 0;
  /** The server ignores everything up to Sync after an error, and ignores Sync during COPY FROM. */
  #state: "normal" | "failed" | "copying" = "normal";
  /** Named statements whose Parse is pending. The session knows the others. */
  #parsing: Map<string, Statement> | undefined;
  #unnamed: Statement | undefined;
  /** The last Bind or Execute of each portal. */
  #portal: Call | undefined;
  #portals: Map<string, Call> | undefined;
  /** The last statement executed since Sync. An error at commit belongs to it. */
  #executed: Statement | undefined;

  constructor(listener: CallListener) {
    this.#listener = listener;
  }

  get head(): Call | undefined {
    return this.#head;
  }

  /** Whether every request has ended with a ReadyForQuery. */
  get isIdle(): boolean {
    return this.#head === undefined && this.#executed === undefined;
  }

  /** The execution whose response comes next, after those of its Parse, Bind and Describe. */
  get running(): Call | undefined {
    let call = this.#head;
    if (call?.type === FRONTEND.Parse) call = call.next;
    if (call?.type === FRONTEND.Describe) call = call.next;
    if (call?.type === FRONTEND.Bind) call = call.next;
    if (call?.type === FRONTEND.Describe) call = call.next;
    return call?.executes ? call : undefined;
  }

  // ---------------------------------------------------------------- requests

  addRepeated(request: FastPathCall): Call {
    const { isIdle } = this;
    const call = this.#push(REQUEST, request);
    call.isAlone = isIdle;
    call.isNamed = request.named !== undefined && request.named.name !== "";
    if (request.parse !== undefined) this.#unnamed = request;
    this.#executed = undefined;
    this.#portal = call;
    return call;
  }

  onRequest(type: number, bytes: Uint8Array, from: number, to: number): void {
    if (this.#state === "failed" && this.#head === undefined && type !== FRONTEND.Sync) return;
    switch (type) {
      case FRONTEND.Query:
        this.#push(type, this.#decode(bytes, from, to));
        this.#unnamed = this.#executed = undefined;
        break;
      case FRONTEND.Parse:
        this.#parse(nameAt(bytes, from, to), this.#decode(bytes, afterName(bytes, from, to), to));
        break;
      case FRONTEND.Bind:
        this.#bind(nameAt(bytes, from, to), nameAt(bytes, afterName(bytes, from, to), to));
        break;
      case FRONTEND.Describe:
        this.#push(type, this.#tail?.prepares ? this.#tail.statement : undefined);
        break;
      case FRONTEND.Execute:
        this.#execute(nameAt(bytes, from, to));
        break;
      case FRONTEND.Close:
        if (bytes[from] === TARGET.Portal) this.#portals?.delete(nameAt(bytes, from + 1, to));
        break;
      case FRONTEND.Sync:
        if (this.#state === "copying") break;
        this.#push(type, this.#executed).isContinuation = true;
        this.#executed = undefined;
        break;
      case FRONTEND.FunctionCall:
        this.#push(type, undefined);
        break;
      case FRONTEND.Flush:
        if (this.#tail?.type === FRONTEND.Execute) this.#push(type, undefined);
        break;
      case FRONTEND.CopyDone:
      case FRONTEND.CopyFail:
        this.#endCopy();
    }
  }

  #decode(bytes: Uint8Array, from: number, to: number): Statement {
    const { router } = this.#listener;
    const end = cstringEnd(bytes, from, to);
    if (end < 0) {
      const sql = router.decodePrefix(bytes, from, to);
      return { sql, analysis: router.analyzePrefix(sql) };
    }
    const sql = router.decodeSql(bytes, from, end);
    // standard_conforming_strings may be on again when the call completes.
    return { sql, analysis: router.standardStrings ? undefined : router.analysis(sql) };
  }

  #parse(name: string, statement: Statement): void {
    this.#push(FRONTEND.Parse, statement).name = name;
    if (name === "") this.#unnamed = statement;
    else this.#parsing = (this.#parsing ?? new Map()).set(name, statement);
  }

  #bind(portal: string, name: string): void {
    const known = name === "" ? this.#unnamed : this.#parsing?.get(name);
    const call = this.#push(FRONTEND.Bind, known ?? this.#listener.router.statements.parsed(name));
    call.isNamed = name !== "";
    this.#setPortal(portal, call);
  }

  #execute(portal: string): void {
    const previous = portal === "" ? this.#portal : this.#portals?.get(portal);
    const call = this.#push(FRONTEND.Execute, previous?.statement);
    this.#executed = call.statement;
    if (previous === undefined) return;
    call.isContinuation = previous.executes;
    call.isNamed = previous.isNamed;
    this.#setPortal(portal, call);
  }

  #setPortal(name: string, call: Call): void {
    if (name === "") this.#portal = call;
    else {
      const portals = (this.#portals ?? new Map<string, Call>()).set(name, call);
      if (portals.size > PORTALS_MAX) portals.delete(portals.keys().next().value as string);
      this.#portals = portals;
    }
  }

  #endCopy(): void {
    if (this.#state === "copying") this.#state = "normal";
    else if (this.#tail !== undefined && this.#tail.type !== FRONTEND.CopyDone)
      this.#push(FRONTEND.CopyDone, undefined);
  }

  #push(type: number, statement: Statement | undefined): Call {
    const call = new Call(type, statement);
    if (this.#tail === undefined) {
      this.#head = call;
      this.#listener.onBusy();
    } else this.#tail.next = call;
    this.#tail = call;
    return call;
  }

  // ---------------------------------------------------------------- responses

  onResponse(type: number): void {
    const head = this.#head;
    if (head === undefined) return;
    switch (type) {
      case BACKEND.ParseComplete:
        if (head.type === FRONTEND.Parse) this.#complete(head);
        break;
      case BACKEND.BindComplete:
        if (head.type === FRONTEND.Bind) this.#complete(head);
        break;
      case BACKEND.RowDescription:
      case BACKEND.NoData:
        if (head.type === FRONTEND.Describe) this.#complete(head);
        break;
      case BACKEND.CommandComplete:
      case BACKEND.EmptyQueryResponse:
      case BACKEND.PortalSuspended:
        if (head.type === FRONTEND.Execute) this.#complete(head);
        break;
      case BACKEND.ErrorResponse:
        this.#fail(head);
        break;
      case BACKEND.CopyInResponse:
        this.#beginCopy(head);
    }
  }

  onReady(isIdle: boolean): void {
    this.#state = "normal";
    while (this.#head !== undefined && !endsWithReady(this.#head)) this.#shift(this.#head);
    if (this.#head !== undefined) this.#complete(this.#head);
    if (!isIdle || this.#head !== undefined) return;
    this.#portal = this.#portals = this.#parsing = undefined;
    // A later Bind finds it in the session.
    if ((this.#unnamed?.sql.length ?? 0) > LARGE_MESSAGE_SIZE) this.#unnamed = undefined;
  }

  /** The session has ended. A statement that a server is still running counts too. */
  end(isAborted: boolean): void {
    const call = this.running;
    if (call !== undefined && (call.hasFailed || call.node !== undefined)) {
      call.hasFailed ||= isAborted;
      this.#addToBatch(call);
    }
    this.#head = this.#tail = undefined;
    this.#endBatch();
  }

  #complete(call: Call): void {
    this.#shift(call);
    if (call.executes || call.hasFailed) this.#addToBatch(call);
    else if (call.prepares) this.#completePreparation(call);
    const isFlushed = this.#head?.type === FRONTEND.Flush;
    while (this.#head !== undefined && hasNoResponse(this.#head.type)) this.#shift(this.#head);
    const next = this.#head;
    if (next === undefined || endsWithReady(call) || this.#isBatchFull) this.#endBatch();
    else if (isFlushed && next.type !== FRONTEND.Sync) this.#endBatch();
  }

  /** Many drivers prepare in a separate round trip, which then has the pool and lock waits. */
  #completePreparation(call: Call): void {
    const next = this.#head;
    if (next === undefined || next.statement !== call.statement) this.#addToBatch(call);
    else if (next.prepares) next.node = call.node;
  }

  get #isBatchFull(): boolean {
    return this.#batch?.length === BATCH_SIZE_MAX || this.#batchTextLength > BATCH_TEXT_LENGTH_MAX;
  }

  #fail(head: Call): void {
    if (this.#state === "failed") return;
    const { running } = this;
    const call = running !== undefined && running.statement === head.statement ? running : head;
    call.hasFailed = true;
    this.#state = "normal";
    if (endsWithReady(head)) return;
    this.#state = "failed";
    this.#addToBatch(call);
    while (this.#head && this.#head.type !== FRONTEND.Sync && this.#head.type !== REQUEST)
      this.#shift(this.#head);
    if (this.#head === undefined) this.#endBatch();
  }

  /** libpq sends a Sync before it knows that the statement is a COPY. */
  #beginCopy(copy: Call): void {
    while (copy.next?.type === FRONTEND.Sync || copy.next?.type === FRONTEND.Flush)
      copy.next = copy.next.next;
    if (copy.next !== undefined) return;
    this.#tail = copy;
    this.#state = "copying";
  }

  #shift(head: Call): void {
    this.#head = head.next;
    head.next = undefined;
    if (this.#head === undefined) this.#tail = undefined;
    if (this.lastRouted === head) this.lastRouted = undefined;
    if (this.lastSent === head) this.lastSent = undefined;
    if (head.name !== "" && this.#parsing?.get(head.name) === head.statement)
      this.#parsing?.delete(head.name);
  }

  #addToBatch(call: Call): void {
    if (call.statement === undefined) return;
    this.#batchTextLength += call.statement.sql.length;
    if (this.#batch === undefined) this.#batch = [call];
    else this.#batch.push(call);
  }

  #endBatch(): void {
    const batch = this.#batch ?? noCalls;
    this.#batch = undefined;
    this.#batchTextLength = 0;
    this.#listener.onBatch(batch);
  }
}
