import { expect, test } from "bun:test";
import * as fc from "fast-check";
import {
  isTimeWord,
  mayBeTimeWord,
  timestampText,
} from "../../../../core/sql/syntax/time_expressions.ts";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import {
  decodeTimestamp,
  timestampRequest,
} from "../../../../proxy/session/native/timestamp_request.ts";
import { MODEL_TIME, ModelPostgres } from "../../../golden/model/model_postgres.ts";
import { ModelStore } from "../../../golden/model/model_sql.ts";

test.each([
  [0, "2000-01-01 00:00:00.000000+00"],
  [999_999, "2000-01-01 00:00:00.999999+00"],
  [1_000_000, "2000-01-01 00:00:01.000000+00"],
  [-1, "1999-12-31 23:59:59.999999+00"],
  [762_566_398_000_042, MODEL_TIME],
  [762_566_399_999_999, "2024-02-29 23:59:59.999999+00"],
  [762_566_400_000_000, "2024-03-01 00:00:00.000000+00"],
])("%d microseconds are %s", (microseconds, text) => {
  expect(timestampText(microseconds)).toBe(text);
});

test("the model server returns its own time for the timestamp query", () => {
  const server = new ModelPostgres({ store: new ModelStore() });
  server.feed(timestampRequest);
  expect(decodeTimestamp(Buffer.concat(server.run()))).toBe(MODEL_TIME);
});

test("the text has every microsecond of the binary value", async () => {
  const epoch = BigInt(Date.UTC(2000, 0, 1));
  await fc.assert(
    fc.property(fc.bigInt({ min: 0n, max: 2n ** 52n }), (microseconds) => {
      const value = Buffer.alloc(8);
      value.writeBigInt64BE(microseconds);
      const text = decodeTimestamp(encodeBackend({ kind: "FunctionCallResponse", value }));
      const second = BigInt(Date.parse(`${text.slice(0, 10)}T${text.slice(11, 19)}Z`)) - epoch;
      expect(1000n * second + BigInt(text.slice(20, 26))).toBe(microseconds);
    }),
    { seed: 7, numRuns: 1000 },
  );
});

test.each(["now", " Today ", "now()", "NOW ()"])("%j is a time keyword", (text) => {
  expect(isTimeWord(text)).toBe(true);
});

test("the byte prefilter matches every time keyword", async () => {
  const spaces = fc
    .array(fc.constantFrom(" ", "\t", "\n", "\u00a0", "\u3000", "(", ")", ";"), { maxLength: 7 })
    .map((each) => each.join(""));
  const word = fc.mixedCase(fc.constantFrom("now", "today", "tomorrow", "yesterday"));
  await fc.assert(
    fc.property(spaces, word, spaces, (before, name, after) => {
      const text = before + name + after;
      const bytes = Buffer.from(`'${text}'`);
      if (isTimeWord(text)) expect(mayBeTimeWord(bytes, 1, bytes.length - 1)).toBe(true);
    }),
    { seed: 7, numRuns: 1000 },
  );
});
