/** Recognizes a request that differs from an earlier one only in its constants, or in the values of its Bind. */
import { fixedLength, matchesBytes, mayBeginConstant } from "../../../core/sql/byte_pattern.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { areEqualAt } from "../../../core/wire/compare.ts";
import { int32 } from "../server_frames.ts";
import { renamed } from "../statements/shared_statements.ts";
import type { StatementRequest } from "./statement_request.ts";

/** The pattern of the text of a Query (`bytePatternOf`), or the messages of the extended protocol. */
export type RequestForm = Uint8Array | StatementRequest;

/** The bytes of a message's type and length. */
const HEADER_SIZE = 5;

export class RequestPattern {
  /** Undefined in the extended protocol. */
  readonly #text: Uint8Array | undefined;
  /** The position of the message that has the values: the Bind, or the Query. */
  readonly #messageAt: number = 0;
  /** The numbers of bytes in front of the first value or constant, and behind that message. */
  readonly #headSize: number = 0;
  readonly #tailSize: number = 0;
  /** Begins with a copy of the last request, which has `#size` bytes. */
  #copy: Uint8Array;
  #size: number;

  constructor(request: Uint8Array, form: RequestForm) {
    this.#copy = new Uint8Array(request);
    this.#size = request.length;
    if (form instanceof Uint8Array) {
      this.#text = form;
      this.#headSize = HEADER_SIZE + fixedLength(form, request, HEADER_SIZE);
    } else {
      this.#messageAt = form.bindAt;
      this.#headSize = form.valuesAt;
      this.#tailSize = form.end - form.bindEnd;
    }
  }

  matches(bytes: Uint8Array): boolean {
    const before = this.#copy;
    const messageAt = this.#messageAt;
    const bodyAt = messageAt + HEADER_SIZE;
    const headSize = this.#headSize;
    const tailSize = this.#tailSize;
    // The length of the message, which follows its type, depends on the values.
    const end = bytes.length - tailSize;
    if (end < headSize || int32(bytes, messageAt + 1) !== end - messageAt - 1) return false;
    if (bytes[messageAt] !== before[messageAt]) return false;
    if (!areEqualAt(bytes, bodyAt, before, bodyAt, headSize - bodyAt)) return false;
    const text = this.#text;
    if (text !== undefined)
      return (
        bytes[end - 1] === 0 && matchesBytes(text, bytes, headSize, end - 1, headSize - bodyAt)
      );
    return (
      areEqualAt(bytes, 0, before, 0, messageAt) &&
      areEqualAt(bytes, end, before, this.#size - tailSize, tailSize)
    );
  }

  /** Copies the bytes of a matching request that may differ. For so few a loop is faster than the runtime. */
  keep(bytes: Uint8Array): void {
    const { length } = bytes;
    if (length > this.#copy.length) this.#copy = new Uint8Array(bytes);
    const copy = this.#copy;
    const messageAt = this.#messageAt;
    for (let at = messageAt + 1; at < messageAt + HEADER_SIZE; at++) copy[at] = bytes[at] as number;
    for (let at = this.#headSize; at < length; at++) copy[at] = bytes[at] as number;
    this.#size = length;
  }

  /** The request that was kept last. The next `keep` may change these bytes, so servers must have answered by then. */
  get request(): Uint8Array {
    const copy = this.#copy;
    return copy.length === this.#size ? copy : copy.slice(0, this.#size);
  }
}

/** Puts another name of the statement into requests of one pattern that begin with a Bind. */
export class Renaming {
  /** The last request with the other name. A server has answered it before it is changed. */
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

/**
 * A number that is the same for all requests of one pattern, and mostly differs for others. It is made of the
 * name in a Bind, of the text of a Parse, or of the text of a Query up to its first constant.
 */
export function requestKey(bytes: Uint8Array): number {
  const isQuery = bytes[0] === FRONTEND.Query;
  let key = 0;
  let previous = 0;
  for (let at = isQuery ? 5 : 6; at < bytes.length; at++) {
    const byte = bytes[at] as number;
    if (byte === 0 || (isQuery && mayBeginConstant(byte, previous))) break;
    previous = byte;
    key = (key * 31 + byte) & 0xff_ffff;
  }
  return key;
}
