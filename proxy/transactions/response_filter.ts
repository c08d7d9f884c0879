/** Reads a session's responses for `LazyBlock` or `BlockReplay`, and hides those to their own requests. */
import { BACKEND } from "../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../core/wire/frame.ts";
import { MessageTap, type TapListener } from "../../core/wire/message_tap.ts";
import { cstringEnd, latin1Text } from "../session/protocol/messages.ts";
import { concatenated } from "../session/protocol/partial_frame.ts";
import { endOfFrame } from "../session/protocol/server_frames.ts";

/**
 * `watch` reports each ReadyForQuery, and `hide` also drops the response. `explain` replaces the
 * next error with that of a hidden response.
 */
export type FilterMode = "pass" | "watch" | "hide" | "explain";

const noBytes: Uint8Array = new Uint8Array();

export class ResponseFilter {
  #mode: FilterMode = "pass";
  readonly #onReady: (status: number) => void;
  #tap: MessageTap<ResponseFilter> | undefined;
  /** The start of a message that must be read whole. */
  #partial = noBytes;
  /** The last error of a hidden response. */
  #error: Uint8Array | undefined;
  /** The last DataRow of a hidden response. */
  #row: Uint8Array | undefined;
  /** ParameterStatus messages of a rollback that the client does not know of, by name. */
  #reverted: Map<string, Uint8Array> | undefined;
  /** Whether hidden responses are those of a rollback, not of a replay. */
  isReverting = false;

  constructor(onReady: (status: number) => void) {
    this.#onReady = onReady;
  }

  /** Must be called between responses, except for `pass` and an unchanged mode. */
  set mode(mode: FilterMode) {
    if (mode === "pass") this.#tap = undefined;
    this.#mode = mode;
  }

  /** Returns the bytes for the client. */
  read(chunk: Uint8Array): Uint8Array {
    const mode = this.#mode;
    if (mode === "pass") return chunk;
    return mode === "hide" || mode === "explain" ? this.#readWhole(chunk) : this.#watch(chunk);
  }

  #watch(chunk: Uint8Array): Uint8Array {
    this.#tap ??= new MessageTap(ResponseFilter.#listener);
    this.#tap.push(this, chunk);
    return chunk;
  }

  static readonly #listener: TapListener<ResponseFilter> = {
    prefixSize: (type) => (type === BACKEND.ReadyForQuery ? 1 : 0),
    onMessage(filter, type, bytes, from) {
      if (type === BACKEND.ReadyForQuery) filter.#onReady(bytes[from] as number);
    },
  };

  #readWhole(chunk: Uint8Array): Uint8Array {
    const bytes = concatenated([this.#partial, chunk]);
    const visible: Uint8Array[] = [];
    let at = 0;
    while (at + HEADER_SIZE <= bytes.length && endOfFrame(bytes, at) <= bytes.length) {
      const message = bytes.subarray(at, endOfFrame(bytes, at));
      at += message.length;
      visible.push(this.#mode === "hide" ? this.#hide(message) : this.#explain(message));
      if (message[0] !== BACKEND.ReadyForQuery) continue;
      const wasHidden = this.#mode === "hide";
      this.mode = "pass";
      this.#partial = noBytes;
      if (wasHidden) this.#onReady(message[HEADER_SIZE] as number);
      else this.#error = undefined;
      return concatenated([...visible, bytes.subarray(at)]);
    }
    this.#partial = new Uint8Array(bytes.subarray(at));
    return concatenated(visible);
  }

  #hide(message: Uint8Array): Uint8Array {
    if (message[0] === BACKEND.ErrorResponse) this.#error = new Uint8Array(message);
    if (message[0] === BACKEND.DataRow) this.#row = new Uint8Array(message);
    if (message[0] !== BACKEND.ParameterStatus) return noBytes;
    const name = latin1Text(message, HEADER_SIZE, cstringEnd(message, HEADER_SIZE, message.length));
    if (!this.isReverting) return this.#reverted?.delete(name) ? noBytes : message;
    this.#reverted ??= new Map();
    this.#reverted.set(name, new Uint8Array(message));
    return noBytes;
  }

  #explain(message: Uint8Array): Uint8Array {
    return message[0] === BACKEND.ErrorResponse ? (this.takeError() ?? message) : message;
  }

  /** The error of a hidden response, unless the client has received it. */
  takeError(): Uint8Array | undefined {
    const error = this.#error;
    this.#error = undefined;
    return error;
  }

  takeRow(): Uint8Array | undefined {
    const row = this.#row;
    this.#row = undefined;
    return row;
  }

  /** The reports that the client must get when its block ends. */
  takeReverted(): readonly Uint8Array[] {
    const messages = [...(this.#reverted?.values() ?? [])];
    this.#reverted = undefined;
    return messages;
  }
}
