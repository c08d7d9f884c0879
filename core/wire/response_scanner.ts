/** Follows the message boundaries in a stream of server messages, without buffering their bodies. */
import { int32At } from "./bytes.ts";
import { BACKEND } from "./codes.ts";

const HEADER_SIZE = 5;
/** Enough for the longest transaction command tag. */
const TEXT_SIZE_MAX = "PREPARE TRANSACTION".length;

export interface ResponseListener {
  /** `text` is the status of ReadyForQuery or the start of a command tag, and otherwise empty. */
  onMessage(type: number, text: string): void;
}

export class ResponseScanner {
  readonly #listener: ResponseListener;
  readonly #header = new Uint8Array(HEADER_SIZE);
  #headerSize = 0;
  #bodyLeft = 0;
  #text = "";

  constructor(listener: ResponseListener) {
    this.#listener = listener;
  }

  push(chunk: Uint8Array): void {
    let at = 0;
    while (at < chunk.length) {
      if (this.#headerSize < HEADER_SIZE) {
        this.#header[this.#headerSize++] = chunk[at++] as number;
        if (this.#headerSize < HEADER_SIZE) continue;
        this.#bodyLeft = Math.max(0, int32At(this.#header, 1) - 4);
        this.#text = "";
      }
      const type = this.#header[0] as number;
      const end = Math.min(chunk.length, at + this.#bodyLeft);
      if (type === BACKEND.CommandComplete || type === BACKEND.ReadyForQuery)
        this.#readText(chunk, at, end);
      this.#bodyLeft -= end - at;
      at = end;
      if (this.#bodyLeft > 0) return;
      this.#headerSize = 0;
      this.#listener.onMessage(type, this.#text);
    }
  }

  #readText(chunk: Uint8Array, from: number, end: number): void {
    for (let at = from; at < end && chunk[at] !== 0 && this.#text.length < TEXT_SIZE_MAX; at++)
      this.#text += String.fromCharCode(chunk[at] as number);
  }
}
