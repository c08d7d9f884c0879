import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import {
  characterCount,
  encodingOf,
  escapeFor,
  forClient,
  forDisplay,
  isLongerThan,
} from "../../../core/wire/encodings.ts";
import { decodeText, encodeText } from "../../../core/wire/text.ts";

test.each([
  ["SJIS", "\x95\\\\", "\udc95\udc5c\\"],
  ["SJIS", "\xb1\\", "\udcb1\\"],
  ["SJIS", "\x93\xfa[", "\udc93\udcfa["],
  ["SJIS", "\xe3\x81\x95\\", "\udce3\udc81\udc95\udc5c"],
  ["SJIS", "\x95'", "\udc95'"],
  ["BIG5", "\xb1\\", "\udcb1\udc5c"],
  ["GB18030", "\x810\x810[", "\udc810\udc810["],
  ["LATIN1", "\xe9\\", "\udce9\\"],
])("in %s the bytes %j are %j", (encoding, bytes, text) => {
  const escaped = escapeFor(decodeText(Buffer.from(bytes, "latin1")), encoding);
  expect(escaped.replace(/[\udc00-\udc3f]/gu, "")).toBe(text);
  expect(encodingOf(escaped)).toBe(encoding);
  expect(characterCount(escaped)).toBe(bytes.length);
});

test("any bytes round-trip", async () => {
  const property = fc.property(
    fc.uint8Array(),
    fc.constantFrom("SJIS", "GBK", "SQL_ASCII"),
    (bytes, name) => {
      expect(encodeText(escapeFor(decodeText(bytes), name))).toEqual(bytes);
    },
  );
  await fc.assert(property, { seed: 20261229, numRuns: 2000 });
});

test("a constant with escaped bytes ends at the same place in each encoding", () => {
  expect(literal("\udc95\udc5c'\\")).toBe("$q0$\udc95\udc5c'\\$q0$");
  expect(literal("\udce9$q0$ $q1")).toBe("$q2$\udce9$q0$ $q1$q2$");
});

test("UTF-8 is shown as such when the client has declared another encoding", () => {
  expect(forDisplay(escapeFor("größe \udce9", "LATIN1"))).toBe("größe é");
});

test.each([
  ["LATIN1", "größe", "6772f6df65"],
  ["LATIN9", "5 €", "3520a4"],
  ["WIN1251", "цена2", "f6e5ede032"],
  ["SJIS", "表a", "955c61"],
  ["EUC_KR", "한", "c7d1"],
])("%s is converted for display and back", (encoding, text, hex) => {
  const escaped = escapeFor(decodeText(Buffer.from(hex, "hex")), encoding);
  expect(forDisplay(escaped)).toBe(text);
  expect(forClient(text, encoding)).toBe(escaped);
});

test("a character that cannot be converted is replaced", () => {
  expect(forClient("a日", "LATIN1")).toBe("a?");
  expect(forClient("a日", "UTF8")).toBe("a日");
  expect(forDisplay(escapeFor("caf\udce9", "SQL_ASCII"))).toBe("caf\ufffd");
  expect(forDisplay(escapeFor("\udc810\udc898", "GB18030"))).toBe("ß");
});

test.each(["EUC_JP", "LATIN1", "SJIS"])("a text is no longer in %s than in UTF-8", (encoding) => {
  for (const piece of ["Ź", "日", "a日"]) {
    const text = piece.repeat(100);
    const escaped = escapeFor(text, encoding);
    expect(isLongerThan(escaped, text.length)).toBe(false);
    expect(isLongerThan(escaped, text.length - 1)).toBe(true);
  }
});
