/** Recognizes a request that differs from an earlier one only in its constants, or in the values of its Bind. */
import { fixedLength, matchesBytes } from "../../../../core/sql/syntax/byte_pattern.ts";
import { areEqualAt } from "../../../../core/wire/compare.ts";
import { int32 } from "../../../protocol/server_frames.ts";
import type { StatementRequest } from "../../../protocol/statement_request.ts";
import { renamed } from "../../statements/shared_statements.ts";

/** The pattern of the text of a Query (`bytePatternOf`), or the messages of the extended protocol. */
export type RequestForm = Uint8Array | StatementRequest;

/** The bytes of a message's type and length. */
const HEADER_SIZE = 5;
/** Up to this many bytes, a loop is faster than a native call. */
const LOOP_COPY_MAX = 64;

export class RequestPattern {
  readonly #isQuery: boolean;
  /** The position of the message that has the values: the Bind, or the Query. */
  readonly #messageAt: number = 0;
  /** Number of bytes before the first value or constant. */
  readonly #headSize: number;
  /** The head, followed by the rest of the Query pattern or by the messages after the Bind. */
  readonly #bytes: Uint8Array;

  constructor(request: Uint8Array, form: RequestForm) {
    let rest: Uint8Array;
    this.#isQuery = form instanceof Uint8Array;
    if (form instanceof Uint8Array) {
      this.#headSize = HEADER_SIZE + fixedLength(form, request, HEADER_SIZE);
      rest = form.subarray(this.#headSize - HEADER_SIZE);
    } else {
      this.#messageAt = form.bindAt;
      this.#headSize = form.valuesAt;
      rest = request.subarray(form.bindEnd);
    }
    this.#bytes = new Uint8Array(this.#headSize + rest.length);
    this.#bytes.set(request.subarray(0, this.#headSize));
    this.#bytes.set(rest, this.#headSize);
  }

  matches(bytes: Uint8Array): boolean {
    const pattern = this.#bytes;
    const messageAt = this.#messageAt;
    const bodyAt = messageAt + HEADER_SIZE;
    const headSize = this.#headSize;
    const tailSize = this.#isQuery ? 0 : pattern.length - headSize;
    // The length of the message, which follows its type, depends on the values.
    const end = bytes.length - tailSize;
    if (end < headSize || int32(bytes, messageAt + 1) !== end - messageAt - 1) return false;
    if (bytes[messageAt] !== pattern[messageAt]) return false;
    if (!areEqualAt(bytes, bodyAt, pattern, bodyAt, headSize - bodyAt)) return false;
    if (this.#isQuery)
      return bytes[end - 1] === 0 && matchesBytes(pattern, bytes, headSize, end - 1, headSize);
    return (
      areEqualAt(bytes, 0, pattern, 0, messageAt) &&
      areEqualAt(bytes, end, pattern, headSize, tailSize)
    );
  }

  /** Copies at least the bytes that can differ. */
  copyValues(from: Uint8Array, to: Uint8Array): void {
    if (from.length - this.#headSize > LOOP_COPY_MAX) {
      to.set(from);
      return;
    }
    const messageAt = this.#messageAt;
    for (let at = messageAt + 1; at < messageAt + HEADER_SIZE; at++) to[at] = from[at] as number;
    for (let at = this.#headSize; at < from.length; at++) to[at] = from[at] as number;
  }
}

const empty = new Uint8Array(0);

/** A copy of the most recent request. */
export class LastRequest {
  #pattern: RequestPattern | undefined;
  /** Begins with the request, which has `#size` bytes. */
  #copy: Uint8Array = empty;
  #size = 0;
  /** False if the last two requests had different patterns. */
  isRepeated = true;

  /** The request must match the pattern. */
  store(request: Uint8Array, pattern: RequestPattern): void {
    this.isRepeated = pattern === this.#pattern;
    if (request.length > this.#copy.length) this.#copy = new Uint8Array(request);
    else if (this.isRepeated) pattern.copyValues(request, this.#copy);
    else this.#copy.set(request);
    this.#pattern = pattern;
    this.#size = request.length;
  }

  /** The next `store` may overwrite these bytes, so the servers must have responded by then. */
  get request(): Uint8Array {
    const copy = this.#copy;
    return copy.length === this.#size ? copy : copy.slice(0, this.#size);
  }
}

/** Rewrites the statement name in Bind requests of one pattern. */
export class BindRenamer {
  /** The last rewritten request. Reused only after the server has responded. */
  #sent: Uint8Array;
  /** The position of the values in the client's requests, and how much longer the other name is. */
  readonly #valuesAt: number;
  readonly #growth: number;

  constructor(request: Uint8Array, { nameAt, valuesAt }: StatementRequest, name: string) {
    this.#sent = new Uint8Array(renamed(request, nameAt, name));
    this.#valuesAt = valuesAt;
    this.#growth = this.#sent.length - request.length;
  }

  of(request: Uint8Array): Uint8Array {
    const growth = this.#growth;
    const size = request.length + growth;
    if (size !== this.#sent.length) {
      const before = this.#sent;
      this.#sent = new Uint8Array(size);
      for (let at = 0; at < this.#valuesAt + growth; at++) this.#sent[at] = before[at] as number;
    }
    const sent = this.#sent;
    const length = int32(request, 1) + growth;
    for (let at = 1; at <= 4; at++) sent[at] = length >>> (32 - 8 * at);
    for (let at = this.#valuesAt; at < request.length; at++)
      sent[at + growth] = request[at] as number;
    return sent;
  }
}
