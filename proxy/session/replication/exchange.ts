/**
 * The messages that one server is sent together in native replication, and its answer. The answer is passed to the
 * client or not, and is kept as far as it must be compared.
 */
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { fieldOf, int32 } from "../protocol/server_frames.ts";

/**
 * The part of an answer that the client receives. `all`: everything, from the only node that is asked.
 * `answer`: the same without the ReadyForQuery, as more follows. `rows`: what cannot wait, but not the
 * result, which the client receives when all nodes agree. `notices`: notices of the main node during a
 * COMMIT by pgpool. `nothing`: for other nodes and for pgpool's own questions. `kept`: nothing, but the
 * answer is kept in case the main node is lost.
 */
export type Audience = "all" | "answer" | "rows" | "notices" | "nothing" | "kept";

/** The kind of the last message of an exchange, which says how its answer ends. */
export type ExchangeEnd =
  /** A Query or a FunctionCall. The answer ends with ReadyForQuery. */
  | { readonly kind: "query" }
  /**
   * The answer ends with ReadyForQuery. When the client's BEGIN came as a Query or with a Sync, and is sent without
   * either, `readyAfter` is the number of its messages. pgpool adds a ReadyForQuery behind their answer.
   */
  | { readonly kind: "sync"; readonly readyAfter?: number }
  /**
   * pgpool's messages in its own transaction. The exchange ends with the last of their `answers`. After an error the
   * server discards the following exchanges up to a Sync. The last message must be a Close: a cancel request can end
   * a Parse, Bind or Execute behind its answer, and that error would be taken for one of the next exchange.
   */
  | { readonly kind: "flush"; readonly answers: number };

const byQuery: ExchangeEnd = { kind: "query" };
const bySync: ExchangeEnd = { kind: "sync" };

/** Each message in front of a Flush must have one answer, apart from rows. */
export function endOf(messages: Uint8Array): ExchangeEnd {
  if (messages[0] === FRONTEND.Query || messages[0] === FRONTEND.FunctionCall) return byQuery;
  const last = messages.length - HEADER_SIZE;
  if (messages[last] === FRONTEND.Sync) return bySync;
  let answers = 0;
  for (let at = 0; at < last; at += 1 + int32(messages, at + 1)) answers++;
  return { kind: "flush", answers };
}

export const isNotice = (frame: Uint8Array): boolean => frame[0] === BACKEND.NoticeResponse;

export class Exchange {
  readonly audience: Audience;
  /** Receives the rows, or the result of a function, which the client then does not get. */
  readonly collect: ((row: Uint8Array) => void) | undefined;
  /** Changes a ParameterDescription for the client. */
  readonly parameters: ((frame: Uint8Array) => Uint8Array) | undefined;
  /** The client does not get notices of this exchange. */
  readonly quiet: boolean;
  /**
   * An earlier exchange by pgpool that this one needs on the same node. When that has failed, so has this
   * one.
   */
  readonly before: Exchange | undefined;
  /** The type of the last message that completed something, or E for an error. */
  kind = 0;
  /** The number of messages of the extended protocol that were answered before an error. */
  completed = 0;
  /** The number of changed rows for each CommandComplete. */
  readonly rowCounts: number[] = [];
  /** How many of these have the tag COMMIT or PREPARE TRANSACTION. */
  commits = 0;
  /** The last CommandComplete or similar message, which was not sent to the client yet. */
  outcome: Uint8Array | undefined;
  /** The ErrorResponse. */
  error: Uint8Array | undefined;
  /** The number of messages that the client has received, apart from notices, in which nodes may differ. */
  heard = 0;
  /** The last notices that the client has received, counted by SQLSTATE, and the value of `heard` at that time. */
  #notices: { readonly at: number; readonly counts: Map<string | undefined, number> } | undefined;
  /** The messages for the client without the result. */
  readonly kept: Uint8Array[] = [];
  /**
   * `copying`: the server is reading data for COPY. `answered`: the answer is complete (see `ExchangeEnd`). `lost`: the
   * connection was lost before that.
   */
  state: "sent" | "copying" | "answered" | "lost" = "sent";
  /** Is called at its ReadyForQuery, before the answers behind that are read. */
  onAnswered: (() => void) | undefined;
  /** Returns another error for the client in place of the server's, if needed. */
  instead: ((error: Uint8Array) => Uint8Array | undefined) | undefined;
  /** For each message, whether it is pgpool's own Parse, Bind or Close, whose success the client does not see. */
  hidden: readonly (boolean | undefined)[] | undefined;
  /** `Replica.ask` sets it from the messages. */
  end: ExchangeEnd = byQuery;
  /** The messages execute only a COMMIT, a ROLLBACK or a PREPARE TRANSACTION. */
  endsTransaction = false;
  /** The server has sent a ParameterStatus in its answer. */
  hasChangedParameter = false;
  /** The CopyInResponse until the client has received it. */
  copyResponse: Uint8Array | undefined;

  constructor(
    audience: Audience,
    options: {
      readonly collect?: ((row: Uint8Array) => void) | undefined;
      readonly before?: Exchange | undefined;
      readonly quiet?: boolean;
      readonly parameters?: ((frame: Uint8Array) => Uint8Array) | undefined;
    } = {},
  ) {
    this.audience = audience;
    this.collect = options.collect;
    this.before = options.before;
    this.quiet = options.quiet ?? false;
    this.parameters = options.parameters;
  }

  get lost(): boolean {
    return this.state === "lost";
  }

  get isAnswered(): boolean {
    return this.state === "answered";
  }

  /** Whether more of the answer will come. */
  get isDue(): boolean {
    return !this.isAnswered && !this.lost;
  }

  get copying(): boolean {
    return this.state === "copying";
  }

  /** Whether the server has sent a CommandComplete. A cancel request may cause an error behind it. */
  get hasExecuted(): boolean {
    return this.rowCounts.length > 0;
  }

  /** The client receives this notice. */
  noteNotice(frame: Uint8Array): void {
    if (this.#notices?.at !== this.heard) this.#notices = { at: this.heard, counts: new Map() };
    const { counts } = this.#notices;
    const code = fieldOf(frame, "C");
    counts.set(code, (counts.get(code) ?? 0) + 1);
  }

  /** Whether the client has received anything behind the first `count` messages that are no notices. */
  isHeardBehind(count: number): boolean {
    return this.heard > count || this.#notices?.at === count;
  }

  /** The number of CommandComplete messages that the client has received, if it receives this answer. */
  get statementsHeard(): number {
    return this.rowCounts.length - (this.outcome?.[0] === BACKEND.CommandComplete ? 1 : 0);
  }

  /** The `kept` messages and the outcome. */
  get whole(): readonly Uint8Array[] {
    return this.outcome === undefined ? this.kept : [...this.kept, this.outcome];
  }

  /** The messages of another node's answer that the client has not received from this one. */
  unheardOf(frames: readonly Uint8Array[]): Uint8Array[] {
    const notices = new Map(this.#notices?.at === this.heard ? this.#notices.counts : undefined);
    let at = 0;
    return frames.filter((frame) => {
      if (!isNotice(frame)) return ++at > this.heard;
      if (at !== this.heard) return at > this.heard;
      const code = fieldOf(frame, "C");
      const count = notices.get(code) ?? 0;
      notices.set(code, count - 1);
      return count <= 0;
    });
  }

  /** The error has come behind the CommandComplete, and has undone nothing. */
  forgetError(): void {
    this.error = undefined;
    this.kind = BACKEND.CommandComplete;
  }

  get failure(): Uint8Array | undefined {
    return this.before?.error ?? this.error;
  }
}
