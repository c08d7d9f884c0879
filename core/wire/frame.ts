/**
 * Message framing: callers push chunks of any size and get complete messages. Startup packets have
 * no type byte and use a separate decoder. Lengths are validated as soon as the header arrives.
 */

import { ProtocolViolation } from "../base/errors.ts";
import { ByteReader, int32At } from "./bytes.ts";
import { BACKEND, FRONTEND, REQUEST } from "./codes.ts";
import { MessageSplitter } from "./message_splitter.ts";

export { ByteReader, ByteWriter } from "./bytes.ts";

/**
 * A typed message. `raw` includes the header and `body` does not. Both are views of the received
 * chunk: copy them to retain them.
 */
export type Frame = {
  readonly type: number;
  readonly body: Uint8Array;
  readonly raw: Uint8Array;
};

/** Startup packet size without the length word; see PostgreSQL's MAX_STARTUP_PACKET_LENGTH. */
const STARTUP_BODY_SIZE_MIN = 4;
const STARTUP_BODY_SIZE_MAX = 10_000;
/** Keys in BackendKeyData and CancelRequest (manual, protocol 3.2; 4 bytes exactly under 3.0). */
export const CANCEL_KEY_SIZE_MIN = 4;
export const CANCEL_KEY_SIZE_MAX = 256;
/** PostgreSQL counts a length word's own four bytes in its limits; ours are of the body alone. */
const LENGTH_SIZE = 4;
/** Authentication responses: PG_MAX_AUTH_TOKEN_LENGTH. */
export const AUTHENTICATION_BODY_SIZE_MAX = 65_535 - LENGTH_SIZE;
/** Frontend messages that hold no statement and no data: PQ_SMALL_MESSAGE_LIMIT. */
export const SMALL_BODY_SIZE_MAX = 10_000 - LENGTH_SIZE;
/** The others, once logged in: PQ_LARGE_MESSAGE_LIMIT, one gigabyte less two bytes. */
export const LARGE_BODY_SIZE_MAX = 0x3fff_fffe - LENGTH_SIZE;
/** libpq's limit for backend messages during login, and for short message types afterwards. */
export const BACKEND_SMALL_BODY_SIZE_MAX = 30_000 - LENGTH_SIZE;

/** A fixed or per-type body size limit. The function may throw. */
export type BodySizeMax = number | ((type: number) => number);

/** A client's messages after login, as PostgreSQL limits them. Refuses types that do not exist. */
export function frontendBodySizeMax(type: number): number {
  switch (type) {
    case FRONTEND.Query:
    case FRONTEND.Parse:
    case FRONTEND.Bind:
    case FRONTEND.FunctionCall:
    case FRONTEND.CopyData:
      return LARGE_BODY_SIZE_MAX;
    case FRONTEND.Authentication:
      return AUTHENTICATION_BODY_SIZE_MAX;
    case FRONTEND.Close:
    case FRONTEND.CopyDone:
    case FRONTEND.CopyFail:
    case FRONTEND.Describe:
    case FRONTEND.Execute:
    case FRONTEND.Flush:
    case FRONTEND.Sync:
    case FRONTEND.Terminate:
      return SMALL_BODY_SIZE_MAX;
    default:
      throw new ProtocolViolation(`invalid frontend message type ${type}`);
  }
}

/** Only authentication responses are valid during login. */
export function loginBodySizeMax(type: number): number {
  if (type === FRONTEND.Authentication) return AUTHENTICATION_BODY_SIZE_MAX;
  throw new ProtocolViolation(`expected authentication response, got message type ${type}`);
}

/** A server's messages after login, as libpq limits them (VALID_LONG_MESSAGE_TYPE). */
export function backendBodySizeMax(type: number): number {
  switch (type) {
    case BACKEND.CopyData:
    case BACKEND.DataRow:
    case BACKEND.ErrorResponse:
    case BACKEND.FunctionCallResponse:
    case BACKEND.NoticeResponse:
    case BACKEND.NotificationResponse:
    case BACKEND.ParameterDescription:
    case BACKEND.RowDescription:
      return LARGE_BODY_SIZE_MAX;
    default:
      return BACKEND_SMALL_BODY_SIZE_MAX;
  }
}

/** Type and length. */
export const HEADER_SIZE = 5;

/** `body` is lazy, since most messages are forwarded unread. */
class FrameView implements Frame {
  readonly type: number;
  readonly raw: Uint8Array;

  constructor(raw: Uint8Array) {
    this.type = raw[0] as number;
    this.raw = raw;
  }

  get body(): Uint8Array {
    return this.raw.subarray(HEADER_SIZE);
  }
}

/** Wraps one complete encoded message. */
export function frameOf(raw: Uint8Array): Frame {
  if (raw.length < HEADER_SIZE || int32At(raw, 1) !== raw.length - 1) {
    throw new ProtocolViolation("invalid message length");
  }
  return new FrameView(raw);
}

/**
 * Splits a stream of messages into frames. `bodySizeMax` may be changed at any time, for all frames that
 * were not returned yet. After a protocol violation the decoder cannot be used any more.
 */
export class FrameDecoder {
  bodySizeMax: BodySizeMax;
  readonly #splitter = new MessageSplitter(HEADER_SIZE, (bytes, at) => this.#sizeOf(bytes, at));

  constructor(options: { readonly bodySizeMax: BodySizeMax }) {
    this.bodySizeMax = options.bodySizeMax;
  }

  /**
   * Takes the chunk and yields each complete frame. When the caller stops early, the remaining frames come
   * with the next `push`, or as bytes from `rest`.
   */
  push(chunk: Uint8Array): Generator<Frame> {
    this.#splitter.push(chunk);
    return this.#frames();
  }

  /** Takes the chunk without a generator. `next` returns its frames. */
  add(chunk: Uint8Array): void {
    this.#splitter.push(chunk);
  }

  /** The next whole frame, or undefined when more bytes are needed. */
  next(): Frame | undefined {
    const raw = this.#splitter.next();
    return raw === undefined ? undefined : new FrameView(raw);
  }

  /** Bytes pushed and not yet yielded. */
  get buffered(): number {
    return this.#splitter.buffered;
  }

  /** How many bytes are missing in the incomplete frame, as far as known; 0 when there is none. */
  get missing(): number {
    return this.#splitter.missing;
  }

  /** Removes and returns the remaining bytes, for the decoder of the next phase. */
  rest(): Uint8Array {
    return this.#splitter.rest();
  }

  *#frames(): Generator<Frame> {
    for (let frame = this.next(); frame !== undefined; frame = this.next()) yield frame;
  }

  #sizeOf(bytes: Uint8Array, at: number): number {
    return frameSize(bytes, at, this.bodySizeMax);
  }
}

/** Total size of the frame at `at`. Throws ProtocolViolation for an invalid length. */
export function frameSize(bytes: Uint8Array, at: number, bodySizeMax: BodySizeMax): number {
  const length = int32At(bytes, at + 1);
  const limit = typeof bodySizeMax === "number" ? bodySizeMax : bodySizeMax(bytes[at] as number);
  if (length < LENGTH_SIZE || length - LENGTH_SIZE > limit) {
    const detail = `type ${bytes[at]}, length ${length}, body limit ${limit}`;
    throw new ProtocolViolation("invalid message length", { detail });
  }
  return 1 + length;
}

/** The packets with which a client begins. */
export type StartupPacket =
  | {
      readonly kind: "StartupMessage";
      readonly major: number;
      readonly minor: number;
      /** In the client's order. Empty for other protocol versions than 3. */
      readonly parameters: Map<string, string>;
      readonly raw: Uint8Array;
    }
  | { readonly kind: "SSLRequest" }
  | { readonly kind: "GSSENCRequest" }
  | {
      readonly kind: "CancelRequest";
      readonly processId: number;
      /** 4…256 bytes; a view, as a frame's body is. */
      readonly secretKey: Uint8Array;
    }
  /**
   * The client has begun TLS without a request (sslnegotiation=direct of PostgreSQL 17). `rest` has its
   * bytes.
   */
  | { readonly kind: "DirectTls" };

/** First byte of a TLS record that holds a handshake. As a length's first byte it is 352 MB. */
const TLS_HANDSHAKE = 0x16;

/**
 * Decodes startup packets. Stops after StartupMessage, CancelRequest or a TLS handshake, leaving
 * later bytes in `rest`; continues after SSLRequest and GSSENCRequest. Check that `buffered` is 0
 * before accepting those, to prevent plaintext injection.
 */
export class StartupDecoder {
  readonly #splitter = new MessageSplitter(LENGTH_SIZE, startupPacketSize);
  #mayBeTls: boolean;
  #done = false;

  /** `encrypted`: the connection uses TLS already, so TLS cannot begin again. */
  constructor(options: { readonly encrypted?: boolean } = {}) {
    this.#mayBeTls = options.encrypted !== true;
  }

  push(chunk: Uint8Array): Generator<StartupPacket> {
    this.#splitter.push(chunk);
    return this.#packets();
  }

  /** Bytes pushed and not yet yielded. */
  get buffered(): number {
    return this.#splitter.buffered;
  }

  /** Removes and returns the remaining bytes, for TLS or for the `FrameDecoder` that comes next. */
  rest(): Uint8Array {
    return this.#splitter.rest();
  }

  *#packets(): Generator<StartupPacket> {
    while (!this.#done) {
      const packet = this.#next();
      if (packet === undefined) return;
      yield packet;
    }
  }

  #next(): StartupPacket | undefined {
    if (this.#mayBeTls) {
      const first = this.#splitter.peek();
      if (first === undefined) return undefined;
      // Only a connection's very first byte can begin TLS.
      this.#mayBeTls = false;
      if (first === TLS_HANDSHAKE) {
        this.#done = true;
        return { kind: "DirectTls" };
      }
    }
    const raw = this.#splitter.next();
    if (raw === undefined) return undefined;
    const packet = decodeStartup(raw);
    this.#done = packet.kind === "StartupMessage" || packet.kind === "CancelRequest";
    return packet;
  }
}

/** An invalid length means that the peer speaks another protocol. It gets no response. */
export class ForeignPacket extends ProtocolViolation {}

/** The first four bytes of a PROXY protocol header, in versions 1 and 2. */
const PROXY_SIGNATURES = [0x5052_4f58, 0x0d0a_0d0a];

function startupPacketSize(bytes: Uint8Array, at: number): number {
  const length = int32At(bytes, at);
  const bodySize = length - LENGTH_SIZE;
  if (bodySize < STARTUP_BODY_SIZE_MIN || bodySize > STARTUP_BODY_SIZE_MAX) {
    if (PROXY_SIGNATURES.includes(length)) {
      const hint = "If this is a trusted load balancer, add it to proxy_protocol_addresses.";
      throw new ForeignPacket("unexpected PROXY protocol header", { hint });
    }
    throw new ForeignPacket("invalid length of startup packet", { detail: `length ${length}` });
  }
  return length;
}

/** Decodes one whole packet, its length word included. */
export function decodeStartup(raw: Uint8Array): StartupPacket {
  const reader = new ByteReader(raw.subarray(LENGTH_SIZE), "startup packet");
  const code = reader.int32();
  switch (code) {
    case REQUEST.SSL:
      reader.end();
      return { kind: "SSLRequest" };
    case REQUEST.GSSENC:
      reader.end();
      return { kind: "GSSENCRequest" };
    case REQUEST.Cancel:
      return decodeCancelRequest(reader);
    default: {
      const major = code >>> 16;
      const parameters = major === 3 ? decodeParameters(reader) : new Map<string, string>();
      return { kind: "StartupMessage", major, minor: code & 0xffff, parameters, raw };
    }
  }
}

function decodeCancelRequest(reader: ByteReader): StartupPacket {
  const keySize = reader.remaining - 4;
  if (keySize < CANCEL_KEY_SIZE_MIN || keySize > CANCEL_KEY_SIZE_MAX) {
    throw new ForeignPacket("invalid length of cancel request packet");
  }
  return { kind: "CancelRequest", processId: reader.int32(), secretKey: reader.rest() };
}

/**
 * Rejects duplicate parameters: PostgreSQL uses the last, and any disagreement would let a client
 * act as two users.
 */
function decodeParameters(reader: ByteReader): Map<string, string> {
  const parameters = new Map<string, string>();
  while (reader.remaining > 1) {
    const name = reader.cstring();
    if (name === "") throw badStartupLayout();
    const value = reader.cstring();
    if (parameters.has(name)) {
      throw new ProtocolViolation(`duplicate parameter "${name}" in startup packet`);
    }
    parameters.set(name, value);
  }
  if (reader.remaining === 0 || reader.int8() !== 0) throw badStartupLayout();
  return parameters;
}

function badStartupLayout(): ProtocolViolation {
  return new ProtocolViolation("invalid startup packet layout: expected terminator as last byte");
}
