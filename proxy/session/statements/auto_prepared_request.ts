/**
 * Runs one `Parse Bind [Describe] Execute Sync` request as a prepared statement. The response is
 * filtered up to BindComplete, so the session sees the response to the original request.
 */

import { BACKEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { closeOf, describeOf, parseOf } from "../protocol/internal_messages.ts";
import type { NodeLink, ResponseRewriter } from "../protocol/pending_response.ts";
import { endOfFrame, fieldOf, int32, isFatal, isValidHeader } from "../protocol/server_frames.ts";
import type { AutoStatement } from "./auto_statements.ts";
import { renamed, type StatementCache, withClientName } from "./shared_statements.ts";

/** Makes the server send the client's ParseComplete, so that a response needs no copy. */
const emptyParse = parseOf("", "");
const closeUnnamed = closeOf("");
const describeUnnamed = describeOf("");
/** The offset of the statement name in a Bind of the unnamed portal. */
const NAME_AT = HEADER_SIZE + 1;
/** Deadlocks, resource limits, timeouts and cancel requests must reach the client. */
const notRetried = /^(40|53|55|57)/;

/** `validate` runs the statement unnamed with a Describe, which preserves the cached plan. */
type Mode = "execute" | "prepare" | "validate";

export class AutoPreparedRequest implements ResponseRewriter {
  readonly #statement: AutoStatement;
  readonly #cache: StatementCache;
  readonly #generation: number;
  readonly #now: number;
  #mode: Mode = "validate";
  /** Retained for a retry, since the client's buffer is reused. */
  #sent: Uint8Array = emptyParse;
  #bindAt = 0;
  #buffered: Uint8Array | undefined;

  constructor(statement: AutoStatement, cache: StatementCache, generation: number, now: number) {
    this.#statement = statement;
    this.#cache = cache;
    this.#generation = generation;
    this.#now = now;
  }

  /** Returns the messages to send instead of `request`; undefined if the cache has no room. */
  rewrite(request: Uint8Array, limit: number): Uint8Array | undefined {
    const statement = this.#statement;
    const { parse, messages, name } = statement;
    if (statement.needsValidation(this.#generation, this.#now))
      return Buffer.concat([parse, describeUnnamed, request.subarray(parse.length)]);
    const isCurrent = this.#cache.usageOf(statement)?.version === statement.version;
    if (isCurrent && this.#cache.find(statement) !== undefined) {
      this.#mode = "execute";
      return this.#bindAfter(emptyParse, request);
    }
    if (!this.#cache.hasRoomFor(statement, limit)) return undefined;
    this.#mode = "prepare";
    const closes = this.#cache.reprepare(statement, limit).map((each) => closeOf(each.name));
    return this.#bindAfter(
      Buffer.concat([...closes, closeUnnamed, messages, describeOf(name)]),
      request,
    );
  }

  /** Replaces the request's Parse with `prefix`, and names the statement in its Bind. */
  #bindAfter(prefix: Uint8Array, request: Uint8Array): Uint8Array {
    const { name, parse } = this.#statement;
    const from = parse.length;
    const bytes = Buffer.allocUnsafe(prefix.length + name.length + request.length - from);
    bytes.set(prefix);
    let at = prefix.length;
    for (let i = 0; i < NAME_AT; i++) bytes[at++] = request[from + i] as number;
    for (let i = 0; i < name.length; i++) bytes[at++] = name.charCodeAt(i);
    bytes.set(request.subarray(from + NAME_AT), at);
    bytes.writeInt32BE(int32(request, from + 1) + name.length, prefix.length + 1);
    this.#sent = bytes;
    this.#bindAt = prefix.length;
    return bytes;
  }

  receive(link: NodeLink, chunk: Uint8Array): Uint8Array | undefined {
    const bytes = this.#buffered === undefined ? chunk : Buffer.concat([this.#buffered, chunk]);
    if (bytes[0] === BACKEND.ParseComplete && bytes[HEADER_SIZE] === BACKEND.BindComplete) {
      link.rewriter = undefined;
      return bytes;
    }
    const head = splitHead(bytes);
    if (head === undefined) {
      this.#buffered = new Uint8Array(bytes);
      return undefined;
    }
    link.rewriter = undefined;
    const { frames, rest } = head;
    this.#recordDescription(frames.filter(isDescription));
    const error = frames.find((frame) => frame[0] === BACKEND.ErrorResponse);
    const visible = frames.filter(
      (frame) => frame[0] !== BACKEND.CloseComplete && !isDescription(frame),
    );
    if (error === undefined || this.#mode === "validate") return Buffer.concat([...visible, rest]);
    const statement = this.#statement;
    statement.requireValidation();
    this.#cache.invalidate(statement);
    // Nothing was executed, and no transaction block is open.
    const isReady = rest[0] === BACKEND.ReadyForQuery;
    if (isReady && !notRetried.test(fieldOf(error, "C") ?? "")) return this.#retry(link, head);
    const shown = withClientName("", statement, error) ?? error;
    return Buffer.concat([...visible.map((frame) => (frame === error ? shown : frame)), rest]);
  }

  #recordDescription(frames: readonly Uint8Array[]): void {
    const statement = this.#statement;
    const found = { response: Buffer.concat(frames), generation: this.#generation };
    const isDescribed = frames.length === 2;
    if (isDescribed) statement.validate(found, this.#now);
    if (this.#mode === "prepare") this.#cache.parsed(statement, isDescribed);
  }

  /** Sends the original request. Returns the messages that the server will not repeat. */
  #retry(link: NodeLink, { frames, rest }: Head): Uint8Array | undefined {
    const bind = renamed(this.#sent.subarray(this.#bindAt), NAME_AT, "");
    link.sink.send(Buffer.concat([this.#statement.parse, bind]));
    const unrelated = Buffer.concat([
      ...frames.filter(isAsync),
      rest.subarray(endOfFrame(rest, 0)),
    ]);
    return unrelated.length > 0 ? unrelated : undefined;
  }
}

type Head = { readonly frames: readonly Uint8Array[]; readonly rest: Uint8Array };

/** Splits a response before the message that decides the Bind's outcome, once that has arrived. */
function splitHead(bytes: Uint8Array): Head | undefined {
  const frames: Uint8Array[] = [];
  for (let at = 0; at + HEADER_SIZE <= bytes.length; at = endOfFrame(bytes, at)) {
    const type = bytes[at] as number;
    if (!isValidHeader(type, int32(bytes, at + 1))) return { frames, rest: bytes.subarray(at) };
    if (endOfFrame(bytes, at) > bytes.length) break;
    const frame = bytes.subarray(at, endOfFrame(bytes, at));
    const isLast =
      type === BACKEND.BindComplete ||
      type === BACKEND.ReadyForQuery ||
      (type === BACKEND.ErrorResponse && isFatal(frame));
    if (isLast) return { frames, rest: bytes.subarray(at) };
    frames.push(frame);
  }
  return undefined;
}

const isDescription = ([type]: Uint8Array): boolean =>
  type === BACKEND.ParameterDescription ||
  type === BACKEND.RowDescription ||
  type === BACKEND.NoData;

const isAsync = ([type]: Uint8Array): boolean =>
  type === BACKEND.ParameterStatus || type === BACKEND.NotificationResponse;
