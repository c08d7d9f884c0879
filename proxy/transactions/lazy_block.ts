/**
 * `lazy_transactions`: keeps a READ COMMITTED block off the servers until it does something that a
 * replay cannot restore. Until then it runs in short read-only blocks, so the server rejects a write
 * that the catalog model has missed. Any request that is not recognized fixes the block.
 */
import type { PgpoolError } from "../../core/base/errors.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../core/wire/backend.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { isAscii } from "../../core/wire/encodings.ts";
import { beginComplete } from "../session/forwarding/transactions/emulated_server.ts";
import { syncMessage } from "../session/protocol/internal_messages.ts";
import { queryMessage, readyWith, rolledBack } from "../session/protocol/messages.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../session/protocol/pending_response.ts";
import type { StatementText } from "../session/statements/peek_statement.ts";
import type { BlockDefaults } from "./block_defaults.ts";
import {
  type Execution,
  executionOf,
  isIncomplete,
  isPreparation,
  isReplayableSetting,
  LOG_SIZE_MAX,
  LOGGED_REQUEST_SIZE_MAX,
  plainEndOf,
  usesUnnamed,
} from "./block_request.ts";
import { BlockTimers } from "./block_timers.ts";
import { ResponseFilter } from "./response_filter.ts";

/** The session and the socket, as a block uses them. */
export interface BlockHost {
  /** Whether the session is idle, holds no connection and may have a lazy block. */
  readonly mayBegin: boolean;
  /** The Parse of the session's unnamed statement. */
  readonly unnamedParse: Uint8Array | undefined;
  defaults(): BlockDefaults | Promise<BlockDefaults | undefined> | undefined;
  /** The statement of the first message. SQL that begins like `ignored` is not analyzed. */
  statementOf(bytes: Uint8Array, ignored?: RegExp): StatementText | undefined;
  isMovableRead(statement: StatementText): boolean;
  toSession(bytes: Uint8Array): void;
  /** Returns false for backpressure. */
  toClient(bytes: Uint8Array): boolean;
  pauseClient(isPaused: boolean): void;
  /** Runs the task unless the session has ended. An exception terminates the session. */
  guard(task: () => void): void;
  terminate(error: PgpoolError): void;
}

/**
 * `declared`: no server has the block. `movable`: one has its read-only stand-in. `failed`: an error
 * was reported, and no server has it. A fixed block is the session's.
 */
type State = "declared" | "movable" | "failed";

type Block = {
  state: State;
  readonly begin: StatementText;
  /** The requests that made its local settings. */
  readonly log: Uint8Array[];
  /** Undefined until the defaults are known. False once it must be fixed. */
  isLazy: boolean | undefined;
  hasSnapshot: boolean;
  /** The client's unnamed statement, which an internal request has replaced. */
  unnamedParse: Uint8Array | undefined;
};

/** `prepare` has no Execute. `fix` is anything else. */
type Action = "end" | "read" | "setting" | "prepare" | "wait" | "terminate" | "fix";

/** An incomplete request is buffered up to this size, and the client is paused beyond it. */
const INPUT_SIZE_MAX = 64 * 1024;
/** The first two letters of SQL that is no BEGIN or START. */
const notBegin = /^(?!be|st)[a-z]/i;

const beginStandIn = queryMessage("BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY");
const takeSnapshot = queryMessage("SELECT");
const rollback = queryMessage("ROLLBACK");
/** A syntax error, which explains itself in the server's log. */
const abort = queryMessage("pgpool restores a failed transaction");
const committed = commandComplete("COMMIT");

export class LazyBlock {
  readonly #host: BlockHost;
  readonly #responses = new ResponseFilter((status) => this.#onReady(status));
  readonly #timers: BlockTimers;
  #block: Block | undefined;
  /** Set while a response is awaited. Input is buffered meanwhile. */
  #continuation: ((status: number) => void) | undefined;
  #input: Uint8Array | undefined;
  #isPaused = false;

  constructor(host: BlockHost) {
    this.#host = host;
    this.#timers = new BlockTimers((error) => host.guard(() => host.terminate(error)));
  }

  /** Whether the client has a block that is not fixed. */
  get isOpen(): boolean {
    return this.#block !== undefined;
  }

  /** Whether a request is in progress or buffered. */
  get isBusy(): boolean {
    return this.#continuation !== undefined || this.#input !== undefined;
  }

  fromClient(chunk: Uint8Array): void {
    const bytes = this.#input === undefined ? chunk : concatenated([this.#input, chunk]);
    this.#input = undefined;
    if (this.#continuation !== undefined) this.#buffer(bytes);
    else if (this.#block !== undefined) this.#handle(this.#block, bytes);
    else if (!this.#tryBegin(bytes)) this.#host.toSession(bytes);
  }

  /** Returns false for backpressure. */
  fromSession(chunk: Uint8Array): boolean {
    const bytes = this.#responses.read(chunk);
    return bytes.length === 0 || this.#host.toClient(bytes);
  }

  /** Continues the block of a client that has moved here. Neither may be busy. */
  inherit(previous: LazyBlock): void {
    const block = previous.#block;
    previous.end();
    this.#block = block;
    if (block === undefined) return;
    block.isLazy = undefined;
    this.#loadDefaults(block);
  }

  /** The session has ended. The error that ended it may have come during an internal request. */
  end(): void {
    this.#close();
    const error = this.#responses.takeError();
    if (error !== undefined) this.#host.toClient(error);
  }

  // ---------------------------------------------------------------- requests

  #tryBegin(bytes: Uint8Array): boolean {
    const host = this.#host;
    if (!host.mayBegin) return false;
    const begin = host.statementOf(bytes, notBegin);
    const execution = begin && mayBeLazy(begin) ? executionOf(bytes) : undefined;
    if (begin === undefined || execution === undefined) return false;
    const block: Block = {
      state: "declared",
      begin,
      log: [],
      isLazy: undefined,
      hasSnapshot: false,
      unnamedParse: undefined,
    };
    // A pipeline that would fix the block anyway keeps its single round trip.
    const rest = bytes.subarray(execution.size);
    if (rest.length === 0 ? !execution.isSynced : !isMovable(this.#actionOf(block, rest)))
      return false;
    this.#block = block;
    this.#respond(execution, beginComplete(begin.analysis), IN_TRANSACTION);
    this.#loadDefaults(block);
    if (rest.length > 0) this.fromClient(rest);
    return true;
  }

  #loadDefaults(block: Block): void {
    const apply = (defaults: BlockDefaults | undefined) => {
      const isExplicit = isolationOf(block.begin.analysis) !== undefined;
      block.isLazy = defaults !== undefined && (isExplicit || defaults.isReadCommitted);
      if (defaults !== undefined) this.#timers.start(defaults);
      this.#timers.onIdle();
    };
    const defaults = this.#host.defaults();
    const applyLater = (known: BlockDefaults | undefined) =>
      this.#host.guard(() => {
        if (this.#block !== block) return;
        apply(known);
        this.#resume();
      });
    if (defaults instanceof Promise) void defaults.then(applyLater);
    else apply(defaults);
  }

  #actionOf(block: Block, bytes: Uint8Array): Action {
    const host = this.#host;
    if (bytes[0] === FRONTEND.Terminate) return "terminate";
    const execution = executionOf(bytes);
    if (execution?.size !== bytes.length || !execution.isSynced) {
      if (bytes.length < INPUT_SIZE_MAX && isIncomplete(bytes)) return "wait";
      const prepared = isPreparation(bytes) ? host.statementOf(bytes) : undefined;
      const mayMove =
        prepared && (host.isMovableRead(prepared) || isReplayableSetting(prepared.analysis));
      return mayMove ? "prepare" : "fix";
    }
    if (usesUnnamed(bytes) && block.state !== "movable") return "fix";
    const statement = host.statementOf(bytes);
    if (statement === undefined) return "fix";
    if (plainEndOf(statement.analysis) !== undefined) return "end";
    if (execution.isLimited) return "fix";
    if (host.isMovableRead(statement)) return "read";
    const fitsLog = block.log.length < LOG_SIZE_MAX && bytes.length <= LOGGED_REQUEST_SIZE_MAX;
    return fitsLog && !usesUnnamed(bytes) && isReplayableSetting(statement.analysis)
      ? "setting"
      : "fix";
  }

  #handle(block: Block, bytes: Uint8Array): void {
    const action = this.#actionOf(block, bytes);
    if (action === "wait" || (block.isLazy === undefined && isMovable(action))) {
      this.#buffer(bytes);
      return;
    }
    this.#timers.onBusy();
    if (action === "terminate" || (action === "end" && block.state === "movable")) this.#fix(bytes);
    else if (action === "end") this.#finish(block, bytes);
    else if (action === "fix" || block.state === "failed" || !block.isLazy)
      this.#open(block, bytes, "fixed");
    else if (block.state === "declared") this.#open(block, bytes, "movable");
    else this.#runMovable(block, bytes, action);
  }

  #runMovable(block: Block, bytes: Uint8Array, action: Action): void {
    if (action === "setting") block.log.push(new Uint8Array(bytes));
    if (action === "read") block.hasSnapshot = true;
    this.#send(bytes, "watch", (status) => {
      if (status === FAILED) this.#release(block, "failed");
      else if (status === IDLE) this.#close();
      // A migration must not come between a Parse and its first Execute.
      else if (action !== "prepare")
        this.#timers.releaseLater(() => this.#host.guard(() => this.#release(block, "declared")));
    });
  }

  /** Responds to the COMMIT or ROLLBACK of a block that no server has. */
  #finish({ state }: Block, bytes: Uint8Array): void {
    const { analysis } = this.#host.statementOf(bytes) as StatementText;
    const tag = state !== "failed" && plainEndOf(analysis) === "commit" ? committed : rolledBack;
    this.#close();
    const response = concatenated([tag, ...this.#responses.takeReverted()]);
    this.#respond(executionOf(bytes) as Execution, response, IDLE);
  }

  #respond({ acknowledgments, isSynced }: Execution, response: Uint8Array, status: number): void {
    const ready = isSynced ? [readyWith(status)] : [];
    this.#host.toClient(concatenated([...acknowledgments, response, ...ready]));
  }

  /** Leaves the rest of the block to the session. */
  #fix(bytes: Uint8Array): void {
    this.#close();
    this.#host.toSession(bytes);
  }

  #close(): void {
    this.#block = undefined;
    this.#responses.mode = "pass";
    this.#timers.stop();
  }

  // ---------------------------------------------------------------- moves

  /** Gives a server the block, and then handles `bytes` again. */
  #open(block: Block, bytes: Uint8Array, to: "fixed" | "movable"): void {
    this.#buffer(bytes);
    // The model may change before the request is handled again.
    if (to === "fixed") block.isLazy = false;
    if (block.state === "movable") {
      this.#release(block, "declared");
      return;
    }
    const unnamed = usesUnnamed(bytes)
      ? (block.unnamedParse ?? this.#host.unnamedParse)
      : undefined;
    const needsSnapshot = block.hasSnapshot && differsAsFirst(this.#host.statementOf(bytes));
    const log = needsSnapshot ? [...block.log, takeSnapshot] : block.log;
    const requests = [
      to === "movable" ? beginStandIn : queryMessage(block.begin.sql),
      ...(block.state === "failed" ? [abort] : log),
      ...(unnamed && block.state !== "failed" ? [concatenated([unnamed, syncMessage])] : []),
    ];
    const next = (status: number) => {
      const request = status === IN_TRANSACTION ? requests.shift() : undefined;
      if (request !== undefined) return this.#sendInternal(request, next);
      // The client's statements must never run in autocommit.
      if (status === IDLE) throw new Error("could not begin the transaction");
      const wasFailed = block.state === "failed";
      block.state = "movable";
      block.unnamedParse = undefined;
      if (to === "movable" && status === IN_TRANSACTION) return;
      this.#close();
      if (wasFailed) this.#responses.takeError();
      else if (status === FAILED) this.#responses.mode = "explain";
      const reverted = this.#responses.takeReverted();
      if (reverted.length > 0) this.#host.toClient(concatenated(reverted));
    };
    this.#responses.isReverting = false;
    next(IN_TRANSACTION);
  }

  /** Takes the block off its server. */
  #release(block: Block, state: State): void {
    block.unnamedParse ??= this.#host.unnamedParse;
    this.#responses.isReverting = true;
    this.#sendInternal(rollback, (status) => {
      if (status !== IDLE) throw new Error("could not roll back the transaction");
      block.state = state;
      this.#responses.takeError(); // the server may have been lost
      this.#timers.onIdle();
    });
  }

  // ---------------------------------------------------------------- waiting

  #sendInternal(request: Uint8Array, then: (status: number) => void): void {
    this.#send(request, "hide", then);
  }

  #send(bytes: Uint8Array, mode: "watch" | "hide", then: (status: number) => void) {
    this.#continuation = then;
    this.#responses.mode = mode;
    this.#host.toSession(bytes);
  }

  /** The session is still sending this response, so it cannot take the next request yet. */
  #onReady(status: number): void {
    queueMicrotask(() =>
      this.#host.guard(() => {
        const continuation = this.#continuation;
        this.#continuation = undefined;
        this.#responses.mode = "pass";
        continuation?.(status);
        this.#resume();
      }),
    );
  }

  #buffer(bytes: Uint8Array): void {
    this.#input = new Uint8Array(bytes);
    if (bytes.length < INPUT_SIZE_MAX) return;
    this.#isPaused = true;
    this.#host.pauseClient(true);
  }

  #resume(): void {
    const input = this.#input;
    if (input === undefined || this.#continuation !== undefined) return;
    this.#input = undefined;
    if (this.#isPaused) this.#host.pauseClient(false);
    this.#isPaused = false;
    this.fromClient(input);
  }
}

const isMovable = (action: Action): boolean =>
  action === "read" || action === "setting" || action === "prepare";

const beginOf = ({ statement, multiStatement }: StatementAnalysis) =>
  statement.kind === "transaction" && statement.control.kind === "begin" && !multiStatement
    ? statement.control
    : undefined;

const isolationOf = (analysis: StatementAnalysis) => beginOf(analysis)?.isolation;

/**
 * PostgreSQL accepts a change of the transaction's modes only before its first query. And a first
 * set_config() may get a connection that is unusable until it has run.
 */
const differsAsFirst = (text: StatementText | undefined): boolean =>
  text !== undefined && /\b(?:transaction|begin|set_config)/i.test(text.sql);

/** It is sent again as a Query, so it must have the same bytes in every encoding. */
const mayBeLazy = ({ analysis, sql }: StatementText): boolean =>
  beginOf(analysis) !== undefined &&
  (isolationOf(analysis) ?? "read committed") === "read committed" &&
  isAscii(sql);
