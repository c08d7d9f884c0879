/** Writes a sequence of messages as one letter each, mostly that of its type. */
import { encodeBackend, errorResponse } from "../../../core/wire/backend.ts";
import { FrameDecoder } from "../../../core/wire/frame.ts";
import { parameterStatus } from "../../core/wire/messages.ts";
import * as client from "../../golden/model/model_scripts.ts";

function message(type: string, body = ""): Uint8Array {
  const bytes = Buffer.from(`${type}....${body}`, "latin1");
  bytes.writeInt32BE(bytes.length - 1, 1);
  return new Uint8Array(bytes);
}

const error = (severity: "ERROR" | "FATAL", code: string) =>
  errorResponse({ severity, code, message: "no" });

const backendMessages: Record<string, Uint8Array> = {
  ...Object.fromEntries([..."123n"].map((type) => [type, message(type)])),
  t: message("t", "\0\0"),
  T: message("T", "\0\0"),
  D: message("D", "\0\x01\0\0\0\x03row"),
  C: encodeBackend({ kind: "CommandComplete", tag: "SELECT 1" }),
  N: message("N", "SNOTICE\0VNOTICE\0\0"),
  A: message("A", "\0\0\0\x01channel\0\0"),
  S: parameterStatus("TimeZone", "UTC"),
  E: error("ERROR", "0A000"),
  /** The error of a cancel request. */
  X: error("ERROR", "57014"),
  F: error("FATAL", "57P01"),
  /** ReadyForQuery: idle, in a block, in a failed block. */
  i: message("Z", "I"),
  b: message("Z", "T"),
  e: message("Z", "E"),
};

const frontendMessages: Record<string, Uint8Array> = {
  Q: client.query("SELECT 1"),
  P: client.parse("", "SELECT 1"),
  B: client.bind("", ""),
  D: client.describeOf("P", ""),
  E: client.execute(""),
  C: client.closeOf("S", "a"),
  H: client.flush,
  S: client.sync,
};

/** Spaces are ignored. */
export const backend = (letters: string): Uint8Array[] =>
  [...letters.replaceAll(" ", "")].map((letter) => backendMessages[letter] as Uint8Array);

export const frontend = (letters: string): Uint8Array =>
  new Uint8Array(Buffer.concat([...letters].map((each) => frontendMessages[each] as Uint8Array)));

const framesOf = (bytes: Uint8Array) => [...new FrameDecoder({ bodySizeMax: 2 ** 20 }).push(bytes)];

/** The inverse of `backend`. Any other message is `?`. */
export function backendLetters(bytes: Uint8Array): string {
  const known = Object.entries(backendMessages);
  const letters = framesOf(bytes).map(
    ({ raw }) => known.find(([, each]) => Buffer.compare(each, raw) === 0)?.[0] ?? "?",
  );
  return letters.join("");
}

/** Records what a connection is sent. */
export class Writes {
  isWritable = true;
  readonly #writes: string[] = [];

  send = (bytes: Uint8Array): boolean => {
    this.#writes.push(String.fromCharCode(...framesOf(bytes).map(({ type }) => type)));
    return this.isWritable;
  };

  /** The message types since the last call, with a space between writes. */
  take(): string {
    return this.#writes.splice(0).join(" ");
  }
}

type Filter = { readonly isFinished: boolean; read(chunk: Uint8Array): Uint8Array };

/** Passes bytes through a filter in chunks. Each is overwritten after its call, as a transport does. */
export function readInChunks(filter: Filter, bytes: Uint8Array, size: number): Uint8Array {
  const output: Uint8Array[] = [];
  for (let at = 0; at < bytes.length; at += size) {
    const chunk = new Uint8Array(bytes.subarray(at, at + size));
    output.push(new Uint8Array(filter.isFinished ? chunk : filter.read(chunk)));
    chunk.fill(0);
  }
  return Buffer.concat(output);
}

/** Like `readInChunks`, in letters. */
export const respond = (filter: Filter, letters: string, size = 10_000): string =>
  backendLetters(readInChunks(filter, Buffer.concat(backend(letters)), size));

/** From single bytes to whole responses. */
export const chunkSizes = [...Array.from({ length: 40 }, (_, index) => index + 1), 100, 10_000];
