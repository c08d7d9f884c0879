/**
 * Native replication: a group of messages sent to one server, and its response. The response may be
 * forwarded to the client, and enough of it is retained for comparison.
 */
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { fieldOf, int32 } from "../../protocol/server_frames.ts";

/**
 * What is forwarded to the client. `all`: everything (single node). `response`: all but
 * ReadyForQuery, as more follows. `rows`: all but the completion, which waits until the nodes
 * agree. `notices`: the main node's notices during an internal COMMIT. `nothing`: for other nodes
 * and internal queries. `buffered`: nothing, but the response is buffered in case the main node is
 * lost.
 */
export type ForwardMode = "all" | "response" | "rows" | "notices" | "nothing" | "buffered";

/** The last message of an exchange, which determines how its response ends. */
export type ExchangeEnd =
  /** Query or FunctionCall. The response ends with ReadyForQuery. */
  | { readonly kind: "query" }
  /**
   * The response ends with ReadyForQuery. If a client BEGIN came as a Query or with a Sync but is
   * sent without either, pgpool inserts a ReadyForQuery after its `readyAfter` responses.
   */
  | { readonly kind: "sync"; readonly readyAfter?: number }
  /**
   * Internal messages in an internal transaction; ends after `responseCount` responses. After an
   * error the server discards exchanges until Sync. The last message must be a Close: a cancel
   * request can fail a Parse, Bind or Execute after its response, and the error would be attributed
   * to the next exchange.
   */
  | { readonly kind: "flush"; readonly responseCount: number };

const byQuery: ExchangeEnd = { kind: "query" };
const bySync: ExchangeEnd = { kind: "sync" };

/** Each message before a Flush must produce exactly one response, apart from rows. */
export function endOf(messages: Uint8Array): ExchangeEnd {
  if (messages[0] === FRONTEND.Query || messages[0] === FRONTEND.FunctionCall) return byQuery;
  const last = messages.length - HEADER_SIZE;
  if (messages[last] === FRONTEND.Sync) return bySync;
  let responseCount = 0;
  for (let at = 0; at < last; at += 1 + int32(messages, at + 1)) responseCount++;
  return { kind: "flush", responseCount };
}

export const isNotice = (frame: Uint8Array): boolean => frame[0] === BACKEND.NoticeResponse;

export class Exchange {
  readonly forwardMode: ForwardMode;
  /** Receives the rows, or the result of a function, which the client then does not get. */
  readonly collect: ((row: Uint8Array) => void) | undefined;
  /** Changes a ParameterDescription for the client. */
  readonly parameters: ((frame: Uint8Array) => Uint8Array) | undefined;
  readonly suppressNotices: boolean;
  /**
   * An internal exchange on the same node that this one depends on. Its failure fails this one too.
   */
  readonly before: Exchange | undefined;
  /** Type of the last completion message, or E for an error. */
  kind = 0;
  /** The number of extended protocol messages completed before any error. */
  completed = 0;
  /** The number of changed rows for each CommandComplete. */
  readonly rowCounts: number[] = [];
  /** How many of these have the tag COMMIT or PREPARE TRANSACTION. */
  commits = 0;
  /** The last CommandComplete or similar message, which was not sent to the client yet. */
  completion: Uint8Array | undefined;
  /** The ErrorResponse. */
  error: Uint8Array | undefined;
  /**
   * The number of messages forwarded to the client, excluding notices, which may differ between
   * nodes.
   */
  forwarded = 0;
  /**
   * The most recently forwarded notices, counted by SQLSTATE, and the value of `forwarded` at that
   * time.
   */
  #notices: { readonly at: number; readonly counts: Map<string | undefined, number> } | undefined;
  /** Messages buffered for the client, excluding `completion`. */
  readonly buffered: Uint8Array[] = [];
  /**
   * `copying`: the server is in copy-in mode. `complete`: the response is complete (see
   * `ExchangeEnd`). `lost`: the connection was lost first.
   */
  state: "sent" | "copying" | "complete" | "lost" = "sent";
  /** Called at ReadyForQuery, before later responses are read. */
  onComplete: (() => void) | undefined;
  /** Optionally replaces the server's error for the client. */
  mapError: ((error: Uint8Array) => Uint8Array | undefined) | undefined;
  /** Marks internal Parse, Bind and Close messages, whose completions are not forwarded. */
  hidden: readonly (boolean | undefined)[] | undefined;
  /** Set by `Replica.send`. */
  end: ExchangeEnd = byQuery;
  /** The messages execute only a COMMIT, a ROLLBACK or a PREPARE TRANSACTION. */
  endsTransaction = false;
  /** The response included a ParameterStatus. */
  hasChangedParameter = false;
  /** The CopyInResponse until the client has received it. */
  copyResponse: Uint8Array | undefined;

  constructor(
    forwardMode: ForwardMode,
    options: {
      readonly collect?: ((row: Uint8Array) => void) | undefined;
      readonly before?: Exchange | undefined;
      readonly suppressNotices?: boolean;
      readonly parameters?: ((frame: Uint8Array) => Uint8Array) | undefined;
    } = {},
  ) {
    this.forwardMode = forwardMode;
    this.collect = options.collect;
    this.before = options.before;
    this.suppressNotices = options.suppressNotices ?? false;
    this.parameters = options.parameters;
  }

  get lost(): boolean {
    return this.state === "lost";
  }

  get isComplete(): boolean {
    return this.state === "complete";
  }

  get isPending(): boolean {
    return !this.isComplete && !this.lost;
  }

  get copying(): boolean {
    return this.state === "copying";
  }

  /** Whether CommandComplete was received. A cancel request may still cause an error after it. */
  get hasExecuted(): boolean {
    return this.rowCounts.length > 0;
  }

  /** Call for each notice forwarded to the client. */
  recordNotice(frame: Uint8Array): void {
    if (this.#notices?.at !== this.forwarded)
      this.#notices = { at: this.forwarded, counts: new Map() };
    const { counts } = this.#notices;
    const code = fieldOf(frame, "C");
    counts.set(code, (counts.get(code) ?? 0) + 1);
  }

  /** Whether anything was forwarded after the first `count` non-notice messages. */
  hasForwardedAfter(count: number): boolean {
    return this.forwarded > count || this.#notices?.at === count;
  }

  /** The number of CommandComplete messages sent to the client, if this response is forwarded. */
  get statementsForwarded(): number {
    return this.rowCounts.length - (this.completion?.[0] === BACKEND.CommandComplete ? 1 : 0);
  }

  /** `buffered` followed by `completion`. */
  get allBuffered(): readonly Uint8Array[] {
    return this.completion === undefined ? this.buffered : [...this.buffered, this.completion];
  }

  /** Filters another node's response down to the messages that this exchange has not forwarded. */
  notYetForwarded(frames: readonly Uint8Array[]): Uint8Array[] {
    const notices = new Map(
      this.#notices?.at === this.forwarded ? this.#notices.counts : undefined,
    );
    let at = 0;
    return frames.filter((frame) => {
      if (!isNotice(frame)) return ++at > this.forwarded;
      if (at !== this.forwarded) return at > this.forwarded;
      const code = fieldOf(frame, "C");
      const count = notices.get(code) ?? 0;
      notices.set(code, count - 1);
      return count <= 0;
    });
  }

  /** For an error that came after CommandComplete and rolled nothing back. */
  clearError(): void {
    this.error = undefined;
    this.kind = BACKEND.CommandComplete;
  }

  get failure(): Uint8Array | undefined {
    return this.before?.error ?? this.error;
  }
}
