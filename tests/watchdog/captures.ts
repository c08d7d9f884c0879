/** Messages of Pgpool-II 4.3.5 nodes from captures.txt. */

import { readFileSync } from "node:fs";
import { join } from "node:path";

const encoder = new TextEncoder();

export type CapturedPacket = {
  readonly line: string;
  /** The JSON has other spaces than pgpool writes. It must be read, but is not written in the same way. */
  readonly isForeign: boolean;
  readonly letter: string;
  readonly id: number;
  readonly body: Uint8Array;
};

export type CapturedIpc = {
  readonly line: string;
  readonly direction: ">" | "<";
  readonly type: string;
  readonly body: Uint8Array;
};

export type CapturedHeartbeat = { readonly key: string; readonly bytes: Uint8Array };

const lines = readFileSync(join(import.meta.dirname, "captures.txt"), "utf8").split("\n");
const bodyOf = (text: string): Uint8Array => encoder.encode(text.replace(/\\0$/, "\0"));

export const packets: readonly CapturedPacket[] = lines.flatMap((line) => {
  const match = /^tcp \S+( mock)? (\S) (\d+) ?(.*)$/.exec(line);
  if (match === null) return [];
  const [, mock, letter = "", id, body = ""] = match;
  return [{ line, isForeign: mock !== undefined, letter, id: Number(id), body: bodyOf(body) }];
});

export const ipcFrames: readonly CapturedIpc[] = lines.flatMap((line) => {
  const match = /^ipc ([<>]) (\S) ?(.*)$/.exec(line);
  if (match === null) return [];
  const [, direction, letter = "", body = ""] = match;
  return [{ line, direction: direction === ">" ? ">" : "<", type: letter, body: bodyOf(body) }];
});

export const heartbeats: readonly CapturedHeartbeat[] = lines.flatMap((line) => {
  const match = /^udp (\S+) (\S+)$/.exec(line);
  if (match === null) return [];
  const [, key = "", hex = ""] = match;
  return [{ key: key === "-" ? "" : key, bytes: Buffer.from(hex, "hex") }];
});

/** Returns the bytes of a captured message. */
export function bytesOf({ letter, id, body }: CapturedPacket): Uint8Array {
  const bytes = Buffer.alloc(9 + body.length);
  bytes.write(letter);
  bytes.writeUInt32BE(id, 1);
  bytes.writeUInt32BE(body.length, 5);
  bytes.set(body, 9);
  return bytes;
}
