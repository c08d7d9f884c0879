import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { BACKEND } from "../../../core/wire/codes.ts";
import { type FilterAction, ResponseFilter } from "../../../proxy/protocol/response_filter.ts";
import { backend, backendLetters, readInChunks, respond } from "./message_letters.ts";

/** Hides notices and errors, and doubles CommandComplete, until the server is idle. */
class Filter extends ResponseFilter {
  isFinished = false;

  protected intercepts(type: number): boolean {
    return type !== BACKEND.DataRow;
  }

  protected onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    const type = bytes[at];
    this.isFinished = backendLetters(bytes.subarray(at, end)) === "i";
    if (type === BACKEND.CommandComplete) return Buffer.concat(backend("CC"));
    return type === BACKEND.NoticeResponse || type === BACKEND.ErrorResponse ? "hide" : "forward";
  }
}

const bytesOf = (letters: string) => new Uint8Array(Buffer.concat(backend(letters)));

test("the output does not depend on the chunks", async () => {
  const letters = fc.string({ unit: fc.constantFrom(..."1DCNEFASb"), maxLength: 12 });
  await fc.assert(
    fc.property(letters, letters, fc.integer({ min: 1, max: 80 }), (before, after, size) => {
      const filtered = before.replace(/[NE]/g, "").replaceAll("C", "CC");
      expect(respond(new Filter(), `${before}i${after}`, size)).toBe(`${filtered}i${after}`);
    }),
  );
});

test("a chunk is not copied if the session receives one part of it", () => {
  const [whole, part] = [bytesOf("1DDb"), bytesOf("NNDDbN")];
  expect(new Filter().read(whole)).toBe(whole);
  expect(new Filter().read(part).buffer).toBe(part.buffer);
});

test("a row is forwarded before its end has arrived", () => {
  const start = bytesOf("D").subarray(0, 8);
  expect(new Filter().read(start)).toEqual(start);
});

test("a message of many chunks is hidden", () => {
  const notice = Buffer.alloc(300_000, "N");
  notice.writeInt32BE(notice.length - 1, 1);
  const bytes = Buffer.concat([bytesOf("1"), notice, bytesOf("DNi")]);
  expect(backendLetters(readInChunks(new Filter(), bytes, 16_384))).toBe("1Di");
});

test.each([1, 3, 100])("all is forwarded from an invalid header on (chunks of %d)", (size) => {
  const invalid = Buffer.concat([Uint8Array.of(BACKEND.NoticeResponse, 0, 0, 0, 3), bytesOf("N")]);
  const bytes = Buffer.concat([bytesOf("N"), invalid]);
  expect(readInChunks(new Filter(), bytes, size)).toEqual(invalid);
});
