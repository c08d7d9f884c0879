import { expect, test } from "bun:test";
import { errorResponse } from "../../../core/wire/backend.ts";
import {
  clientLengthMax,
  endOfSeries,
  fieldOf,
  isFatal,
  isShutdownError,
} from "../../../proxy/protocol/server_frames.ts";

const shutdown = errorResponse({ severity: "FATAL", code: "57P01", message: "going down" });

test("reads an error's severity and code", () => {
  expect([isFatal(shutdown), isShutdownError(shutdown), fieldOf(shutdown, "M")]).toEqual([
    true,
    true,
    "going down",
  ]);
  const harmless = errorResponse({ severity: "ERROR", code: "42601", message: "FATAL" });
  expect([isFatal(harmless), isShutdownError(harmless)]).toEqual([false, false]);
});

test.each([
  ["the end of the bytes", []],
  ["another message", [0x43, 0, 0, 0, 4]],
  ["a part of a header", [0x44, 0, 0, 0]],
  ["a row that lacks a byte", [0x44, 0, 0, 0, 6, 0]],
  ["a length that is too small", [0x44, 0, 0, 0, 3, 0]],
  ["a negative length", [0x44, 255, 255, 255, 255, 0]],
])("a series of rows ends before %s", (_, behind) => {
  const row = [0x44, 0, 0, 0, 6, 0, 0];
  const bytes = Uint8Array.from([...row, ...row, ...row, ...behind]);
  expect(endOfSeries(bytes, row.length, 0x44)).toBe(3 * row.length);
});

test("parsing stops at an unterminated error field", () => {
  const cut = shutdown.subarray(0, -3);
  expect([fieldOf(cut, "M"), fieldOf(cut, "D"), isFatal(cut)]).toEqual([
    undefined,
    undefined,
    true,
  ]);
});

test("messages that carry only names and numbers are short", () => {
  const limits = ["Q", "S", "f", "d"].map((type) => clientLengthMax(type.charCodeAt(0)));
  expect(limits).toEqual([0x3fffffff, 10_000, 10_000, 0x3fffffff]);
});
